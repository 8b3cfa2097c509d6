//! How much of its log a server keeps (Diss. §5.1.2).

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Index, Input};

use super::{Shadow, Step};
use crate::server::snapshot::MAX_PIECE_RETRIES;

impl Shadow {
    pub(super) fn check_compaction(&mut self, step: &Step<'_>) -> CheckResult {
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
        Ok(())
    }

    /// Checks that a compaction up to `base` leaves the entries of each follower that lacks less than a snapshot.
    fn check_kept(&self, step: &Step<'_>, base: Index) -> CheckResult {
        let Some(size) = self.snapshot_size else { return Ok(()) };
        for (id, _, matched, _) in step.replica.progress() {
            let missed = self.log.bytes(matched, self.log.last_index());
            require!(
                !(self.base..base).contains(&matched) || missed + step.size_error() > size.most_missed(),
                "logs-are-kept-for-followers",
                "drops the entries up to {base}, although node {id} lacks only {missed} bytes"
            );
        }
        Ok(())
    }

    /// Checks that a server with a new snapshot keeps no more entries than any follower is entitled to.
    fn check_dropped(&self, step: &Step<'_>, base: Index) -> CheckResult {
        let Some(size) = self.snapshot_size else { return Ok(()) };
        let options = step.options;
        let patience = options.retry_interval() * MAX_PIECE_RETRIES;
        let mut peers = step.leader().into_iter().flat_map(|leader| leader.peers.values());
        let is_catching_up =
            peers.any(|peer| peer.has_needed_snapshot && step.now < peer.last_heard + patience);
        let for_followers = if is_catching_up {
            options.catch_up_log_bytes.max(size.most_missed_after_snapshot())
        } else {
            size.most_missed()
        };
        let limit = options.keep_log_bytes.max(for_followers);
        let tail = self.log.bytes(base.next(), self.snapshot);
        // The server may misjudge both ends of the tail.
        require!(
            tail <= limit + 2 * step.size_error(),
            "records-are-released",
            "keeps {tail} bytes of entries before its snapshot, although no follower may have more than {limit}"
        );
        Ok(())
    }
}
