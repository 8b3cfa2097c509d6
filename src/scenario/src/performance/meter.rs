//! [`Meter`]: collects the observations of a measuring window.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Poll;
use std::time::Duration;

use consensusctl_core::{FaultModel, NodeId, Status};

use super::targets::{Control, Measurement, Targets};
use crate::{Failure, View, WriteEvent, WriteId};

/// How many planned epochs one report can add. A liar could otherwise fill the meter's memory with one report.
const MAX_PLANNED_PER_REPORT: u64 = 64;

/// Follows the writes and the leaders throughout a script, and judges each measuring window.
#[derive(Debug)]
pub(crate) struct Meter {
    targets: Targets,
    /// The figures of the latest control window.
    control: Option<Control>,
    fault_model: FaultModel,
    /// The writes in progress.
    pending: BTreeSet<WriteId>,
    /// The highest epoch in which each node has reported a leader.
    reported_epochs: BTreeMap<NodeId, u64>,
    /// The highest epoch in `reported_epochs` that more nodes have reached than may be faulty.
    ///
    /// Leader changes are counted as the growth of this epoch. Unlike a node's counters, epochs survive restarts. Unlike
    /// the leader's id, epochs also show the changes between two views.
    epoch: Option<u64>,
    /// The number of planned epochs in each node's previous report.
    planned_counts: BTreeMap<NodeId, u64>,
    /// For each epoch, the nodes which report that a planned turn has used the epoch.
    planned_witnesses: BTreeMap<u64, BTreeSet<NodeId>>,
    /// The epochs that have more witnesses than may be faulty. These epochs are not counted as leader changes.
    planned: BTreeSet<u64>,
    window: Option<Window>,
}

#[derive(Debug)]
struct Window {
    opened: Duration,
    /// Whether the window only provides the figures with which later windows are compared.
    is_control: bool,
    /// The cluster's epoch when the window opened, or else the first epoch that became known.
    first_epoch: Option<u64>,
    /// Whether new writes no longer belong to the window.
    is_closed: bool,
    /// The window's writes that are still in progress.
    pending: BTreeSet<WriteId>,
    measured: Measurement,
}

impl Meter {
    pub(crate) const fn new(targets: Targets, fault_model: FaultModel) -> Self {
        Self {
            targets,
            control: None,
            fault_model,
            pending: BTreeSet::new(),
            reported_epochs: BTreeMap::new(),
            epoch: None,
            planned_counts: BTreeMap::new(),
            planned_witnesses: BTreeMap::new(),
            planned: BTreeSet::new(),
            window: None,
        }
    }

    /// Takes note of a view. Each view must be observed exactly once, even while no window is open.
    pub(crate) fn observe(&mut self, view: &View) {
        self.observe_epochs(view);
        for event in &view.write_events {
            match event {
                WriteEvent::Began(write) => self.pending.insert(*write),
                WriteEvent::Acknowledged(write, _) | WriteEvent::Failed(write) => self.pending.remove(write),
                WriteEvent::WriterExhausted => false,
            };
        }
        if let Some(window) = &mut self.window {
            window.first_epoch = window.first_epoch.or(self.epoch);
            for event in &view.write_events {
                window.observe(*event);
            }
        }
    }

    fn observe_epochs(&mut self, view: &View) {
        let max_faulty = self.fault_model.max_faulty(view.nodes.len());
        for node in &view.nodes {
            if let Some(status) = node.status.as_ref().filter(|status| status.leader.is_some()) {
                let highest = self.reported_epochs.entry(node.id).or_default();
                *highest = status.epoch.max(*highest);
                self.observe_planned_turns(node.id, status, max_faulty);
            }
        }
        let mut epochs: Vec<u64> = self.reported_epochs.values().copied().collect();
        epochs.sort_unstable();
        let confirmed = epochs.into_iter().nth_back(max_faulty);
        self.epoch = self.epoch.max(confirmed);
    }

    fn observe_planned_turns(&mut self, node: NodeId, status: &Status, max_faulty: usize) {
        let previous = self.planned_counts.insert(node, status.planned_epochs).unwrap_or_default();
        // The count begins again at a restart.
        let added = status.planned_epochs.checked_sub(previous).unwrap_or(status.planned_epochs);
        for age in 0..added.min(MAX_PLANNED_PER_REPORT) {
            let epoch = status.epoch.saturating_sub(age);
            let witnesses = self.planned_witnesses.entry(epoch).or_default();
            witnesses.insert(node);
            if witnesses.len() > max_faulty {
                self.planned.insert(epoch);
            }
        }
    }

    /// Opens a window. The writes in progress belong to the window, so that a client that is stuck throughout counts.
    pub(crate) fn open(&mut self, now: Duration, is_control: bool) {
        self.window = Some(Window {
            opened: now,
            is_control,
            first_epoch: self.epoch,
            is_closed: false,
            pending: self.pending.clone(),
            measured: Measurement { attempted: self.pending.len(), ..Measurement::default() },
        });
    }

    /// Closes the window. [`poll_verdict`](Self::poll_verdict) then judges the window.
    pub(crate) fn close(&mut self, now: Duration) {
        let Some(window) = &mut self.window else { return };
        window.is_closed = true;
        window.measured.length = now.saturating_sub(window.opened);
        window.measured.leader_changes = self.epoch.zip(window.first_epoch).map(|(last, first)| {
            let planned = self.planned.range(first..=last).filter(|epoch| **epoch != first).count();
            last - first - planned as u64
        });
    }

    /// Judges a window that has closed. Succeeds at once if there is no such window.
    ///
    /// The verdict is pending until each of the window's writes has ended, or has exceeded every limit on latency.
    pub(crate) fn poll_verdict(&mut self, now: Duration) -> Poll<Result<(), Failure>> {
        let Some(mut window) = self.window.take_if(|window| window.is_closed) else {
            return Poll::Ready(Ok(()));
        };
        let longest = self.targets.longest_latency();
        if longest.is_some_and(|longest| window.pending.iter().any(|write| now <= write.began + longest)) {
            self.window = Some(window);
            return Poll::Pending;
        }
        while let Some(unanswered) = window.pending.first().copied() {
            window.end_write(unanswered, None);
        }
        if window.is_control {
            return Poll::Ready(window.measured.to_control().map(|control| self.control = Some(control)));
        }
        Poll::Ready(self.targets.judge(window.measured, self.control))
    }
}

impl Window {
    /// Records the outcome of a write, if the write belongs to the window. Only an acknowledged write has a latency.
    fn end_write(&mut self, write: WriteId, latency: Option<Duration>) {
        if self.pending.remove(&write) {
            self.measured.latencies.extend(latency);
            self.measured.by_client.entry(write.client).or_default().push(latency);
        }
    }

    fn observe(&mut self, event: WriteEvent) {
        match event {
            WriteEvent::Began(write) if !self.is_closed => {
                self.measured.attempted += usize::from(self.pending.insert(write));
            }
            WriteEvent::Acknowledged(write, at) => {
                self.measured.acknowledged += u64::from(!self.is_closed);
                self.end_write(write, Some(at.saturating_sub(write.began)));
            }
            WriteEvent::Failed(write) => self.end_write(write, None),
            WriteEvent::Began(_) | WriteEvent::WriterExhausted => {}
        }
    }
}
