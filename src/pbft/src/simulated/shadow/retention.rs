//! Checks what a replica saves and releases: the records in its log, and the states in its memory.

use std::time::Duration;

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Lsn, Release, probe};

use super::facts::{Facts, PeerReport};
use crate::message::Sequence;
use crate::state::context::Out;

/// How long after a peer's STATUS a replica must keep what the peer needs for a state transfer.
const TRANSFER_PATIENCE: Duration = Duration::from_secs(3);
/// How many bytes the log may grow before a replica may give up on a peer's state transfer.
const TRANSFER_BYTES: usize = 64 << 20;

/// Checks the requests to save and to release in `out`, and applies these requests to `facts`.
pub(super) fn check(facts: &mut Facts, out: &Out) -> CheckResult {
    if let Some(at) = out.save.map(Sequence::from) {
        let own = facts.states.get(&at);
        let is_agreed = own.is_some() && own == facts.log.written.stable_digests.get(&at);
        ensure!(
            facts,
            is_agreed || facts.log.may_have_copied(at),
            "saved-states-are-stable",
            "saves its state at {at}, which no stable checkpoint confirms"
        );
    }
    probe!(
        Trigger, "a snapshot is ahead of a CHECKPOINT that is not stable on disk",
        if facts.log.is_unstable_below(facts.saved)
    );
    if let Some(first) = out.retain_from {
        release_records(facts, first)?;
    }
    out.release.as_ref().map_or(Ok(()), |release| release_states(facts, release))
}

fn release_records(facts: &mut Facts, first: Lsn) -> CheckResult {
    for (subject, lsn) in &facts.log.written.lasting {
        ensure!(
            facts,
            *lsn >= first,
            "releases-lose-nothing",
            "releases record {lsn}, which is its newest record of {subject:?}"
        );
    }
    let needed = facts.reports.values().filter_map(|report| needed_after(facts, report));
    let last = needed.fold(facts.saved, Sequence::min);
    probe!("a log is kept for a replica that lags", if last < facts.saved);
    probe!("a log is truncated during a view change", if facts.current.is_changing);
    probe!(Trigger, "a replica releases slots of its log", if last > facts.log.released);
    facts.log.release(last);
    for (at, lsn) in facts.log.starts.range(facts.log.released.next()..).rev() {
        ensure!(
            facts,
            *lsn >= first || *at <= facts.saved,
            "releases-lose-nothing",
            "releases record {lsn} of slot {at}, but its snapshot ends at {}",
            facts.saved
        );
        ensure!(
            facts,
            *lsn >= first,
            "log-is-kept-for-peers",
            "releases record {lsn} of slot {at}, but must keep the slots after {last} (snapshot: {} bytes)",
            facts.snapshot_bytes
        );
    }
    Ok(())
}

/// The slot after which the log must stay for a peer; `None` if the records after that slot are gone or too large.
///
/// The records are too large if a state is cheaper to send. During a state transfer, the limit is [`TRANSFER_BYTES`].
fn needed_after(facts: &Facts, report: &PeerReport) -> Option<Sequence> {
    let reached = report.status.committed.max(report.status.fetching);
    let limit = if is_transferring(facts, report) { TRANSFER_BYTES } else { facts.snapshot_bytes };
    (facts.log.bytes_since(reached)? <= limit).then_some(reached)
}

fn is_transferring(facts: &Facts, report: &PeerReport) -> bool {
    report.is_transferring && facts.now.since(report.arrived) < TRANSFER_PATIENCE
}

fn release_states(facts: &mut Facts, release: &Release) -> CheckResult {
    let stays = |at: Sequence| at.0 >= release.below.0 || release.except.contains(&at.into());
    // A replica decides which states its peers need when a checkpoint becomes stable.
    let is_new = facts.current.stable > facts.earlier.stable;
    for &at in facts.states.keys() {
        let fetches = |report: &PeerReport| report.status.fetching == at && is_transferring(facts, report);
        let is_fetched = is_new
            && facts.reports.values().any(fetches)
            && facts.log.bytes_since(at).is_some_and(|bytes| bytes <= TRANSFER_BYTES);
        let is_recent = at >= facts.current.stable || at == facts.previous_stable;
        probe!("an old state is kept for a replica that fetches it", if is_fetched && !is_recent);
        ensure!(
            facts,
            stays(at) || !(is_recent || is_fetched),
            "needed-states-stay",
            "releases the state at {at}, which peers may fetch; the last stable checkpoints are {} and {}",
            facts.previous_stable,
            facts.current.stable
        );
    }
    facts.states.retain(|at, _| stays(*at));
    Ok(())
}
