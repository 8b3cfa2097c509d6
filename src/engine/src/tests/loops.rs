//! The decisions of the loops that affect only latency, so that no invariant of the simulator judges them.

use consensusctl_core::{Pressure, RecordRequest, Shortage};

use super::*;

/// A reply channel whose client may have given up.
struct Channel {
    is_abandoned: bool,
}

impl ReplyChannel for Channel {
    fn is_abandoned(&self) -> bool {
        self.is_abandoned
    }
}

fn at_ms(ms: u64) -> Time {
    Time::from_origin(Duration::from_millis(ms))
}

#[test]
fn a_batch_has_reports_first_then_one_timeout_then_requests() {
    let mut sequencer = Replica::open(&FaultyDisk::new()).unwrap().stages.sequencer;
    let now = sequencer.deadline().unwrap();
    let ids = RequestIds::new(NodeId(1), 1);
    let mut core = CoreLoop::<Raft, Store, Channel, ()>::new(ids.clone());
    for is_abandoned in [false, true, false] {
        core.push_call(ClientCall::Propose(ids.propose(WallTime(0), "put".into()), Channel { is_abandoned }));
    }
    core.collect(&mut Effects { barrier: true, ..Effects::default() });
    core.push_instruction(Input::TransferLeadership(None));
    core.push_applied(Index(1));
    core.push_report(Input::Durable(Lsn(1)).into());

    let mut next = || core.next_input(now, WallTime::default, &mut sequencer).map(|input| input.event);
    assert!(matches!(next(), Some(Event::Input(Input::Durable(_)))));
    assert!(matches!(next(), Some(Event::Input(Input::Applied { .. }))));
    assert!(matches!(next(), Some(Event::Input(Input::Timeout))));
    assert!(matches!(next(), Some(Event::Input(Input::TransferLeadership(_)))));
    assert!(matches!(next(), Some(Event::Input(Input::Propose(awaited))) if awaited.len() == 2));
    assert!(matches!(next(), Some(Event::Input(Input::Propose(barrier))) if barrier[0].command.is_empty()));
    assert!(next().is_none());

    assert_eq!(core.waiting(), 2);
    let never_executed: Vec<_> =
        core.give_up().iter().map(|(_, rejection)| rejection.never_executed).collect();
    assert_eq!(never_executed, [false, false]);
}

#[test]
fn an_idle_log_tests_its_disk_and_reports_only_changes() {
    let mut logger = Replica::open(&FaultyDisk::new()).unwrap().stages.logger;
    let mut log = LogLoop::new(Duration::from_secs(1));
    let full = Pressure::Full(Shortage::Disk);
    for (took_ms, pressure, reports, next_ms) in
        [(100, Pressure::Ok, 0, 2000), (101, full, 1, 2601), (1, full, 0, 4601)]
    {
        assert!(log.write(log.deadline(), &mut logger).unwrap());
        let synced = Logged { pressure, ..logger.sync().unwrap() };
        assert_eq!(log.on_synced::<()>(synced, Duration::from_millis(took_ms)).count(), reports);
        assert_eq!(log.deadline(), at_ms(next_ms));
        assert!(!log.write(at_ms(next_ms - 1), &mut logger).unwrap());
    }
}

#[test]
fn the_work_of_the_log_overtakes_reads_for_peers() {
    let mut segments = SegmentLoop::default();
    segments.push(SegmentJob::Read(RecordRequest { peer: NodeId(2), ranges: Vec::new() }));
    segments.push(SegmentJob::RetryLog);
    assert_eq!(segments.deadline(), Some(Time::ZERO));
    assert!(matches!(segments.next_job(Time::ZERO), Some(SegmentJob::RetryLog)));
    assert!(matches!(segments.next_job(Time::ZERO), Some(SegmentJob::Read(_))));
    assert_eq!(segments.deadline(), None);
}

#[test]
fn saving_a_snapshot_rests_in_proportion_to_each_step() {
    let Opened { mut executor, mut snapshot_store, .. } = Replica::leading(&FaultyDisk::new()).stages;
    let index = executor.state().applied;
    let mut done = Executed::default();
    executor.handle(ExecutorWork::Checkpoint(index), &mut (), &mut done);
    while done.checkpointed.is_none() {
        executor.handle(ExecutorWork::Continue, &mut (), &mut done);
    }
    let mut snapshots = SnapshotLoop::default();
    assert_eq!(snapshots.deadline(&snapshot_store), None);
    snapshot_store.push(done.snapshot_store.pop().unwrap());
    snapshot_store.push(SnapshotWork::Save(index));
    // The first two steps take the queued work.
    for (took_ms, next_ms) in [(2, 0), (2, 0), (2, 106), (50, 130)] {
        snapshots.step(at_ms(100), &mut snapshot_store).unwrap();
        snapshots.on_stepped(at_ms(100), Duration::from_millis(took_ms), 0, &snapshot_store);
        assert_eq!(snapshots.deadline(&snapshot_store), Some(at_ms(next_ms)));
    }
}
