//! [`Workload`]: the state machine of a run, the clients that use it, and the invariants that only they know.

use consensusctl_core::machine::Observer;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_core::{Index, Proposal, ReadId, State, StateMachine, Ticket};
use consensusctl_scenario::{Failure, Writer};

use super::World;
use super::event::AttemptResult;
use super::node::{ClientRequest, ReplyTo};
use super::participants::Participants;
use crate::run::{RunOptions, RunReport};

pub(crate) type ReplyOf<W> = <<W as Workload>::Machine as StateMachine>::Reply;

/// What a workload needs to know before a run begins.
pub(crate) struct WorkloadSetup<'a> {
    pub(crate) options: &'a RunOptions,
    pub(crate) protocol: &'static str,
    pub(crate) participants: &'a Participants,
    /// The nodes to which clients connect, by their positions.
    pub(crate) endpoints: &'a [usize],
    /// The mean time between a client's calls, in microseconds.
    pub(crate) pause: u64,
    /// Whether the run has [bursts](super::bursts) of commands.
    pub(crate) is_busy: bool,
}

/// The part of a simulation that depends on the state machine: its clients, background tasks and checks.
///
/// The [`World`] calls these methods. It identifies nodes and clients by their zero-based positions.
pub(crate) trait Workload: Sized {
    type Machine: StateMachine;
    /// An event for one of the workload's background tasks at a node. It is passed to `on_task`.
    type Task;

    /// Whether, under a BFT protocol, some of this workload's clients sign their requests with their own key.
    const HAS_VOTING_CLIENTS: bool = false;

    /// Whether a user is watching. Then the nodes have the settings of real nodes, and no delay or fault occurs that
    /// the user has not asked for.
    const IS_INTERACTIVE: bool = false;

    fn new(setup: &WorkloadSetup<'_>) -> Self;

    /// The state machine before its first command.
    fn machine(&self) -> Self::Machine {
        Self::Machine::default()
    }

    /// Whether the workload's states are so large that their snapshots need large pieces and quick disks.
    fn is_large(&self) -> bool {
        false
    }

    /// Called when a client should start its next call, or retry the current one.
    fn on_client<P: Simulated>(world: &mut World<P, Self>, client: usize);

    /// Starts a scenario's writer, which calls only `node`.
    fn start_writer<P: Simulated>(
        _world: &mut World<P, Self>,
        _node: usize,
        _writer: Writer,
    ) -> Result<(), Failure> {
        Err(Failure::new("the step is possible", "a writer needs the key-value store"))
    }

    /// Starts the clients of a scenario that each call only one node.
    fn bind_clients<P: Simulated>(_world: &mut World<P, Self>) {}

    /// The total size of the values that a scenario's writers have sent so far.
    fn writer_bytes(&self) -> u64 {
        0
    }

    /// Called when a client's attempt times out.
    fn on_give_up<P: Simulated>(world: &mut World<P, Self>, client: usize, attempt: u64);

    /// Called when a node's answer reaches its caller.
    fn on_answer<P: Simulated>(
        world: &mut World<P, Self>,
        caller: ReplyTo,
        node: usize,
        answer: AttemptResult<ReplyOf<Self>>,
    ) -> CheckResult;

    /// How long an answer to this caller takes, in microseconds.
    fn delay(&mut self, caller: ReplyTo) -> u64;

    /// Whether a client has got an answer to a call that started after the faults had ended.
    fn is_served(&self, client: usize) -> bool;

    /// Judges a run in which no invariant was violated. Sets [`RunReport::unknown`] if there is no verdict.
    fn judge<P: Simulated>(world: &World<P, Self>, report: &mut RunReport) -> CheckResult;

    /// Adds what only the workload knows to the report, such as the clients' history.
    fn finish(&mut self, _report: &mut RunReport) {}

    /// Called when a node has started.
    fn on_start<P: Simulated>(_world: &mut World<P, Self>, _node: usize) {}

    fn on_task<P: Simulated>(_world: &mut World<P, Self>, _node: usize, _task: Self::Task) -> CheckResult {
        Ok(())
    }

    fn observer(&mut self, _node: usize) -> Option<&mut dyn Observer<Self::Machine>> {
        None
    }

    /// Called when a node, honest or not, accepts a request. The ticket identifies the request at that node.
    fn on_ticket<P: Simulated>(_world: &mut World<P, Self>, _node: usize, _caller: ReplyTo, _ticket: Ticket) {
    }

    /// Called when an honest node accepts a request. `committed` is the last slot that any node has committed.
    fn on_request(
        &mut self,
        _node: usize,
        _ticket: Ticket,
        _request: &ClientRequest<Self::Machine>,
        _committed: Index,
    ) -> CheckResult {
        Ok(())
    }

    /// Called when a node serves a read from its state at the index `applied`.
    fn on_served(&mut self, _node: usize, _read: ReadId, _applied: Index) -> CheckResult {
        Ok(())
    }

    /// Called when an honest node answers a request.
    fn on_reply(&mut self, _node: usize, _ticket: Ticket, _answer: &AttemptResult<ReplyOf<Self>>) {}

    /// Called when a node's apply thread has done a piece of work. `compares` is set if the node is honest and has
    /// applied slots, so that its state should be compared with other nodes' states.
    fn on_executed<P: Simulated>(_world: &mut World<P, Self>, _node: usize, _compares: bool) -> CheckResult {
        Ok(())
    }

    /// Called when a node's apply thread delivers the results of a piece of work.
    fn on_results<P: Simulated>(_world: &mut World<P, Self>, _node: usize) -> CheckResult {
        Ok(())
    }

    /// Simulates an earlier cluster with the same clients, and returns the state of its backup. The run's cluster
    /// restores that state as slot 1. Returns `None` if the workload does not support restores.
    fn run_former_cluster<P: Simulated>(
        _world: &mut World<P, Self>,
        _rng: &mut Rng,
    ) -> Option<State<Self::Machine>> {
        None
    }

    /// The parts that a state transfer between two states can leave out: each part's number, and its least size in bytes.
    fn equal_parts(_own: &Self::Machine, _incoming: &Self::Machine) -> Vec<(usize, u64)> {
        Vec::new()
    }

    /// The revision of a state, if the state machine counts its changes.
    fn revision(_machine: &Self::Machine) -> Option<i64> {
        None
    }

    /// How often a lock was taken.
    fn locks_taken(&self) -> u64 {
        0
    }

    /// Returns a violation that describes any work that `nodes` must still do before the simulation can end.
    ///
    /// Called only once all of `nodes` have reached the same state.
    fn unfinished<P: Simulated>(_world: &mut World<P, Self>, _nodes: &[usize]) -> Option<Violation> {
        None
    }

    /// How many keys, or other units of work, a command takes in this state.
    fn work_of_command(_proposal: &Proposal, _machine: &Self::Machine) -> u64 {
        1
    }

    /// Returns the cost of the read that produced this reply, in units of work such as keys read. Defaults to 1.
    fn work_of_read(_reply: &ReplyOf<Self>) -> u64 {
        1
    }
}
