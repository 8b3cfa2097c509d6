//! The thresholds at which a member asks for maintenance.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::{NodeId, Time, WallTime};

use crate::tests::{put, store_with};
use crate::*;

const MIB: u64 = 1 << 20;
const MEMBER: NodeId = NodeId(1);

fn voter(revisions: Option<u64>, time: Option<Duration>) -> MaintenanceVoter {
    MaintenanceVoter::new(MEMBER, HistoryLimits { revisions, time }, WantedQuota::Default(256 * MIB))
}

fn at(seconds: u64) -> Time {
    Time::from_origin(Duration::from_secs(seconds))
}

/// Executes and returns the maintenance that the voter asks for at this time.
fn step(voter: &mut MaintenanceVoter, store: &mut Store, seconds: u64) -> Option<Maintenance> {
    let maintenance = voter.next(store, at(seconds), WallTime(1000 * seconds), false)?;
    store.maintain(MEMBER, &maintenance).unwrap();
    Some(maintenance)
}

#[test]
fn space_is_tight_before_it_is_exhausted_and_a_small_disk_has_a_small_reserve() {
    for (total, exhausted, tight) in [(1000, 104, 178), (60, 50, 70)] {
        let disks = |limit| {
            [limit * MIB - 1, limit * MIB].map(|available| DiskSpace { available, total: total * MIB })
        };
        assert_eq!(disks(exhausted).map(|disk| disk.is_exhausted(40 * MIB)), [true, false]);
        assert_eq!(disks(tight).map(|disk| disk.is_tight(40 * MIB)), [true, false]);
    }
}

#[test]
fn a_member_reports_the_time_every_ten_minutes_and_withdraws_a_time_in_the_future() {
    let mut store = Store::new();
    let mut voter = voter(None, None);
    assert_eq!(step(&mut voter, &mut store, 5000), None, "auth is disabled");
    Arc::make_mut(&mut store.auth).enabled = true;
    for (seconds, expected) in [
        (5000, Some(Maintenance::Time(5000))),
        (5599, None),
        (5600, Some(Maintenance::Time(5600))),
        (5001, None),
        (5000, Some(Maintenance::Withdraw)),
    ] {
        assert_eq!(step(&mut voter, &mut store, seconds), expected, "{seconds}");
    }
}

#[test]
fn the_vote_for_a_large_quota_waits_until_the_store_needs_a_mebibyte() {
    for (memory, expected) in [(MIB - 1, None), (MIB, Some(Maintenance::Quota(256 * MIB)))] {
        let mut store = store_with(&[(&"k".repeat(memory as usize - 256), "")]);
        assert_eq!(store.memory(), memory);
        assert_eq!(step(&mut voter(None, None), &mut store, 0), expected);
    }
}

#[test]
fn a_store_that_is_more_than_half_full_keeps_history_only_for_a_time() {
    for (missing, expected) in [(0, None), (2, Some(Maintenance::Compact(3)))] {
        let mut store = store_with(&[("k", "1"), ("k", "2")]);
        let quota = 2 * store.memory() - missing;
        store.maintain(MEMBER, &Maintenance::Quota(quota)).unwrap();
        let mut voter = voter(Some(100), Some(Duration::from_secs(10)));
        assert_eq!([0, 10].map(|seconds| step(&mut voter, &mut store, seconds)), [None, expected]);
    }
}

#[test]
fn a_disarmed_alarm_is_not_raised_again_until_the_compaction_has_ended() {
    let mut store = Store::new();
    let mut voter = voter(None, None);
    voter.on_disk_space(Some(DiskSpace { available: 0, total: MIB }));
    store.mvcc.compact(1).unwrap();
    assert_eq!(
        [0, 1].map(|seconds| step(&mut voter, &mut store, seconds)),
        [Some(Maintenance::NoSpace), None]
    );
    let alarm = store.alarms().next().unwrap();
    store.execute(&Op::Alarm(AlarmOp::Disarm(alarm))).unwrap();
    assert_eq!(step(&mut voter, &mut store, 2), None);
    store.execute(&Op::ContinueCompaction).unwrap();
    assert_eq!(step(&mut voter, &mut store, 3), Some(Maintenance::NoSpace));
}

#[test]
fn a_setting_replaces_the_limit_of_a_member_and_zero_lifts_it() {
    let limits = |limit| HistoryLimits { revisions: Some(limit), time: Some(Duration::from_mins(limit)) };
    let settings = |limit| Settings::from([(Setting::KeepRevisions, limit), (Setting::KeepMinutes, limit)]);
    assert_eq!(limits(5).overridden_by(&Settings::new()), limits(5));
    assert_eq!(limits(5).overridden_by(&settings(2)), limits(2));
    assert_eq!(limits(5).overridden_by(&settings(0)), HistoryLimits::default());
}

#[test]
fn a_put_may_fill_the_quota_to_the_last_byte_and_a_store_above_its_quota_still_answers() {
    let mut store = store_with(&[("one", "value")]);
    let full = 2 * store.memory();
    for (quota, error) in [(full, None), (full - 1, Some(KvError::NoSpace)), (0, Some(KvError::NoSpace))] {
        store.maintain(MEMBER, &Maintenance::Quota(quota)).unwrap();
        assert_eq!(store.peek(&Op::Put(put("two", "value"))).err(), error);
        store.peek(&Op::OpenSession).unwrap();
    }
}

#[test]
fn leases_count_down_from_their_latest_renewal_and_expire_a_few_at_a_time() {
    let mut leases = Leases::default();
    let mut expiry = Expiry::new(2);
    for id in 1..=4 {
        leases.grant(id, 10, None, 4).unwrap();
    }
    assert!(!leases.is_empty() && expiry.check(at(0), &leases).is_empty());
    leases.renew(4);
    let remaining = leases.renewed_after(0).map(|renewal| expiry.remaining(renewal, at(3)).as_secs());
    assert_eq!(remaining.collect::<Vec<_>>(), [7, 7, 7, 10]);
    assert_eq!([(); 3].map(|()| expiry.check(at(10), &leases).len()), [2, 1, 0]);
}

#[test]
fn a_vote_to_expire_a_lease_follows_its_member_through_a_membership_change() {
    let mut leases = Leases::default();
    leases.grant(7, 10, None, 1).unwrap();
    let vote = ExpiryVote { lease: 7, renewal: 1 };
    assert_eq!([0, 2].map(|place| leases.record_vote(vote, place)), [1, 2]);
    leases.change_members(&[1, 2, 3].map(NodeId), &[2, 3, 4].map(NodeId));
    assert_eq!([1, 0, 2].map(|place| leases.record_vote(vote, place)), [1, 2, 3], "only member 3 had voted");
}
