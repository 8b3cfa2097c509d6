//! [`Network`]: the links between the nodes that have answered, as both of their ends measure them.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::NodeId;
use consensusctl_core::text::joined;
use consensusctl_telemetry::{DialError, LinkReport, ProblemKind};

use super::ClusterStatus;
use super::findings::{Finding, FindingKind};
use crate::node_list;

/// A sender and a receiver.
type Link = (NodeId, NodeId);

pub(super) struct Network<'a> {
    ids: BTreeSet<NodeId>,
    links: BTreeMap<Link, &'a LinkReport>,
    problems: BTreeSet<(NodeId, ProblemKind)>,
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
        }
    }

    /// Whether packets are lost in this direction. TCP then stalls in the other direction, too.
    fn is_cut(&self, (from, to): Link) -> bool {
        let silent = |link| self.links.get(&link).filter(|it| !it.is_heard());
        silent((from, to))
            .is_some_and(|it| !it.packets_arrive || silent((to, from)).is_none_or(|back| back.packets_arrive))
    }

    /// The groups of nodes between which nothing arrives, the largest last.
    fn groups(&self) -> Vec<BTreeSet<NodeId>> {
        let mut groups: Vec<BTreeSet<NodeId>> = Vec::new();
        for &id in &self.ids {
            let reaches = |other: &NodeId| !self.is_cut((id, *other)) || !self.is_cut((*other, id));
            let merged =
                groups.extract_if(.., |group| group.iter().any(reaches)).flatten().chain([id]).collect();
            groups.push(merged);
        }
        groups.sort_by_key(BTreeSet::len);
        groups
    }

    /// Removes nodes from `ids`, those with the most cuts first, until all hear each other.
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
        if let Some((_, rest @ [_, ..])) = groups.split_last() {
            let cut_off: Vec<NodeId> = rest.iter().flatten().copied().collect();
            findings.push(if let [id] = cut_off[..] {
                self.isolation_of(id)
            } else {
                let groups: Vec<String> = groups.iter().map(joined).collect();
                Finding::new(
                    FindingKind::Partition,
                    cut_off,
                    format!("the network is split: {}", groups.join(" | ")),
                )
            });
        }
        let mut faulty: BTreeMap<FindingKind, Vec<(Link, String)>> = BTreeMap::new();
        for (&(from, to), link) in &self.links {
            let has = |at, problem| self.problems.contains(&(at, problem));
            let (kind, what) = match (self.is_cut((from, to)), self.is_cut((to, from))) {
                (true, true)
                    if from < to && groups.iter().any(|it| it.contains(&from) && it.contains(&to)) =>
                {
                    (FindingKind::LinkCut, format!("nodes {from} and {to} do not hear each other"))
                }
                (true, false) => (
                    FindingKind::OneWayCut,
                    format!("the link from node {from} to node {to} is cut in that direction only"),
                ),
                (false, false) if has(to, ProblemKind::LossyLink(from)) => (
                    FindingKind::LossyLink,
                    format!("the link from node {from} to node {to} loses {} %", link.loss_per_mille / 10),
                ),
                (false, false)
                    if from < to
                        && has(to, ProblemKind::SlowLink(from))
                        && has(from, ProblemKind::SlowLink(to)) =>
                {
                    let time = link.round_trip.unwrap_or_default();
                    (
                        FindingKind::SlowLink,
                        format!("the link between nodes {from} and {to} is slow: a round trip takes {time}"),
                    )
                }
                _ => continue,
            };
            faulty.entry(kind).or_default().push(((from, to), what));
        }
        findings.extend(faulty.into_iter().map(|(kind, links)| self.locate(kind, &links)));
        findings.extend(self.ids.iter().filter_map(|id| self.clock_of(*id)));
        findings
    }

    fn isolation_of(&self, id: NodeId) -> Finding {
        let mut errors = self
            .links
            .iter()
            .filter(|((from, _), _)| *from == id)
            .filter_map(|(_, link)| link.dial_error.as_ref());
        match errors.find(|error| matches!(error, DialError::Tls(problem) if problem.is_about_certificate()))
        {
            Some(why) => {
                Finding::new(FindingKind::NodeUntrusted, [id], format!("node {id} is not trusted: {why}"))
            }
            None => Finding::new(
                FindingKind::NodeIsolated,
                [id],
                format!("node {id} is cut off from all other nodes"),
            ),
        }
    }

    /// One finding for all links with the same kind of fault. The finding's place is what the links have in common, if
    /// anything.
    fn locate(&self, kind: FindingKind, links: &[(Link, String)]) -> Finding {
        const SHOWN: usize = 4;
        let count = |id: NodeId| links.iter().filter(|((from, to), _)| [*from, *to].contains(&id)).count();
        let mut place = Vec::from(<[NodeId; 2]>::from(links[0].0));
        place.retain(|id| count(*id) == links.len());
        if place.is_empty() {
            place.extend(self.ids.iter().filter(|id| count(**id) > 0));
        }
        let more = (links.len() > SHOWN).then(|| format!("and {} more", links.len() - SHOWN));
        let all: Vec<_> = links.iter().take(SHOWN).map(|(_, what)| what.clone()).chain(more).collect();
        Finding::new(kind, place, all.join("; "))
    }

    /// The finding that a node's clock is wrong, if the clock differs from the clocks of most peers.
    fn clock_of(&self, id: NodeId) -> Option<Finding> {
        let views = self.links.iter().filter(|((from, _), link)| *from == id && link.round_trip.is_some());
        let (by, offsets): (Vec<NodeId>, Vec<i64>) = views
            .clone()
            .filter(|(_, it)| it.is_skewed())
            .map(|((_, to), it)| (*to, it.clock_offset_ms))
            .unzip();
        let seconds = offsets.into_iter().min_by_key(|offset| offset.unsigned_abs())? as f64 / 1e3;
        let what = format!("the clock of node {id} differs by {seconds:+.1} s from {}", node_list(&by));
        (2 * by.len() > views.count()).then(|| Finding::new(FindingKind::ClockSkew, [id], what))
    }
}
