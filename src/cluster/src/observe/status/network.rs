//! [`Network`]: the links between the nodes that have answered, as both of their ends measure them.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::NodeId;
use consensusctl_telemetry::{DialError, LinkReport, NodeStatus, ProblemKind};

use super::ClusterStatus;
use super::finding::{FaultyLink, Finding, FindingKind, LinkSymptom};

/// A sender and a receiver.
type Link = (NodeId, NodeId);

pub(super) struct Network<'a> {
    ids: BTreeSet<NodeId>,
    links: BTreeMap<Link, &'a LinkReport>,
    problems: BTreeSet<(NodeId, ProblemKind)>,
    reports: BTreeMap<NodeId, &'a NodeStatus>,
}

impl<'a> Network<'a> {
    /// The links in a status. Leaves out nodes that have only just started, and so may not have connected yet.
    pub(super) fn of(status: &'a ClusterStatus) -> Self {
        let reports = || status.reports().filter(|it| it.measurements.is_settled());
        let ids: BTreeSet<NodeId> = reports().map(|report| report.id).collect();
        let links =
            reports().flat_map(|to| to.measurements.links.iter().map(|link| ((link.peer, to.id), link)));
        let problems =
            reports().flat_map(|it| it.problems().into_iter().map(|problem| (it.id, problem.kind))).collect();
        Self {
            links: links.filter(|((from, to), _)| from != to && ids.contains(from)).collect(),
            ids,
            problems,
            reports: reports().map(|report| (report.id, report)).collect(),
        }
    }

    /// Whether packets are lost in this direction. TCP then stalls in the other direction, too.
    fn is_cut(&self, (from, to): Link) -> bool {
        let silent = |link| self.links.get(&link).filter(|it| !it.is_heard());
        silent((from, to))
            .is_some_and(|it| !it.packets_arrive || silent((to, from)).is_none_or(|back| back.packets_arrive))
    }

    /// Whether only the network can explain silence on this link: each end calls the other, and gets no answer.
    fn is_unanswered(&self, (from, to): Link) -> bool {
        [(from, to), (to, from)]
            .iter()
            .all(|link| self.links.get(link).is_some_and(|it| !it.is_turned_away()))
    }

    /// Whether the cluster's own transfers fill the link in this direction, according to either end.
    fn is_saturated(&self, (from, to): Link) -> bool {
        let heard = |link: Link| self.links.get(&link).copied().filter(|report| report.is_heard());
        heard((to, from)).is_some_and(LinkReport::is_saturated)
            || heard((from, to)).is_some_and(LinkReport::overflows)
    }

    /// Splits the nodes into groups that are completely cut off from each other, sorted from smallest to largest.
    /// Among groups of one size, those with a refused node come first.
    fn groups(&self) -> Vec<BTreeSet<NodeId>> {
        let mut groups: Vec<BTreeSet<NodeId>> = Vec::new();
        for &id in &self.ids {
            let reaches = |other: &NodeId| !self.is_cut((id, *other)) || !self.is_cut((*other, id));
            let merged =
                groups.extract_if(.., |group| group.iter().any(reaches)).flatten().chain([id]).collect();
            groups.push(merged);
        }
        groups.sort_by_key(|group| (group.len(), group.iter().all(|id| self.refusal_of(*id).is_none())));
        groups
    }

    /// Removes nodes from `ids` until no link between the remaining nodes is cut. The node that is cut off from the
    /// most others is removed first.
    pub(super) fn retain_connected(&self, ids: &mut BTreeSet<NodeId>) {
        loop {
            let cuts = |id: NodeId| {
                ids.iter().filter(|other| self.is_cut((id, **other)) || self.is_cut((**other, id))).count()
            };
            let Some((1.., worst)) = ids.iter().map(|id| (cuts(*id), *id)).max() else { return };
            ids.remove(&worst);
        }
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        let groups = self.groups();
        let mut findings = Vec::new();
        if let Some((largest, smaller_groups)) = groups.split_last() {
            let mut cut_off = Vec::new();
            for &id in smaller_groups.iter().flatten() {
                if let Some(refusal) = self.refusal_of(id) {
                    findings.push(refusal);
                } else if largest.iter().any(|other| self.is_unanswered((id, *other))) {
                    cut_off.push(id);
                }
            }
            match cut_off[..] {
                [] => {}
                [node] => findings.push(Finding::Isolated { node, refusal: None }),
                _ => findings.push(Finding::Partition { groups: groups.clone() }),
            }
        }
        let mut faulty: BTreeMap<FindingKind, Vec<FaultyLink>> = BTreeMap::new();
        for (&(from, to), link) in &self.links {
            let has = |at, problem| self.problems.contains(&(at, problem));
            let is_within_group = groups.iter().any(|it| it.contains(&from) && it.contains(&to));
            if self.is_saturated((from, to)) {
                let saturated = FaultyLink { from, to, symptom: LinkSymptom::Saturated };
                faulty.entry(FindingKind::SaturatedLink).or_default().push(saturated);
            }
            if let Some(count) = self.flaps_of((from, to)).filter(|_| from < to) {
                let flapping = FaultyLink { from, to, symptom: LinkSymptom::Flapping(count) };
                faulty.entry(FindingKind::FlappingLink).or_default().push(flapping);
            }
            let symptom = match (self.is_cut((from, to)), self.is_cut((to, from))) {
                (true, _) if !self.is_unanswered((from, to)) => continue,
                (true, true) if from < to && is_within_group => LinkSymptom::Cut,
                (true, false) => LinkSymptom::OneWayCut,
                (false, false)
                    if !self.is_overloaded((from, to)) && has(to, ProblemKind::LossyLink(from)) =>
                {
                    LinkSymptom::Lossy(link.loss_per_mille)
                }
                (false, false)
                    if from < to && !self.is_overloaded((from, to)) && !self.is_overloaded((to, from)) =>
                {
                    let Some(symptom) = self.slowness_of((from, to)) else { continue };
                    symptom
                }
                _ => continue,
            };
            faulty.entry(symptom.kind()).or_default().push(FaultyLink { from, to, symptom });
        }
        for mut links in faulty.into_values() {
            let first = links.remove(0);
            findings.push(Finding::FaultyLinks { first, others: links });
        }
        findings.extend(self.ids.iter().filter_map(|id| self.clock_of(*id)));
        findings
    }

    /// How often both ends have lost each other, if that is a pattern which no freezes of an end explain.
    fn flaps_of(&self, (from, to): Link) -> Option<u64> {
        let sender = &self.reports.get(&from)?.recent;
        let receiver = &self.reports.get(&to)?.recent;
        let flaps = sender.flaps_of(to)?.min(receiver.flaps_of(from)?);
        (flaps > sender.freezes.count.saturating_add(receiver.freezes.count)).then_some(flaps)
    }

    /// Whether load explains the losses and delays on a link: the link is saturated, or so is its sender's uplink.
    fn is_overloaded(&self, (from, to): Link) -> bool {
        self.is_saturated((from, to)) || self.has_full_uplink(from)
    }

    /// Whether `node` reports a saturated link, or most of its receivers report an overflow.
    ///
    /// Fewer receivers are not enough, because liars could then hide the faults of all links between the other nodes.
    fn has_full_uplink(&self, node: NodeId) -> bool {
        let heard = self.links.iter().filter(|(_, report)| report.is_heard());
        let mut own_reports = heard.clone().filter(|((_, observer), _)| *observer == node);
        let overflows = heard.filter(|((sender, _), report)| *sender == node && report.overflows());
        own_reports.any(|(_, report)| report.is_saturated()) || 2 * overflows.count() >= self.ids.len()
    }

    /// The symptom of a link whose delay both ends measure, and which at least one end finds slow.
    fn slowness_of(&self, (from, to): Link) -> Option<LinkSymptom> {
        let mut symptom = None;
        for (peer, observer) in [(from, to), (to, from)] {
            let report = self.reports.get(&observer)?;
            let link = self.links.get(&(peer, observer))?;
            let round_trip = link.round_trip.filter(|latency| report.measurements.is_noticeable(*latency))?;
            let observed = report.slowness_of(link).map(|reason| LinkSymptom::Slow(round_trip, reason));
            symptom = symptom.or(observed);
        }
        symptom
    }

    /// The finding that most nodes are refused when they connect to `node`, if they are: `Finding::Untrusted` for a
    /// certificate problem, and `Finding::Isolated` otherwise.
    fn refusal_of(&self, node: NodeId) -> Option<Finding> {
        let links = self.links.values().filter(|link| link.peer == node);
        let errors = links.clone().filter_map(|link| link.dial_error.as_ref());
        let refusals: Vec<_> = errors.filter(|error| error.is_refusal()).collect();
        if 2 * refusals.len() <= links.count() {
            return None;
        }
        let untrusted = refusals.iter().find_map(|error| match error {
            DialError::Tls(problem) if problem.is_about_certificate() => Some(problem.clone()),
            _ => None,
        });
        Some(match untrusted {
            Some(problem) => Finding::Untrusted { node, problem },
            None => Finding::Isolated { node, refusal: refusals.last().copied().cloned() },
        })
    }

    /// The finding that a node's clock is wrong, if the clock differs from the clocks of most peers.
    fn clock_of(&self, id: NodeId) -> Option<Finding> {
        let views = self.links.iter().filter(|((from, _), link)| *from == id && link.round_trip.is_some());
        let (peers, offsets): (Vec<NodeId>, Vec<i64>) = views
            .clone()
            .filter(|(_, it)| it.is_skewed())
            .map(|((_, to), it)| (*to, it.clock_offset_ms))
            .unzip();
        let offset_ms = offsets.into_iter().min_by_key(|offset| offset.unsigned_abs())?;
        (2 * peers.len() > views.count()).then_some(Finding::ClockSkew { node: id, offset_ms, peers })
    }
}
