//! Replicas of an account, without a protocol: the tests hand the same slots to each executor.

use std::cell::Cell;
use std::sync::Arc;

use consensusctl_core::{
    Committed, Configuration, DataId, Decode, Encode, Epoch, Proposal, RequestId, SimpleStateMachine,
    WallTime,
};
use consensusctl_wal::{Crash, Disk as _, FaultyDisk, Identity, OpenMode, WalOptions};

use super::sampler::SampleCurrent;
use super::*;
use crate::{Executed, Executor, ExecutorWork};

thread_local! {
    /// What the running program takes from each deposit.
    static FEE: Cell<u64> = const { Cell::new(0) };
    /// Whether the replies show the balance.
    static IS_VISIBLE: Cell<bool> = const { Cell::new(true) };
}

#[derive(Clone, Debug, Default, Encode, Decode)]
struct Account(u64);

impl SimpleStateMachine for Account {
    type Command = u64;
    type Query = ();
    type Reply = u64;

    /// Only large deposits pay the fee.
    fn apply(&mut self, amount: u64) -> u64 {
        self.0 += amount - if amount >= 100 { FEE.get() } else { 0 };
        if IS_VISIBLE.get() { self.0 } else { 0 }
    }

    fn query(&self, (): &()) -> u64 {
        self.0
    }
}

struct Replica {
    disk: FaultyDisk,
    executor: Executor<Account>,
    checker: ConsistencyChecker,
    fee: u64,
    is_heard: bool,
}

struct Cluster {
    fault_model: FaultModel,
    size: u64,
    replicas: Vec<Replica>,
    log: Vec<Committed>,
    now: Time,
    /// How long a digest takes.
    cost: Duration,
    digests: usize,
}

impl Cluster {
    fn new(fault_model: FaultModel, fees: &[u64]) -> Self {
        let mut cluster = Self {
            fault_model,
            size: fees.len() as u64,
            replicas: Vec::new(),
            log: Vec::new(),
            now: Time::ZERO,
            cost: Duration::ZERO,
            digests: 0,
        };
        for (n, fee) in fees.iter().enumerate() {
            let replica = cluster.open(n, FaultyDisk::new(), *fee).unwrap();
            cluster.replicas.push(replica);
        }
        cluster
    }

    fn open(&self, n: usize, disk: FaultyDisk, fee: u64) -> Result<Replica, ReplayError> {
        let node = NodeId::from_position(n);
        let owner = Identity { cluster_id: 7, node, protocol: "none".to_owned() };
        let options = WalOptions::with_segment_bytes(16 << 10);
        let path = "/node".as_ref();
        let dir =
            DataDir::open(Arc::new(disk.clone()), path, owner, options, Some(DataId::BOOTSTRAP), WallTime(0));
        let (mut checker, mut check) =
            ConsistencyChecker::open::<Account>(&dir.unwrap(), self.fault_model, self.now);
        let members = Configuration::without_addresses((1..=self.size).map(NodeId));
        let state = State::new(Account(0), &members, self.fault_model);
        let mut executor =
            Executor::new(state, self.fault_model, (node, 1), Arc::new(members), Epoch(1), 1 << 20);
        FEE.set(fee);
        for slot in &self.log {
            let (hash, state) = executor.replay(slot);
            check.check(hash, state)?;
        }
        checker.on_replayed(&executor.take_results(SampleRequest::default()), &check);
        Ok(Replica { disk, executor, checker, fee, is_heard: true })
    }

    fn restart(&mut self, n: usize, fee: u64) -> Result<(), ReplayError> {
        self.replicas[n] = self.open(n, self.replicas[n].disk.crash(&Crash::Keep), fee)?;
        Ok(())
    }

    fn deposit(&mut self, amount: u64) {
        let index = self.log.len() as u64 + 1;
        let id = RequestId { origin: NodeId(1), incarnation: 1, counter: index };
        let command = <Account as StateMachine>::encode_command(&amount);
        let slot = Committed::new(Index(index), Epoch(1), vec![Proposal { id, time: WallTime(0), command }]);
        for replica in &mut self.replicas {
            FEE.set(replica.fee);
            let mut done = Executed::default();
            replica.executor.handle(ExecutorWork::Commit(vec![slot.clone()]), &mut (), &mut done);
            if let Some(state) = done.sample {
                let clock = Cell::new(self.now);
                replica.checker.hash(*state, &|| clock.replace(self.now + self.cost));
                self.digests += 1;
            }
        }
        self.log.push(slot);
    }

    /// Runs for some seconds, with `load` small deposits in each round.
    fn run(&mut self, seconds: u64, load: u64) {
        for _ in 0..2 * seconds {
            (0..load).for_each(|_| self.deposit(1));
            self.now = self.now + CHECK_INTERVAL;
            let heard = self.replicas.iter().zip(1..).filter(|(replica, _)| replica.is_heard);
            let reports: Vec<_> = heard.map(|(replica, id)| (NodeId(id), replica.checker.report())).collect();
            for (replica, id) in self.replicas.iter_mut().zip(1..) {
                let reports = reports.iter().filter(|(peer, _)| peer.0 != id).cloned().collect();
                let results = replica.executor.take_results(replica.checker.request(self.now));
                replica.checker.on_round(&Round { reports, snapshot: Index::ZERO }, results, &|| self.now);
            }
        }
    }

    /// One character for each replica: `.` if it serves, `?` if it waits for a quorum, and `x` if it knows that it is wrong.
    fn findings(&self) -> String {
        let finding = |replica: &Replica| match replica.checker.divergence() {
            None => '.',
            Some(Divergence { is_certain: false, .. }) => '?',
            Some(Divergence { is_certain: true, .. }) => 'x',
        };
        self.replicas.iter().map(finding).collect()
    }
}

#[test]
fn exactly_the_replicas_without_a_quorum_stop_within_seconds_under_any_load() {
    use FaultModel::{Byzantine, Crash};
    let cases: [(_, &[u64], _); 9] = [
        (Crash, &[1], "."),
        (Crash, &[1, 1, 1], "..."),
        (Crash, &[0, 1, 0], ".x."),
        (Crash, &[0, 1], "xx"),
        (Crash, &[0, 1, 2], "xxx"),
        (Crash, &[0, 1, 0, 1, 0], ".x.x."),
        (Byzantine, &[0, 0, 1, 0], "..x."),
        (Byzantine, &[0, 0, 1, 1], "xxxx"),
        (Byzantine, &[0, 1, 2, 3], "xxxx"),
    ];
    for (fault_model, fees, expected) in cases {
        for (is_visible, before, after) in [true, false].into_iter().flat_map(|is_visible| {
            [(0, 0), (1, 1), (37, 37), (37, 0), (37, 1), (0, 37)].map(|(a, b)| (is_visible, a, b))
        }) {
            IS_VISIBLE.set(is_visible);
            let mut cluster = Cluster::new(fault_model, fees);
            cluster.run(3, before);
            cluster.deposit(100);
            cluster.run(6, after);
            assert_eq!(
                cluster.findings(),
                expected,
                "{fees:?}, visible {is_visible}, load {before} and {after}"
            );
        }
    }
}

#[test]
fn two_replicas_that_differ_serve_nobody_until_a_third_decides() {
    let mut cluster = Cluster::new(FaultModel::Crash, &[0, 1, 0]);
    cluster.replicas[2].is_heard = false;
    cluster.deposit(100);
    cluster.run(6, 0);
    assert_eq!(cluster.findings(), "??.");
    cluster.replicas[2].is_heard = true;
    cluster.run(2, 0);
    assert_eq!(cluster.findings(), ".x.");
}

#[test]
fn one_liar_cannot_stop_a_replica_that_hears_no_other() {
    let mut cluster = Cluster::new(FaultModel::Byzantine, &[0, 1, 0, 0]);
    cluster.replicas[2].is_heard = false;
    cluster.replicas[3].is_heard = false;
    cluster.deposit(100);
    cluster.run(10, 1);
    assert_eq!(cluster.findings(), "....");
}

#[test]
fn a_restart_ends_a_divergence_only_once_a_quorum_has_the_same_state() {
    let mut cluster = Cluster::new(FaultModel::Crash, &[0, 1, 0]);
    cluster.deposit(100);
    cluster.run(5, 0);
    for (fee, expected) in [(1, ".x."), (0, "...")] {
        cluster.restart(1, fee).unwrap();
        assert_eq!(cluster.findings(), ".?.");
        cluster.run(5, 0);
        assert_eq!(cluster.findings(), expected);
    }
    cluster.restart(1, 0).unwrap();
    assert_eq!(cluster.findings(), "...");
}

#[test]
fn equal_digests_do_not_clear_a_replica_with_damaged_memory_but_a_restart_does() {
    let mut cluster = Cluster::new(FaultModel::Byzantine, &[0; 4]);
    cluster.run(2, 1);
    cluster.replicas[1].checker.on_damage(Index(1));
    cluster.run(5, 1);
    assert_eq!(cluster.findings(), ".x..");
    cluster.restart(1, 0).unwrap();
    cluster.run(5, 0);
    assert_eq!(cluster.findings(), "....");
}

#[test]
fn an_idle_replica_reads_its_state_once_an_hour_and_writes_nothing() {
    let mut cluster = Cluster::new(FaultModel::Crash, &[0]);
    cluster.run(1, 1);
    cluster.run(5, 0);
    let used = cluster.replicas[0].disk.used();
    cluster.now = cluster.now + Duration::from_hours(1);
    let is_due =
        |cluster: &Cluster| cluster.replicas[0].checker.request(cluster.now).current == SampleCurrent::Always;
    assert!(is_due(&cluster));
    cluster.run(1, 0);
    assert!(!is_due(&cluster));
    assert_eq!(cluster.replicas[0].disk.used(), used);
}

#[test]
fn a_changed_program_is_refused_at_the_first_reply_or_the_last_state_that_differs() {
    for (is_visible, index) in [(true, 7), (false, 13)] {
        IS_VISIBLE.set(is_visible);
        let mut cluster = Cluster::new(FaultModel::Crash, &[0]);
        cluster.run(1, 3);
        cluster.deposit(100);
        cluster.run(1, 3);
        cluster.run(2, 0);
        // A restart must keep what is recorded.
        cluster.restart(0, 0).unwrap();
        let error = cluster.restart(0, 1).unwrap_err();
        assert_eq!((error.index, error.is_reply), (Index(index), is_visible));
        cluster.restart(0, 0).unwrap();
        cluster.replicas[0].disk.remove("/node/results".as_ref()).unwrap();
        cluster.restart(0, 1).unwrap();
    }
}

#[test]
fn a_slot_without_a_recorded_result_or_with_other_commands_passes() {
    let mut cluster = Cluster::new(FaultModel::Crash, &[0]);
    cluster.run(3, 1);
    cluster.deposit(100);
    cluster.restart(0, 1).unwrap();
    assert_eq!(cluster.restart(0, 0).unwrap_err().index, Index(7), "the start has recorded it");
    cluster.log[5].proposals.clear();
    cluster.restart(0, 0).unwrap();
}

#[test]
fn damaged_results_never_keep_the_right_program_from_starting() {
    let mut cluster = Cluster::new(FaultModel::Crash, &[0]);
    cluster.run(2, 2);
    let path = "/node/results".as_ref();
    let disk = cluster.replicas[0].disk.clone();
    let length = disk.open(path, OpenMode::Read).unwrap().len().unwrap();
    assert!(length > 100);
    for offset in 0..length {
        let copy = disk.crash(&Crash::Keep);
        copy.open(path, OpenMode::Write).unwrap().write_at(offset, &[0xa5]).unwrap();
        cluster.replicas[0] = cluster.open(0, copy, 0).unwrap();
        assert_eq!(cluster.findings(), ".");
    }
}

#[test]
fn a_snapshot_frees_the_results_that_it_covers_and_no_others() {
    let mut cluster = Cluster::new(FaultModel::Crash, &[0]);
    cluster.run(5, 100);
    cluster.deposit(100);
    let Replica { executor, checker, disk, .. } = &mut cluster.replicas[0];
    let round = Round { reports: Vec::new(), snapshot: Index(1000) };
    checker.on_round(&round, executor.take_results(SampleRequest::LAST), &|| Time::ZERO);
    assert!(disk.open("/node/results".as_ref(), OpenMode::Read).unwrap().len().unwrap() < 100);
    assert_eq!(cluster.restart(0, 1).unwrap_err().index, Index(1001));
}

#[test]
fn an_expensive_state_is_hashed_rarely_but_its_replies_are_compared_at_once() {
    let mut cluster = Cluster::new(FaultModel::Crash, &[0, 1, 0]);
    cluster.cost = Duration::from_millis(400);
    cluster.run(20, 10);
    cluster.digests = 0;
    cluster.run(200, 10);
    assert!((3..=3 * 5).contains(&cluster.digests), "{} digests of three replicas", cluster.digests);
    cluster.deposit(100);
    cluster.run(2, 10);
    assert_eq!(cluster.findings(), ".x.");
}

#[test]
fn the_stored_hashes_do_not_change() {
    let mut cluster = Cluster::new(FaultModel::Crash, &[0]);
    cluster.deposit(100);
    let results = cluster.replicas[0].executor.take_results(SampleRequest::default());
    assert_eq!(results.slots, [SlotHash { commands: 2_145_071_471, replies: 2_221_593_674 }]);
}

#[test]
fn a_state_machine_chooses_how_often_an_expensive_state_is_hashed() {
    let hashed = Time::ZERO + Duration::from_millis(300);
    for (period_per_cost, expected) in [(8, SampleCurrent::IfNewAndIdle), (128, SampleCurrent::Never)] {
        let mut pace = Pace::new(Time::ZERO, period_per_cost);
        (0..3).for_each(|_| pace.on_hashed(Time::ZERO, hashed));
        assert_eq!(pace.request(hashed + Duration::from_secs(3)).current, expected);
    }
}
