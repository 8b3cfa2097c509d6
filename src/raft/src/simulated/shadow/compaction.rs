//! When a server takes snapshots, and how much of its log the server keeps (Diss. §5.1.2).
//!
//! The proportions are those that `docs/internals/architecture.md` promises under "The length of the log".

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Index, Input, probe};

use super::replication::Follower;
use super::sending::RETRIES;
use super::{Shadow, Step};

/// The entries that a server keeps before its snapshot have at least the snapshot's size, divided by this number.
const TAIL_DIVISOR: usize = 8;
/// How much log a leader keeps for a follower that catches up after a snapshot, in multiples of the snapshot's size.
const CATCH_UP_FACTOR: usize = 4;

impl Shadow {
    pub(super) fn check_compaction(&mut self, step: &Step<'_>) -> CheckResult {
        self.check_checkpoint(step)?;
        let base = step.replica.first_index().prev();
        if base > self.base {
            step.replica.assert_log_invariants();
            self.check_kept(step, base)?;
        }
        if matches!(step.input, Input::Saved(_)) {
            self.check_dropped(step, base)?;
        }
        if let Some(from) = step.out.retain_from {
            let first = self.log.lsn_at(base.next());
            require!(
                first.is_none_or(|first| from <= first),
                "released-records-are-not-needed",
                "releases the records below {from}, but entry {} is in {first:?}",
                base.next()
            );
            self.released = self.released.max(from);
        }
        self.base = base;
        self.memory = step.replica.server.log.bytes();
        Ok(())
    }

    /// Checks that the server takes a snapshot when its log has grown enough, and no sooner.
    fn check_checkpoint(&mut self, step: &Step<'_>) -> CheckResult {
        if step.out.checkpoint.is_none()
            && step.out.committed.is_empty()
            && !matches!(step.input, Input::Saved(_))
        {
            return Ok(());
        }
        let two_thirds_of_snapshot = self.snapshot_bytes.unwrap_or(0) / 3 * 2;
        let due = step.options.snapshot_log_bytes.max(two_thirds_of_snapshot);
        let grown = self.log.bytes(self.snapshot, self.commit);
        if step.out.checkpoint.is_some() {
            require!(
                grown + step.size_error() >= due,
                "snapshots-are-punctual",
                "takes a snapshot after {grown} bytes of entries instead of {due}"
            );
            self.taking = step.out.checkpoint;
        }
        let can_begin = self.taking.is_none() && self.snapshot_bytes.is_some();
        require!(
            !can_begin || grown < due + step.size_error(),
            "snapshots-are-punctual",
            "takes no snapshot after {grown} bytes of entries, but one is due after {due}"
        );
        Ok(())
    }

    /// How many bytes of the entries before its snapshot every server keeps.
    fn promised_tail(&self, step: &Step<'_>) -> usize {
        step.options.keep_log_bytes.max(self.snapshot_bytes.unwrap_or(0) / TAIL_DIVISOR)
    }

    /// The index after which `follower` needs the log, and the most bytes that the leader must keep for the follower.
    /// `None` if the needed entries are already gone.
    fn promise_to(&self, step: &Step<'_>, follower: &Follower) -> Option<(Index, usize)> {
        let needed = match &follower.sending {
            Some(sending) => sending.index,
            None if step.next_index(follower.id)? > self.base => follower.matched.max(self.base),
            None => follower.matched,
        };
        let size = self.snapshot_bytes.unwrap_or(0);
        let is_catching_up = follower.has_needed_snapshot
            && !follower.is_full
            && step.now < follower.heard + RETRIES * step.patience();
        let limit =
            if is_catching_up { step.options.catch_up_log_bytes.max(CATCH_UP_FACTOR * size) } else { size };
        (needed >= self.base).then_some((needed, limit))
    }

    fn followers(&self) -> impl Iterator<Item = &Follower> {
        self.tenure.iter().flat_map(|tenure| tenure.followers.values())
    }

    /// Checks that a compaction up to `base` leaves the promised entries.
    fn check_kept(&self, step: &Step<'_>, base: Index) -> CheckResult {
        let tail = self.log.bytes(base, self.snapshot);
        let promised = self.promised_tail(step);
        require!(
            tail + step.range_error() >= promised,
            "logs-are-kept-for-followers",
            "keeps {tail} bytes of entries before its snapshot instead of {promised}"
        );
        for follower in self.followers() {
            let Some((needed, limit)) = self.promise_to(step, follower) else { continue };
            let missed = self.log.bytes(needed, self.log.last_index());
            probe!("a leader drops entries that a follower needs", if base > needed);
            if base <= needed || missed > limit {
                continue;
            }
            let overestimate = self.log.overestimate_after(needed, step.options.max_append_entries);
            let tolerance = overestimate.unwrap_or(usize::MAX).min(step.size_error());
            require!(
                missed + tolerance > limit,
                "logs-are-kept-for-followers",
                "drops the entries up to {base}, although node {} lacks only {missed} bytes (limit: {limit})",
                follower.id
            );
        }
        require!(
            step.out.retain_from.is_some(),
            "records-are-released",
            "drops the entries up to {base}, but keeps their records"
        );
        Ok(())
    }

    /// Checks that a server with a new snapshot keeps no entries that were promised to nobody.
    fn check_dropped(&self, step: &Step<'_>, base: Index) -> CheckResult {
        let is_needed =
            self.followers().filter_map(|follower| self.promise_to(step, follower)).any(|(needed, limit)| {
                needed <= base && self.log.bytes(needed, self.log.last_index()) <= limit + step.size_error()
            });
        // A leader also serves the members whose removal is not committed yet.
        if is_needed || self.log.configuration().index > self.commit || self.snapshot_bytes.is_none() {
            return Ok(());
        }
        let tail = self.log.bytes(base.next(), self.snapshot);
        require!(
            tail <= self.promised_tail(step) + step.range_error(),
            "records-are-released",
            "keeps {tail} bytes of entries before its snapshot, although no follower needs that many"
        );
        Ok(())
    }
}
