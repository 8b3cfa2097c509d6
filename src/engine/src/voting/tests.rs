//! Tests of [`QuorumCalls`], around a client whose messages dictate its output.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::testing::SingleNode;
use consensusctl_core::{
    Checked, ClientOutput, ClientSetup, Configuration, Decode, Distrust, Index, Keys, NodeId, Proposal,
    RejectReason, Rejection, RequestId, Time, TrustedCheckpoint, VotingClient, WallTime,
};
use consensusctl_kv::{Command, Op};

use crate::{ClientHost, QuorumCalls, QuorumError, QuorumOutput};

// The messages to a `Puppet`.
const ANSWER: u64 = 1;
const REJECT: u64 = 2;
const DISSENT: u64 = 3;
const END_INCARNATION: u64 = 4;
const PROVE_SEVEN_VOTERS: u64 = 5;
const PROVE_CONFLICT: u64 = 6;

const CONFLICT: Distrust = Distrust::Conflict { index: Index(7) };

#[derive(Default)]
struct Puppet {
    members: Arc<Configuration>,
    trusted: TrustedCheckpoint,
    distrust: Option<Distrust>,
    proposed: Vec<RequestId>,
}

impl VotingClient for Puppet {
    type Protocol = SingleNode;

    fn new(setup: ClientSetup) -> Self {
        Self { members: Arc::new(setup.bootstrap), ..Self::default() }
    }

    fn start_incarnation(&mut self, _: u64) {}

    fn checkpoint(&self) -> TrustedCheckpoint {
        self.trusted
    }

    fn trust(&mut self, _: Time, given: TrustedCheckpoint, _: Vec<NodeId>, _: &mut ClientOutput<u64>) {
        self.trusted = given;
    }

    fn distrust(&self) -> Option<Distrust> {
        self.distrust
    }

    fn checker(&self) {}

    fn configuration(&self) -> &Arc<Configuration> {
        &self.members
    }

    fn propose(&mut self, _: Time, proposals: Vec<Proposal>, _: &mut ClientOutput<u64>) {
        self.proposed.extend(proposals.iter().map(|proposal| proposal.id));
    }

    fn on_message(&mut self, _: Time, from: NodeId, message: Checked<u64>, out: &mut ClientOutput<u64>) {
        let busy = Rejection { reason: RejectReason::TooManyRequests, never_executed: true, leader: None };
        match message.into_inner() {
            ANSWER => out.answers.extend(self.proposed.drain(..).map(|id| (id, "done".into()))),
            REJECT => out.rejected.extend(self.proposed.drain(..).map(|id| (id, busy.clone()))),
            DISSENT => out.dissenters.extend([from]),
            END_INCARNATION => out.ended = Some(40),
            PROVE_SEVEN_VOTERS => {
                self.members = Arc::new(voters(7));
                Arc::make_mut(&mut self.members).index = self.trusted.index;
            }
            PROVE_CONFLICT => self.distrust = Some(CONFLICT),
            other => panic!("unknown message {other}"),
        }
    }

    fn look_for_members(&mut self, _: Time, out: &mut ClientOutput<u64>) {
        out.messages.push((NodeId(1), 0));
    }

    fn on_timeout(&mut self, _: Time, _: &mut ClientOutput<u64>) {}

    fn deadline(&self) -> Option<Time> {
        None
    }
}

struct Host;

impl ClientHost for Host {
    fn wall_time(&self) -> WallTime {
        WallTime(0)
    }

    fn new_incarnation(&mut self, above: u64) -> u64 {
        above + 1
    }
}

fn at(ms: u64) -> Time {
    Time::from_origin(Duration::from_millis(ms))
}

fn voters(count: u64) -> Configuration {
    Configuration::without_addresses((1..=count).map(NodeId))
}

/// Creates a client of four replicas, two of which must agree.
fn client() -> QuorumCalls<SingleNode> {
    let setup = ClientSetup {
        id: NodeId(100),
        incarnation: 1,
        cluster_id: 7,
        bootstrap: voters(4),
        contacts: voters(4).ids().collect(),
        keys: Keys::default(),
        retry: Duration::ZERO,
        request_timeout: Duration::ZERO,
        max_command_bytes: 100,
        work_of: |_| 0,
    };
    QuorumCalls::new(at(0), setup, 2, consensusctl_kv::opening_read(), |setup| Box::new(Puppet::new(setup)))
}

/// Delivers a message of node 1 while four replicas are connected.
fn deliver(calls: &mut QuorumCalls<SingleNode>, message: u64) -> QuorumOutput<u64> {
    calls.on_message(at(0), NodeId(1), Checked::new::<SingleNode>(&(), NodeId(1), message).unwrap());
    calls.advance(at(0), 4, &mut Host)
}

#[test]
fn a_call_that_times_out_says_how_far_it_got() {
    let silence = "timed out waiting for a quorum; 0 of 4 replicas answered";
    let too_few = "1 of 4 replicas could be reached, but 2 must agree on the answer";
    for (reads, connected_first, connected_last, error) in [
        (true, 0, 0, QuorumError::Unreachable("none of the 4 replicas answers".into())),
        (true, 1, 1, QuorumError::TooFewReplicas(too_few.into())),
        (true, 1, 2, QuorumError::TooManyCalls),
        (true, 2, 2, QuorumError::Unknown(silence.into())),
        (false, 2, 2, QuorumError::Unreachable(silence.into())),
        (false, 2, 1, QuorumError::TooFewReplicas(too_few.into())),
    ] {
        let mut calls = client();
        let call = calls.on_call("command".into(), reads, at(50));
        assert_eq!(calls.advance(at(49), connected_first, &mut Host).ended, []);
        assert_eq!(calls.deadline(), at(50));
        assert_eq!(calls.advance(at(50), connected_last, &mut Host).ended, [(call, Err(error))]);
    }
}

#[test]
fn a_write_waits_until_one_cheap_read_is_answered() {
    let mut calls = client();
    let write = calls.on_call("write".into(), false, at(50));
    let opening = calls.advance(at(0), 4, &mut Host).proposed.remove(0);
    let op = Command::from_bytes(opening.command).unwrap().op;
    assert!(matches!(op, Op::Range(range) if range.count_only && !range.key.is_empty()));
    assert!(opening.id.counter > write && calls.waits_for_replicas());
    assert_eq!(calls.advance(at(0), 4, &mut Host).proposed, []);
    assert_eq!(deliver(&mut calls, REJECT).proposed.len(), 1, "the read is repeated");
    assert_eq!(deliver(&mut calls, ANSWER).proposed[0].command, "write");
    assert_eq!(deliver(&mut calls, ANSWER).ended, [(write, Ok("done".into()))]);
}

#[test]
fn a_new_incarnation_repeats_reads_but_no_writes() {
    let mut calls = client();
    calls.on_call("write".into(), false, at(50));
    calls.advance(at(0), 4, &mut Host);
    let read = calls.on_call("read".into(), true, at(50));
    deliver(&mut calls, ANSWER);
    let out = deliver(&mut calls, END_INCARNATION);
    let repeated: Vec<_> = out.proposed.iter().map(|it| (it.id.incarnation, it.id.counter)).collect();
    assert_eq!(repeated, [(41, read)]);
    let [(_, Err(QuorumError::Unknown(why)))] = &out.ended[..] else { panic!("{out:?}") };
    assert!(why.ends_with("1 of 4 replicas answered"), "{why}");
}

#[test]
fn a_client_asks_for_members_once_it_is_connected_and_then_every_second() {
    let mut calls = client();
    for (ms, connected, questions) in [(0, 1, 0), (5, 2, 1), (1004, 2, 0), (1005, 2, 1)] {
        assert_eq!(calls.advance(at(ms), connected, &mut Host).messages.len(), questions, "at {ms} ms");
        assert_eq!(calls.waits_for_replicas(), connected < 2);
    }
}

#[test]
fn after_a_newer_checkpoint_nobody_is_a_witness_until_the_members_are_proven() {
    let mut calls = client();
    for (index, is_newer) in [(Index::ZERO, false), (Index(7), true)] {
        calls.on_checkpoint(at(0), TrustedCheckpoint { index, ..TrustedCheckpoint::default() }, voters(7));
        assert_eq!(calls.advance(at(0), 4, &mut Host).members.is_some(), is_newer);
        assert_eq!(calls.witnesses().unwrap().is_none(), is_newer);
    }
    let out = deliver(&mut calls, PROVE_SEVEN_VOTERS);
    assert_eq!(out.verified.unwrap().index, Index(7));
    assert_eq!(calls.witnesses(), Ok(Some((&*out.members.unwrap(), 3))));
    assert_eq!(calls.votes(), 3);
}

#[test]
fn distrust_ends_all_calls_and_leaves_only_those_that_were_sent_in_doubt() {
    let mut calls = client();
    let sent = calls.on_call("read".into(), true, at(50));
    let held = calls.on_call("write".into(), false, at(50));
    calls.advance(at(0), 4, &mut Host);
    assert_eq!(
        deliver(&mut calls, PROVE_CONFLICT).ended,
        [
            (sent, Err(QuorumError::Unknown(CONFLICT.to_string()))),
            (held, Err(QuorumError::Distrusted(CONFLICT)))
        ]
    );
    assert_eq!(calls.witnesses(), Err(CONFLICT));
}

#[test]
fn a_dissenter_is_reported_once() {
    let mut calls = client();
    assert!(!calls.has_dissenters());
    assert_eq!(deliver(&mut calls, DISSENT).dissenters, [NodeId(1)]);
    assert_eq!(deliver(&mut calls, DISSENT).dissenters, []);
    assert!(calls.has_dissenters());
}
