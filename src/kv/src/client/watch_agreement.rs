//! [`WatchAgreement`]: the changes that enough replicas report.
//!
//! Each replica reports changes in order of revision, without gaps. A revision is accepted once enough replicas report
//! the same changes for it as the next ones. At least one of these replicas is honest, so it has reported everything
//! before it. Slow, silent or Byzantine replicas delay nothing as long as enough others report.

use std::collections::VecDeque;

use consensusctl_core::probe;

use crate::{Change, Changes, KeyValue};

/// Why a watch has ended: either one replica's watch, or the watch on which the replicas agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportEnd {
    /// The watch ended because the changes before the given revision were compacted.
    Compacted(i64),
    /// The watch ended because the given revision contains too many changes.
    TooLarge(i64),
    /// The watch has ended for a reason other than a compaction or a revision that is too large.
    Refused,
}

/// The result of [`WatchAgreement::on_report`]: the changes that the replicas now agree on, and the watches to restart
/// or end.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct WatchProgress {
    /// The new key changes on which enough replicas now agree, if any.
    pub changes: Option<Changes>,
    /// The replicas whose watches must start again, at the [next revision](WatchAgreement::next_revision).
    pub restart: Vec<usize>,
    /// The reason why the watch has ended; `None` if it continues.
    pub end: Option<ReportEnd>,
}

/// Merges the watch streams of several replicas under BFT. A change is accepted only once enough replicas have reported
/// it.
#[derive(Debug)]
pub struct WatchAgreement {
    /// How many replicas must report the same changes.
    votes: usize,
    max_bytes: usize,
    /// The revision up to which enough replicas have agreed on all changes.
    accepted: i64,
    replicas: Vec<Reports>,
}

/// What a replica has reported after the last accepted revision.
#[derive(Clone, Debug, Default)]
struct Reports {
    /// The key changes that one replica has reported, grouped by revision.
    changes: VecDeque<(i64, Vec<Change>)>,
    bytes: usize,
    /// The replica has reported everything up to this revision.
    through: i64,
    /// The first revision that the replica was asked for.
    from: i64,
    end: Option<ReportEnd>,
}

impl Reports {
    /// Whether the watch on this replica was ended by a compaction, and can now be reopened after revision `accepted`.
    ///
    /// That is possible once the compacted changes have been accepted from other replicas. At least one revision must
    /// also have been accepted since the watch was opened, so that a Byzantine replica cannot cause endless restarts by
    /// reporting false compactions.
    fn can_start_again(&self, accepted: i64) -> bool {
        matches!(self.end, Some(ReportEnd::Compacted(revision)) if revision <= accepted + 1)
            && self.from <= accepted
    }

    fn add(&mut self, changes: Changes, accepted: i64) {
        for change in
            changes.changes.into_iter().filter(|change| change.revision() > self.through.max(accepted))
        {
            self.bytes += change.bytes();
            match self.changes.back_mut() {
                Some((revision, same)) if *revision == change.revision() => same.push(change),
                // Only a Byzantine replica goes back.
                Some((revision, _)) if *revision > change.revision() => {}
                _ => self.changes.push_back((change.revision(), vec![change])),
            }
        }
        self.through = self.through.max(changes.through);
    }

    fn forget_until(&mut self, accepted: i64) {
        while let Some((_, changes)) = self.changes.pop_front_if(|(revision, _)| *revision <= accepted) {
            self.bytes -= changes.iter().map(Change::bytes).sum::<usize>();
        }
    }
}

impl WatchAgreement {
    /// The usual `max_bytes` for [`new`](Self::new): how many bytes of unconfirmed changes a client buffers for each
    /// replica.
    pub const MAX_BYTES: usize = 4 << 20;

    /// Starts a watch at the revision `from`, on which `votes` out of `replicas` replicas must agree.
    ///
    /// Reading from a replica pauses while `max_bytes` of its changes are unconfirmed. That happens if the other
    /// replicas lag behind, or if the replica is Byzantine.
    pub fn new(replicas: usize, votes: usize, from: i64, max_bytes: usize) -> Self {
        let replicas = vec![Reports { from, ..Reports::default() }; replicas];
        Self { votes, max_bytes, accepted: from - 1, replicas }
    }

    /// Whether to read more from this replica: its watch has not ended, and its buffer of unconfirmed changes is not
    /// full.
    pub fn listens_to(&self, replica: usize) -> bool {
        self.replicas[replica].end.is_none() && self.replicas[replica].bytes < self.max_bytes
    }

    /// Returns the first revision on whose changes the replicas have not agreed yet.
    pub fn next_revision(&self) -> i64 {
        self.accepted + 1
    }

    /// Handles the next changes from one replica's watch, or the end of that watch.
    ///
    /// The result includes the changes on which enough replicas now agree.
    pub fn on_report(&mut self, replica: usize, report: Result<Changes, ReportEnd>) -> WatchProgress {
        match report {
            Ok(changes) => self.replicas[replica].add(changes, self.accepted),
            Err(end) => self.replicas[replica].end = Some(end),
        }
        let changes = self.accept();
        let mut restart = Vec::new();
        for (number, replica) in self.replicas.iter_mut().enumerate() {
            if replica.can_start_again(self.accepted) {
                probe!(Bft, "a replica's watch starts again after a compaction");
                replica.from = self.accepted + 1;
                replica.end = None;
                restart.push(number);
            }
        }
        WatchProgress { changes, restart, end: self.agreed_end() }
    }

    fn agreed_end(&self) -> Option<ReportEnd> {
        let ends = || self.replicas.iter().filter_map(|replica| replica.end);
        // If this many replicas say that changes were compacted, one of them is honest, so it is true.
        let compacted = ends().filter_map(|end| match end {
            ReportEnd::Compacted(revision) if revision > self.accepted + 1 => Some(revision),
            _ => None,
        });
        if let Some(revision) = agreed_revision(compacted, self.votes) {
            return Some(ReportEnd::Compacted(revision));
        }
        if self.replicas.len() - ends().count() >= self.votes {
            return None;
        }
        let too_large = ends().filter_map(|end| match end {
            ReportEnd::TooLarge(revision) => Some(revision),
            _ => None,
        });
        Some(agreed_revision(too_large, self.votes).map_or(ReportEnd::Refused, ReportEnd::TooLarge))
    }

    /// Accepts and returns the next changes on which enough replicas agree; `None` if the agreed revision has not
    /// advanced.
    fn accept(&mut self) -> Option<Changes> {
        let before = self.accepted;
        let mut accepted = Vec::new();
        while let Some((revision, changes)) = self.agreed_changes() {
            let Some(changes) = changes else {
                // Nothing comes before it, so replicas that were too slow for a compaction can start again and help.
                self.move_to(revision - 1);
                break;
            };
            accepted.extend(changes);
            self.move_to(revision);
        }
        self.move_to(self.agreed_progress());
        (self.accepted > before).then_some(Changes { through: self.accepted, changes: accepted })
    }

    fn move_to(&mut self, revision: i64) {
        self.accepted = self.accepted.max(revision);
        self.replicas.iter_mut().for_each(|replica| replica.forget_until(self.accepted));
    }

    /// Returns the next revision for which enough replicas report the same writes, together with its changes.
    ///
    /// The changes are `None` until the replicas also agree on the previous values of the written keys.
    fn agreed_changes(&self) -> Option<(i64, Option<Vec<Change>>)> {
        let next: Vec<_> = self.replicas.iter().filter_map(|replica| replica.changes.front()).collect();
        let like = |one| next.iter().copied().filter(|other| write_the_same(one, other)).collect::<Vec<_>>();
        let equal = next.iter().map(|one| like(one)).find(|equal| equal.len() >= self.votes)?;
        let (revision, mut changes) = equal[0].clone();
        // A replica that has compacted this revision no longer has the keys before it, or cannot report it at all.
        let is_beyond = |replica: &&Reports| {
            replica.changes.is_empty()
                && matches!(replica.end, Some(ReportEnd::Compacted(at)) if at >= revision)
        };
        let beyond = self.replicas.iter().filter(is_beyond).count();
        for (number, change) in changes.iter_mut().enumerate() {
            let before = || equal.iter().map(|(_, changes)| &changes[number].prev_kv);
            let count = |kv: &Option<KeyValue>| before().filter(|other| *other == kv).count();
            let agreed = before().find(|kv| kv.is_some() && count(kv) >= self.votes);
            if agreed.is_none() && count(&None) + beyond < self.votes {
                return Some((revision, None));
            }
            change.prev_kv = agreed.cloned().flatten();
        }
        Some((revision, Some(changes)))
    }

    /// The revision up to which enough replicas report no further changes.
    fn agreed_progress(&self) -> i64 {
        let without_changes = self.replicas.iter().filter(|replica| replica.changes.is_empty());
        agreed_revision(without_changes.map(|replica| replica.through), self.votes).unwrap_or(0)
    }
}

/// Returns the `votes`-th highest of the `revisions` that the replicas have reported, or `None` if there are too few.
///
/// If any `votes` replicas include an honest one, then an honest replica has reported at least the returned revision.
fn agreed_revision(revisions: impl Iterator<Item = i64>, votes: usize) -> Option<i64> {
    let mut revisions: Vec<i64> = revisions.collect();
    revisions.sort_unstable_by(|a, b| b.cmp(a));
    votes.checked_sub(1).and_then(|last| revisions.get(last)).copied()
}

/// Whether two replicas report the same writes.
fn write_the_same(one: &(i64, Vec<Change>), other: &(i64, Vec<Change>)) -> bool {
    fn write(change: &Change) -> (bool, &KeyValue) {
        (change.is_deletion, &change.kv)
    }
    one.0 == other.0 && one.1.iter().map(write).eq(other.1.iter().map(write))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(through: i64, revisions: &[(i64, &'static str)]) -> Changes {
        let change = |(revision, value): &(i64, &'static str)| Change {
            is_deletion: false,
            kv: KeyValue { mod_revision: *revision, value: (*value).into(), ..KeyValue::default() },
            prev_kv: None,
        };
        Changes { through, changes: revisions.iter().map(change).collect() }
    }

    impl WatchAgreement {
        fn add(&mut self, replica: usize, changes: Changes) {
            self.replicas[replica].add(changes, self.accepted);
        }
    }

    /// Creates a `WatchAgreement` that starts at revision 2, and needs matching reports from two of four replicas.
    fn agreement() -> WatchAgreement {
        WatchAgreement::new(4, 2, 2, WatchAgreement::MAX_BYTES)
    }

    #[test]
    fn changes_are_accepted_once_enough_replicas_report_them() {
        let mut agreement = agreement();
        agreement.add(0, changes(3, &[(2, "a"), (3, "b"), (3, "c")]));
        assert_eq!(agreement.accept(), None);
        agreement.add(1, changes(2, &[(2, "a")]));
        assert_eq!(agreement.accept(), Some(changes(2, &[(2, "a")])));
        agreement.add(2, changes(3, &[(2, "a"), (3, "b"), (3, "c")]));
        assert_eq!(agreement.accept(), Some(changes(3, &[(3, "b"), (3, "c")])));
        agreement.add(1, changes(3, &[(3, "b"), (3, "c")]));
        agreement.add(3, changes(3, &[(2, "a"), (3, "b"), (3, "c")]));
        assert_eq!(agreement.accept(), None, "nothing is reported twice");
    }

    #[test]
    fn a_byzantine_replica_can_neither_add_change_omit_nor_hold_back_anything() {
        for lie in [
            changes(9, &[(2, "wrong"), (3, "b")]),
            changes(9, &[(3, "b")]),
            changes(3, &[(3, "b"), (2, "a")]),
            changes(99, &[]),
            changes(0, &[(50, "future")]),
        ] {
            let mut agreement = agreement();
            agreement.add(0, lie.clone());
            agreement.add(1, changes(3, &[(2, "a"), (3, "b")]));
            assert_eq!(agreement.accept(), None, "{lie:?}");
            agreement.add(2, changes(3, &[(2, "a"), (3, "b")]));
            assert_eq!(agreement.accept(), Some(changes(3, &[(2, "a"), (3, "b")])), "{lie:?}");
        }
    }

    #[test]
    fn progress_is_accepted_only_behind_the_changes() {
        let mut agreement = agreement();
        agreement.add(0, changes(5, &[(4, "a")]));
        agreement.add(1, changes(7, &[]));
        assert_eq!(agreement.accept(), None, "one of them lies, or the second has not caught up");
        agreement.add(2, changes(6, &[]));
        assert_eq!(agreement.accept(), Some(changes(6, &[])));
    }

    #[test]
    fn the_key_before_a_change_is_left_out_only_if_an_honest_replica_lacks_it() {
        let without = changes(2, &[(2, "a")]);
        let mut with_prev = changes(2, &[(2, "a")]);
        with_prev.changes[0].prev_kv = Some(KeyValue::default());
        for (third, expected) in [
            (Ok(with_prev.clone()), &with_prev),
            (Ok(without.clone()), &without),
            (Err(ReportEnd::Compacted(3)), &without),
        ] {
            let mut agreement = agreement();
            agreement.add(0, with_prev.clone());
            assert_eq!(agreement.on_report(1, Ok(without.clone())).changes, None, "it may be Byzantine");
            assert_eq!(agreement.on_report(2, third).changes.as_ref(), Some(expected));
        }
    }

    #[test]
    fn a_replica_that_was_too_slow_starts_again_if_the_others_differ_only_in_the_key_before() {
        let mut with_prev = changes(9, &[(9, "a")]);
        with_prev.changes[0].prev_kv = Some(KeyValue::default());
        let mut agreement = agreement();
        agreement.on_report(0, Err(ReportEnd::Compacted(5)));
        agreement.on_report(1, Ok(with_prev.clone()));
        assert_eq!(agreement.on_report(2, Ok(changes(9, &[(9, "a")]))).restart, [0]);
        assert_eq!(agreement.on_report(0, Ok(with_prev.clone())).changes, Some(with_prev));
    }

    #[test]
    fn a_flood_of_false_reports_is_bounded() {
        let mut agreement = agreement();
        let value: &'static str = Box::leak("x".repeat(WatchAgreement::MAX_BYTES).into_boxed_str());
        assert!(agreement.listens_to(0));
        agreement.add(0, changes(2, &[(2, value)]));
        assert!(!agreement.listens_to(0) && agreement.listens_to(1));
        agreement.add(1, changes(3, &[(3, "b")]));
        agreement.add(2, changes(3, &[(3, "b")]));
        assert_eq!(agreement.accept(), Some(changes(3, &[(3, "b")])));
        assert!(agreement.listens_to(0), "what the others have contradicted is dropped");
    }

    #[test]
    fn a_watch_ends_only_for_a_reason_that_an_honest_replica_gives() {
        use ReportEnd::{Compacted, Refused, TooLarge};
        for (reports, expected) in [
            (&[Compacted(99), Compacted(3)][..], Some(Compacted(3))),
            (&[Compacted(2), Compacted(2)], None),
            (&[TooLarge(5), TooLarge(5), Refused], Some(TooLarge(5))),
            (&[TooLarge(5), Compacted(9), Refused], Some(Refused)),
        ] {
            let mut agreement = agreement();
            let mut ends: Vec<_> = (0..)
                .zip(reports)
                .map(|(replica, end)| agreement.on_report(replica, Err(*end)).end)
                .collect();
            assert_eq!(ends.pop(), Some(expected), "{reports:?}");
            assert!(ends.iter().all(Option::is_none), "{reports:?}");
        }
    }

    #[test]
    fn false_compactions_cause_one_restart_per_accepted_revision() {
        let mut agreement = agreement();
        for revision in 2..5 {
            assert_eq!(agreement.next_revision(), revision);
            assert_eq!(agreement.on_report(0, Err(ReportEnd::Compacted(revision))).restart, [] as [usize; 0]);
            agreement.on_report(3, Err(ReportEnd::Compacted(revision + 1)));
            agreement.add(1, changes(revision, &[]));
            assert_eq!(agreement.on_report(2, Ok(changes(revision, &[]))).restart, [0, 3]);
        }
    }

    #[test]
    fn changes_that_go_back_are_not_kept() {
        let mut reports = Reports::default();
        reports.add(changes(4, &[(2, "accepted"), (4, "a"), (3, "out of order")]), 2);
        reports.add(changes(4, &[(4, "repeated")]), 2);
        assert_eq!(reports.changes, [(4, changes(4, &[(4, "a")]).changes)]);
    }
}
