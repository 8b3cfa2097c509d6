//! [`Replica`] in the simulator: its settings there, and an invariant over all replicas.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::simulation::{
    CheckResult, InvariantChecker, Lie, LieSetup, Rng, Simulated, Violation,
};
use consensusctl_core::{Committed, Index, Lsn, Message as _, NodeId, Proposal, RequestId, Scope, WallTime};

use crate::{Body, Message, Op, OpNumber, Options, Record, Replica, View};

/// If this environment variable is set, simulated replicas have the tutorial's bug.
const BUG: &str = "VIEWSTAMPED_BUG";

impl Simulated for Replica {
    type InvariantChecker = Invariants;

    const RESIGNS_WITHOUT_QUORUM: bool = true;

    /// Limits so small that every run takes checkpoints and transfers them.
    fn small_options(rng: &mut Rng) -> Options {
        Options {
            max_op_bytes: 4 << 10,
            snapshot_log_bytes: *rng.pick(&[2, 8, 32, 128]) << 10,
            keep_log_bytes: *rng.pick(&[0, 1, 4, 16]) << 10,
            truncate_before_transfer: std::env::var_os(BUG).is_some(),
            ..Options::default()
        }
    }

    fn segments_kib(_nodes: usize) -> &'static [u64] {
        &[8, 16, 64, 128]
    }

    fn lasting_subject(record: &Record) -> Option<&'static str> {
        matches!(record, Record::View { .. }).then_some("view-number")
    }

    /// The maximum number of checkpoint states in memory: the one that is being saved, and the next one.
    fn most_states(_options: &Options, _nodes: usize) -> Option<usize> {
        Some(2)
    }

    fn leads(&self) -> bool {
        self.is_primary()
    }

    fn describe(message: &Message) -> String {
        let outline = message.outline();
        let scope = match outline.scope {
            Scope::None => String::new(),
            Scope::Slots(first, last) => format!(", ops {first} to {last}"),
            Scope::UpTo(last) => format!(", up to op {last}"),
        };
        let number = outline.number.map_or_else(String::new, |number| format!(", {} {number}", outline.what));
        format!("{} view {}{scope}{number}", message.kind(), message.view)
    }

    fn describe_record(record: &Record) -> String {
        match record {
            Record::View { view, last_normal_view, op_number } => {
                format!("view {view}, last normal view {last_normal_view}, up to op {op_number}")
            }
            Record::Op { op_number, op, .. } => format!("op {op_number} of view {}", op.view),
        }
    }

    fn lies(setup: &LieSetup<'_, Self>, from: NodeId, message: &Message) -> Vec<Lie<Message>> {
        let command = vec![0; setup.options.max_op_bytes].into();
        let requests = vec![Proposal { id: RequestId::default(), time: WallTime(0), command }];
        let view = message.view;
        let body = message.body.clone();
        let zero = OpNumber::ZERO;
        let ops = vec![Op { view, requests: requests.clone() }];
        let lie = |flaw, body| Lie { flaw, from, message: Message { view, body } };
        vec![
            Lie { flaw: "its sender is no member", from: NodeId::FIRST_CLIENT, message: message.clone() },
            Lie { flaw: "there is no view 0", from, message: Message { view: View::ZERO, body } },
            lie("its op-number would overflow", Body::PrepareOk(Index(u64::MAX))),
            lie("its request is too large", Body::Request(requests)),
            lie("its operation is too large", Body::NewState { after: zero, commit_number: zero, ops }),
        ]
    }
}

/// Checks invariant 3: a running replica never drops a committed operation. The simulator's own invariants notice such
/// a loss only if it happens to so many replicas that another operation is executed in its place.
#[derive(Debug, Default)]
pub struct Invariants {
    /// The op-number and view of the last operation that any replica has executed. The pair also identifies all earlier
    /// operations (invariant 2).
    committed: (OpNumber, View),
    /// The first view whose log must contain the operation `committed`. The logs of all later views must contain it
    /// too.
    committed_in: View,
    /// For each replica, the op-number and view of the last committed operation that was seen in its log.
    held: BTreeMap<NodeId, (OpNumber, View)>,
    /// The views that have begun.
    views: BTreeSet<View>,
}

impl InvariantChecker<Replica> for Invariants {
    fn new(_nodes: &[NodeId], _bootstrap: usize, _adversaries: &[NodeId]) -> Self {
        Self::default()
    }

    fn committed(&mut self, _node: NodeId, slot: &Committed) -> CheckResult {
        if slot.index > self.committed.0 {
            self.committed = (slot.index, slot.epoch);
            self.committed_in = self.views.last().copied().unwrap_or_default();
        }
        Ok(())
    }

    fn stepped(&mut self, node: NodeId, replica: &Replica) -> CheckResult {
        self.views.extend(replica.is_primary().then_some(replica.view));
        let has = |(number, view)| number < replica.log.base() || replica.log.view_at(number) == Some(view);
        if let Some((number, view)) = self.held.get(&node).filter(|held| !has(**held)) {
            let detail = format!("node {node} drops op {number} of view {view}, which is committed");
            return Err(Violation::new("committed-ops-stay", detail));
        }
        if replica.view >= self.committed_in && has(self.committed) {
            self.held.insert(node, self.committed);
        }
        Ok(())
    }

    /// Resets what a restarting replica is expected to hold. A crash may lose operations that were not yet durable, and
    /// so were never acknowledged.
    fn found(&mut self, node: NodeId, _up_to: Lsn) -> CheckResult {
        self.held.remove(&node);
        Ok(())
    }

    fn elections(&self) -> u64 {
        self.views.len() as u64
    }
}
