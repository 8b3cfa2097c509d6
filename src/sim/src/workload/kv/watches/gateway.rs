//! The gateway's watch of all keys under BFT: the [`WatchAgreement`] of real gateways, with replicas that lie to it.

use consensusctl_core::NodeId;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_kv::{Changes, Compacted, KeyRange, ReportEnd, WatchAgreement, WatchProgress};

use super::watchers::{Expected, WatchSpan};
use crate::workload::kv::Kv;
use crate::world::World;

/// The maximum size of a replica's report of changes, in bytes.
const REPORT_BYTES: usize = 1 << 20;

/// The maximum number of watch reports that a node sends to the gateway in one step.
///
/// This is enough to keep up with the clients' writes, even if each report holds only a few changes.
const MOST_REPORTS: usize = 20;

/// The BFT gateway's watch of all keys: its watches at the individual members, and the changes that it has accepted
/// from them.
#[derive(Debug, Default)]
pub(crate) struct GatewayWatch {
    current: Option<ReplicaWatches>,
    /// The changes that the gateway has accepted, in spans of consecutive revisions. The last span is still growing.
    spans: Vec<WatchSpan>,
    /// The revision of the last compaction that the gateway has accepted from the replicas.
    compacted: i64,
    was_ended_by_liars: bool,
    /// The first revision that the gateway has accepted before enough members had reported that revision.
    accepted_early: Option<i64>,
}

#[derive(Debug)]
struct ReplicaWatches {
    members: (Vec<NodeId>, usize),
    agreement: WatchAgreement,
    /// For each member, the revision from which it will next report changes to the gateway.
    next: Vec<i64>,
    /// For each member, the highest revision that the member has reported.
    reported: Vec<i64>,
    /// Whether at least one honest replica has ended its part of the gateway's watch.
    has_honest_end: bool,
}

impl GatewayWatch {
    fn next_revision(&self) -> i64 {
        self.spans.last().map_or(1, |span| span.next)
    }

    /// Checks that the gateway was sent exactly the changes that happened, and skipped only what was compacted.
    pub(crate) fn judge(&self, expected: &Expected) -> CheckResult {
        let wrong = |detail| Violation::new("watches-miss-nothing", format!("at the gateway, {detail}"));
        if self.compacted > expected.compactions.last().map_or(0, |last| 0.max(*last)) {
            return Err(wrong(format!(
                "the watch skips to revision {}, which was never compacted",
                self.compacted
            )));
        }
        if let Some(revision) = self.accepted_early {
            return Err(wrong(format!(
                "revision {revision} is accepted before enough voters have reported it"
            )));
        }
        if self.was_ended_by_liars {
            return Err(wrong("the watch ends, although no honest replica has ended it".to_owned()));
        }
        let all = consensusctl_kv::WatchRequest { keys: KeyRange::ALL, ..Default::default() };
        let is_compacted = |revision| expected.compactions.last().is_some_and(|last| revision <= *last);
        self.spans.iter().try_for_each(|span| expected.compare(&all, span, is_compacted)).map_err(wrong)
    }
}

impl<P: Simulated> World<P, Kv> {
    /// Sends the pending watch reports of node `n` to the simulated gateway, up to `MOST_REPORTS` of them.
    pub(crate) fn report_to_gateway(&mut self, n: usize) {
        self.refresh_gateway();
        for _ in 0..MOST_REPORTS {
            if self.send_report(n) != Some(true) {
                return;
            }
        }
    }

    /// Sends the gateway one report of a node. Returns whether the node has more to report; `None` if the gateway takes
    /// no report from it.
    fn send_report(&mut self, n: usize) -> Option<bool> {
        let members = self.clients.members_of_gateway()?;
        let node = &self.nodes[n];
        let watch = &mut self.workload.gateway_watch;
        let from = watch.next_revision();
        let max_bytes = self.workload.settings.buffer_bytes;
        watch.current.take_if(|current| current.members != members);
        let ReplicaWatches { agreement, next, reported, has_honest_end, .. } =
            watch.current.get_or_insert_with(|| ReplicaWatches {
                agreement: WatchAgreement::new(members.0.len(), members.1, from, max_bytes),
                next: vec![from; members.0.len()],
                reported: vec![0; members.0.len()],
                members: members.clone(),
                has_honest_end: false,
            });
        let position = members.0.iter().position(|id| *id == node.id).filter(|it| agreement.listens_to(*it));
        let position = position?;
        let replica = node.replica.as_ref()?;
        let read = replica.executor.state().changes(&KeyRange::ALL, next[position], REPORT_BYTES);
        let mut report = read.map_err(|Compacted { revision }| ReportEnd::Compacted(revision));
        if node.is_lying() {
            // The same lie for the same revision, so adversaries collude.
            report = report
                .and_then(|truth| lie(truth, &mut Rng::new(self.plan.options.seed, next[position] as u64)));
        }
        if let Ok(changes) = &report {
            next[position] = next[position].max(changes.through + 1);
            reported[position] = reported[position].max(changes.through);
        }
        *has_honest_end |= report.is_err() && !node.is_lying();
        let has_more = next[position] <= replica.executor.state().revision();
        let WatchProgress { changes, restart, end } = agreement.on_report(position, report);
        watch.was_ended_by_liars |= end.is_some() && !*has_honest_end;
        for position in restart {
            next[position] = agreement.next_revision();
        }
        if watch.spans.is_empty() {
            watch.spans.push(WatchSpan::at(from));
        }
        if let (Some(Changes { through, changes }), Some(span)) = (changes, watch.spans.last_mut()) {
            span.changes.extend(changes.into_iter().map(Into::into));
            span.next = through + 1;
            let witnesses = reported.iter().filter(|revision| **revision >= through).count();
            if witnesses < members.1 {
                watch.accepted_early.get_or_insert(through);
            }
        }
        if let Some(ReportEnd::Compacted(revision)) = end {
            watch.compacted = revision;
            watch.spans.push(WatchSpan::at(revision));
        }
        watch.current.take_if(|_| end.is_some());
        Some(has_more)
    }

    /// Returns a violation if the gateway's watch has not caught up with the store, or still waits for a proof of the
    /// membership.
    ///
    /// `nodes` are the available nodes. The watch may lag if more than f members are missing from them.
    pub(crate) fn uninformed_gateway(&self, nodes: &[usize]) -> Option<Violation> {
        if self.clients.gateway_lacks_proof() {
            return Some(Violation::new(
                "convergence",
                "the gateway's watch waits for a proof of the members",
            ));
        }
        let (members, votes) = self.clients.members_of_gateway()?;
        let missing = members.iter().filter(|id| nodes.iter().all(|n| self.nodes[*n].id != **id)).count();
        let next = self.workload.gateway_watch.next_revision();
        let revision = self.store(*nodes.first()?).revision();
        let detail = format!("the gateway's watch waits for revision {next}, but the store is at {revision}");
        (missing < votes && next <= revision).then(|| Violation::new("convergence", detail))
    }
}

/// Randomly falsifies a replica's report of changes, as a Byzantine replica would. The report may also stay unchanged.
fn lie(mut report: Changes, rng: &mut Rng) -> Result<Changes, ReportEnd> {
    // Revisions with several changes are rare, so their first or last one is often left out.
    let several = report.changes.chunk_by(|a, b| a.revision() == b.revision()).find(|all| all.len() > 1);
    if let Some([first, .., last]) = several.filter(|_| rng.chance(500)) {
        let omitted = (*rng.pick(&[first, last, last])).clone();
        report.changes.retain(|change| *change != omitted);
        return Ok(report);
    }
    let at = rng.below(report.changes.len() as u64) as usize;
    match (rng.below(40), report.changes.get_mut(at)) {
        (0, _) => return Err(ReportEnd::Compacted(report.through + rng.below(3) as i64)),
        (1..4, _) => report.changes.clear(),
        (4, _) => report.through += 20,
        (5..9, Some(_)) => drop(report.changes.remove(at)),
        (9..13, Some(change)) => change.kv.value = "made up".into(),
        (13..17, Some(change)) => change.is_deletion ^= true,
        (17..21, Some(change)) => change.prev_kv = None,
        (21..25, Some(change)) => change.prev_kv = Some(change.kv.clone()),
        (25, Some(change)) => change.kv.lease ^= 1,
        (26, Some(change)) => change.kv.version += 1,
        (27, Some(change)) => change.kv.create_revision += 1,
        (28, Some(change)) => change.kv.key = "made up".into(),
        (29, _) if rng.chance(100) => {
            return Err(*rng.pick(&[ReportEnd::Refused, ReportEnd::TooLarge(report.through)]));
        }
        _ => {}
    }
    Ok(report)
}
