//! The decisions of the loops that affect only latency, so that no invariant of the simulator judges them.

use consensusctl_core::transport::{Lane, LinkEvent, Wire};
use consensusctl_core::{
    Checked, Pressure, Protocol as _, RecordRequest, Role, Shortage, SnapshotSize, TraceEvent,
};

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

pub(super) fn at_ms(ms: u64) -> Time {
    Time::from_origin(Duration::from_millis(ms))
}

#[test]
fn a_batch_has_reports_first_then_link_events_and_messages_then_one_timeout_then_requests() {
    let mut sequencer = Replica::open(&FaultyDisk::new()).unwrap().stages.sequencer;
    let now = sequencer.deadline().unwrap();
    let ids = RequestIds::new(NodeId(1), 1);
    let mut core = CoreLoop::<Raft, Store, Channel, ()>::new(ids.clone());
    for is_abandoned in [false, true, false] {
        core.push_call(ClientCall::Propose(ids.propose(WallTime(0), "put".into()), Channel { is_abandoned }));
    }
    core.collect(&mut Effects { barrier: true, ..Effects::default() });
    core.push_instruction(Input::TransferLeadership(None));
    let lane = Lane::Request(0);
    let vote_request = <Raft as Wire>::decode(lane, Bytes::new()).unwrap();
    let checked = Checked::new::<Raft>(&sequencer.protocol().checker(), NodeId(2), vote_request).unwrap();
    core.push_message(NodeId(2), checked, ());
    core.push_link_event(NodeId(2), LinkEvent::Queued { lane });
    core.push_applied(Index(1));
    core.push_report(Input::Durable(Lsn(1)).into());

    let mut next = || core.next_input(now, WallTime::default, &mut sequencer).map(|input| input.event);
    assert!(matches!(next(), Some(Event::Input(Input::Durable(_)))));
    assert!(matches!(next(), Some(Event::Input(Input::Applied { .. }))));
    assert!(matches!(next(), Some(Event::Input(Input::Link { .. }))));
    assert!(matches!(next(), Some(Event::Input(Input::Message { .. }))));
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
fn an_idle_log_writes_only_while_its_disk_is_slow() {
    let disk = FaultyDisk::new();
    let mut logger = Replica::open(&disk).unwrap().stages.logger;
    let mut log = LogLoop::new(Duration::from_secs(1));
    for (writes, took_ms) in [(0, 1), (0, 101), (1, 101), (1, 1), (0, 1)] {
        let before = disk.counters();
        assert!(log.write(log.deadline(), &mut logger).unwrap());
        log.on_synced::<()>(logger.sync().unwrap(), Duration::from_millis(took_ms)).for_each(drop);
        let after = disk.counters();
        assert_eq!((after.writes - before.writes, after.syncs - before.syncs), (writes, 1));
    }
}

#[test]
fn records_that_are_not_awaited_share_the_next_sync_or_wait_for_ten_milliseconds() {
    let Opened { mut logger, recovery, .. } = Replica::open(&FaultyDisk::new()).unwrap().stages;
    let prepared = logger.preparation().map(|preparation| logger.prepared(preparation.run()));
    prepared.transpose().unwrap();
    let mut log = LogLoop::new(Duration::from_secs(1));
    let mut last = recovery.last_lsn;
    for (case, now_ms, is_awaited, is_written, deadline_ms) in [
        ("the disk is due for a test anyway", 0, Some(false), true, 2000),
        ("a record is delayed", 100, Some(false), false, 110),
        ("another record does not prolong the delay", 109, Some(false), false, 110),
        ("the delay ends", 110, None, true, 2110),
        ("the next record has its own delay", 200, Some(false), false, 210),
        ("an awaited record ends the delay", 201, Some(true), true, 2201),
    ] {
        if let Some(is_awaited) = is_awaited {
            last = last.next();
            let records = vec![(last, Bytes::from_static(b"record"))];
            let work = LogWork { records, unawaited: usize::from(!is_awaited), ..LogWork::default() };
            log.accept::<()>(LogJob::Work(work), &mut logger).unwrap();
        }
        assert_eq!(log.write(at_ms(now_ms), &mut logger).unwrap(), is_written, "{case}");
        if is_written {
            let reports: Vec<_> = log.on_synced::<()>(logger.sync().unwrap(), Duration::ZERO).collect();
            assert!(matches!(reports[..], [Input::Durable(lsn)] if lsn == last), "{case}");
        }
        assert_eq!(log.deadline(), at_ms(deadline_ms), "{case}");
    }

    let records = vec![(last.next(), Bytes::from_static(b"record"))];
    let work = LogWork { records, unawaited: 1, ..LogWork::default() };
    log.accept::<()>(LogJob::Work(work), &mut logger).unwrap();
    assert!(!log.write(at_ms(300), &mut logger).unwrap());
    log.hurry();
    assert!(log.write(at_ms(301), &mut logger).unwrap(), "a node that stops writes its delayed records");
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

/// The outputs of a batch whose only step has these effects.
fn outputs(mut step: Effects<Raft, Store>) -> Vec<CoreOutput<Raft, Store, Ticket>> {
    let mut core = CoreLoop::<_, _, _, ()>::new(RequestIds::new(NodeId(1), 1));
    let mut outputs = Vec::new();
    core.collect(&mut step);
    core.finish_batch(|output| outputs.push(output));
    outputs
}

#[test]
fn each_kind_of_work_reaches_the_log_on_its_own() {
    assert!(outputs(Effects::default()).is_empty());
    for (log, is_idle) in [
        (LogWork { records: vec![(Lsn(1), Bytes::new())], ..LogWork::default() }, false),
        (LogWork { retain_from: Some(Lsn(1)), ..LogWork::default() }, false),
        (LogWork { probe: true, ..LogWork::default() }, false),
        (LogWork { snapshot_size: Some(SnapshotSize(1)), ..LogWork::default() }, true),
    ] {
        let Some(CoreOutput::Log(work)) = outputs(Effects { log, ..Effects::default() }).pop() else {
            panic!("the work is lost")
        };
        let mut logger = Replica::open(&FaultyDisk::new()).unwrap().stages.logger;
        logger.push(work);
        assert_eq!(logger.is_idle(), is_idle);
    }
}

#[test]
fn each_leader_and_epoch_is_announced_once() {
    let follows = |leader, epoch| TraceEvent::Follows { leader: NodeId(leader), epoch: Epoch(epoch) };
    let leads = || TraceEvent::Became { role: Role::Leader, epoch: Epoch(1), why: "elected" };
    for (trace, changes) in [
        (vec![leads()], 1),
        (vec![leads(), follows(1, 1)], 1),
        (vec![follows(2, 1), follows(2, 2), follows(3, 2)], 3),
        (vec![TraceEvent::EntriesReplaced { index: Index(1) }], 0),
    ] {
        let outputs = outputs(Effects { trace, ..Effects::default() });
        assert_eq!(
            outputs.iter().filter(|output| matches!(output, CoreOutput::LeaderChanged)).count(),
            changes
        );
    }
}

#[test]
fn commands_and_reads_are_each_counted_from_one_across_clones() {
    let ids = RequestIds::new(NodeId(2), 5);
    for (ids, expected) in [(ids.clone(), 1), (ids, 2)] {
        assert_eq!(ids.propose(WallTime(0), Bytes::new()).id.counter, expected);
        assert_eq!(ids.next_read().0, expected);
    }
}

#[test]
fn a_segment_that_found_no_room_is_retried_after_a_pause() {
    let disk = FaultyDisk::new();
    let mut logger = Replica::open(&disk).unwrap().stages.logger;
    let mut segments = SegmentLoop::default();
    disk.set_capacity(Some(0));
    segments.on_prepared(at_ms(100), logger.preparation().unwrap().run());
    assert_eq!(segments.deadline(), Some(at_ms(600)));
    assert!(segments.next_job(at_ms(599)).is_none());
    assert!(matches!(segments.next_job(at_ms(600)), Some(SegmentJob::RetryLog)));
}

#[test]
fn records_wait_for_their_segment_but_a_failed_write_is_final() {
    let disk = FaultyDisk::new();
    let mut logger = Replica::open(&disk).unwrap().stages.logger;
    let preparation = logger.preparation().unwrap();
    let records = (1..=2).map(|lsn| (Lsn(lsn), vec![1; 12 << 10].into())).collect();
    logger.push(LogWork { records, ..LogWork::default() });
    assert!(logger.write().unwrap());
    assert_eq!(logger.counters().records, 1);
    logger.prepared(preparation.run()).unwrap();
    disk.fail_next_write();
    logger.write().unwrap_err();
}
