//! [`WatchAgreement`]: the changes that enough replicas report.
//!
//! Each replica reports changes in order of revision, without gaps. A revision is accepted once enough replicas report
//! the same changes for it as the next ones. At least one of them is honest, so it has reported everything before it.
//! Slow, silent or Byzantine replicas delay nothing as long as enough others report.

use std::collections::VecDeque;

use consensusctl_kv::{Change, Changes, KeyValue};

/// While a replica's reports that are not accepted yet take more bytes than this, no more are read from it. Either the
/// others lag behind, or it is Byzantine.
const MAX_BYTES: usize = 4 << 20;

/// Compares the reports of several replicas.
#[derive(Debug)]
pub(super) struct WatchAgreement {
    /// How many replicas must report the same changes.
    votes: usize,
    /// Everything up to this revision has been accepted.
    accepted: i64,
    replicas: Vec<Reports>,
}

/// What a replica has reported after the last accepted revision.
#[derive(Clone, Debug, Default)]
struct Reports {
    /// The changes of each revision.
    changes: VecDeque<(i64, Vec<Change>)>,
    bytes: usize,
    /// It has reported everything up to this revision.
    through: i64,
}

impl Reports {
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
    /// Accepts what `votes` of `replicas` replicas report after revision `accepted`.
    pub(super) fn new(replicas: usize, votes: usize, accepted: i64) -> Self {
        Self { votes, accepted, replicas: vec![Reports::default(); replicas] }
    }

    /// Whether more reports of a replica can be taken.
    pub(super) fn has_room_for(&self, replica: usize) -> bool {
        self.replicas[replica].bytes < MAX_BYTES
    }

    /// Adds what a replica reports next.
    pub(super) fn add(&mut self, replica: usize, changes: Changes) {
        self.replicas[replica].add(changes, self.accepted);
    }

    /// Everything up to this revision has been accepted.
    pub(super) fn accepted(&self) -> i64 {
        self.accepted
    }

    /// What has been accepted since the last call, if anything.
    pub(super) fn accept(&mut self) -> Option<Changes> {
        let (before, mut accepted) = (self.accepted, Vec::new());
        while let Some((revision, changes)) = self.agreed_changes() {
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

    /// The changes that enough replicas report next.
    fn agreed_changes(&self) -> Option<(i64, Vec<Change>)> {
        let next: Vec<_> = self.replicas.iter().filter_map(|replica| replica.changes.front()).collect();
        let like = |one| next.iter().copied().filter(|other| write_the_same(one, other)).collect::<Vec<_>>();
        let equal = next.iter().map(|one| like(one)).find(|equal| equal.len() >= self.votes)?;
        let (revision, mut changes) = equal[0].clone();
        for (number, change) in changes.iter_mut().enumerate() {
            // A replica that has compacted this revision no longer has the key before it.
            let before: Vec<_> = equal.iter().map(|(_, changes)| &changes[number].prev_kv).collect();
            let count = |kv: &&Option<KeyValue>| before.iter().filter(|other| *other == kv).count();
            change.prev_kv = before.iter().find(|kv| count(kv) >= self.votes).and_then(|kv| (*kv).clone());
        }
        Some((revision, changes))
    }

    /// The revision up to which enough replicas report no further changes.
    fn agreed_progress(&self) -> i64 {
        let without_changes = self.replicas.iter().filter(|replica| replica.changes.is_empty());
        agreed_revision(without_changes.map(|replica| replica.through), self.votes).unwrap_or(0)
    }
}

/// The highest revision such that at least `votes` replicas name it or a higher one, so that one of them is honest.
pub(super) fn agreed_revision(revisions: impl Iterator<Item = i64>, votes: usize) -> Option<i64> {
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

    /// Accepts what two of four replicas report after revision 1.
    fn agreement() -> WatchAgreement {
        WatchAgreement::new(4, 2, 1)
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
    fn the_key_before_a_change_is_reported_only_if_enough_replicas_have_it() {
        let mut with_prev = changes(2, &[(2, "a")]);
        with_prev.changes[0].prev_kv = Some(KeyValue::default());
        for (second, expected) in
            [(changes(2, &[(2, "a")]), None), (with_prev.clone(), Some(KeyValue::default()))]
        {
            let mut agreement = agreement();
            agreement.add(0, with_prev.clone());
            agreement.add(1, second);
            assert_eq!(agreement.accept().unwrap().changes[0].prev_kv, expected);
        }
    }

    #[test]
    fn a_flood_of_false_reports_is_bounded() {
        let mut agreement = agreement();
        let value: &'static str = Box::leak("x".repeat(MAX_BYTES).into_boxed_str());
        assert!(agreement.has_room_for(0));
        agreement.add(0, changes(2, &[(2, value)]));
        assert!(!agreement.has_room_for(0) && agreement.has_room_for(1));
        agreement.add(1, changes(3, &[(3, "b")]));
        agreement.add(2, changes(3, &[(3, "b")]));
        assert_eq!(agreement.accept(), Some(changes(3, &[(3, "b")])));
        assert!(agreement.has_room_for(0), "what the others have contradicted is dropped");
    }
}
