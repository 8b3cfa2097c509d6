//! [`ActiveFaults`]: the faults that have begun and not ended, and the times of all faults so far.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use consensusctl_core::NodeId;

use crate::{DiskFault, Fault, Partition, Process, View};

/// A fault with its duration, for reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultSpan {
    /// The kind of fault in a word, such as `partition`.
    pub kind: &'static str,
    /// What the fault was, such as `node 2 is down`.
    pub what: String,
    /// When the fault began.
    pub from: Duration,
    /// When the fault ended.
    pub until: Duration,
}

/// The part of a cluster that an injected fault affects.
///
/// A new fault replaces an active fault with the same `Affected` value. Faults are healed in the order in which the
/// variants are declared.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Affected {
    Partition,
    Links(String),
    Disk(NodeId),
    Paused(NodeId),
    Down(NodeId),
    Attack(NodeId),
}

impl Affected {
    const fn kind(&self) -> &'static str {
        match self {
            Self::Partition => "partition",
            Self::Links(_) => "link",
            Self::Disk(_) => "disk",
            Self::Paused(_) => "pause",
            Self::Down(_) => "kill",
            Self::Attack(_) => "byzantine",
        }
    }
}

/// Follows the commands that begin and end faults. A script does so to know what to heal, and an engine to report what it
/// has done.
#[derive(Debug, Default)]
pub struct ActiveFaults {
    /// The active faults, each with its description and its start time.
    active: BTreeMap<Affected, (String, Duration)>,
    ended: Vec<FaultSpan>,
    /// The nodes that may have stopped because of a disk fault, and were not restarted since.
    may_have_failed: BTreeSet<NodeId>,
}

impl ActiveFaults {
    /// Records a command that was carried out `during` this time. What it begins counts from the start of that time, and
    /// what it ends counts until the end.
    pub fn apply(&mut self, fault: &Fault, during: Range<Duration>) {
        match fault {
            Fault::Kill { ids, .. } | Fault::Restart { ids, .. } => {
                for &id in ids {
                    self.set(Affected::Paused(id), None, &during);
                    let what = match fault {
                        Fault::Restart { rolling: true, .. } => format!("node {id} is in a rolling restart"),
                        _ => format!("node {id} is down"),
                    };
                    self.active.entry(Affected::Down(id)).or_insert((what, during.start));
                    if matches!(fault, Fault::Restart { .. }) {
                        self.set(Affected::Down(id), None, &during);
                        self.may_have_failed.remove(&id);
                    }
                }
            }
            Fault::Pause { ids } | Fault::Resume { ids } => {
                for &id in ids {
                    let what = matches!(fault, Fault::Pause { .. }).then(|| format!("node {id} is paused"));
                    self.set(Affected::Paused(id), what, &during);
                }
            }
            Fault::Partition(partition) => {
                let what = (!partition.is_healed()).then(|| format!("partition {partition}"));
                self.set(Affected::Partition, what, &during);
            }
            Fault::Link(link) => {
                self.set(Affected::Links(link.to_string()), Some(format!("links {link}")), &during);
            }
            Fault::HealLinks => self.end(|affected| matches!(affected, Affected::Links(_)), during.end),
            Fault::Disk { ids, fault } => {
                for &id in ids {
                    let what = (*fault != DiskFault::Ok).then(|| format!("disk of node {id}: {fault}"));
                    self.set(Affected::Disk(id), what, &during);
                }
                self.may_have_failed
                    .extend(ids.iter().filter(|_| matches!(fault, DiskFault::Fail | DiskFault::Full)));
            }
            Fault::SetAttack { ids, attack } => {
                for &id in ids {
                    self.set(
                        Affected::Attack(id),
                        attack.as_ref().map(|_| format!("node {id} lies")),
                        &during,
                    );
                }
            }
        }
    }

    fn set(&mut self, affected: Affected, what: Option<String>, during: &Range<Duration>) {
        self.end(|other| *other == affected, during.end);
        self.active.extend(what.map(|what| (affected, (what, during.start))));
    }

    fn end(&mut self, ends: impl Fn(&Affected) -> bool, until: Duration) {
        let ended = self.active.extract_if(.., |affected, _| ends(affected));
        self.ended.extend(ended.map(|(affected, (what, from))| FaultSpan {
            kind: affected.kind(),
            what,
            from,
            until,
        }));
    }

    /// Returns the commands that end all active faults. Attacks are ended only if `ends_attacks` is set.
    ///
    /// A node whose failure no injected fault explains is not restarted, so that the failure gets noticed.
    pub(crate) fn healing(&self, view: &View, ends_attacks: bool) -> Vec<Fault> {
        let is_down = |id: &NodeId| match view.process(*id) {
            Some(Process::Failed) if self.may_have_failed.contains(id) => true,
            _ => self.active.contains_key(&Affected::Down(*id)),
        };
        let healing = |affected: &Affected| match *affected {
            Affected::Partition => Some(Fault::Partition(Partition::default())),
            Affected::Links(_) => Some(Fault::HealLinks),
            // It is no member any more.
            Affected::Disk(id) | Affected::Paused(id) | Affected::Attack(id)
                if view.process(id).is_none() =>
            {
                None
            }
            Affected::Disk(id) => Some(Fault::Disk { ids: [id].into(), fault: DiskFault::Ok }),
            Affected::Paused(id) => Some(Fault::Resume { ids: [id].into() }),
            Affected::Attack(id) => ends_attacks.then(|| Fault::SetAttack { ids: [id].into(), attack: None }),
            Affected::Down(_) => None,
        };
        let mut faults: Vec<Fault> = self.active.keys().filter_map(healing).collect();
        faults.dedup();
        let ids: BTreeSet<NodeId> = view.ids().into_iter().filter(is_down).collect();
        faults.extend((!ids.is_empty()).then_some(Fault::Restart { ids, rolling: false }));
        faults
    }

    /// All faults so far. Faults that are still active count as ending now.
    pub fn into_spans(mut self, now: Duration) -> Vec<FaultSpan> {
        self.end(|_| true, now);
        self.ended
    }
}
