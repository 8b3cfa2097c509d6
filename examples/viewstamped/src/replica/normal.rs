//! Normal operation (§4.1).

use consensusctl_core::{NodeId, Proposal};

use super::Replica;
use crate::{Body, Op, OpNumber, Out};

/// The limit for the operations that wait for a quorum, in bytes: enough for several of the largest. At the limit, the
/// primary takes no requests.
pub(super) const MAX_UNCOMMITTED_BYTES: usize = 16 << 20;

impl Replica {
    /// Step 3: the primary orders a batch of requests, and does not wait for its own disk to send the batch. If the
    /// primary drops the batch instead, the replica that the clients have called submits it again.
    pub(super) fn on_request(&mut self, requests: Vec<Proposal>, out: &mut Out) {
        let is_congested = self.log.bytes_after(self.commit_number) >= MAX_UNCOMMITTED_BYTES;
        if !self.is_primary() || is_congested || !self.has_room() {
            return;
        }
        self.append(Op { view: self.view, requests: requests.clone() }, out);
        let op_number = self.log.op_number();
        let commit_number = self.commit_number;
        self.broadcast(&Body::Prepare { op_number, commit_number, requests }, out);
    }

    /// Step 4: a backup takes operations in order. State transfer fills any gap.
    pub(super) fn on_prepare(&mut self, op_number: OpNumber, requests: Vec<Proposal>, out: &mut Out) {
        if self.is_normal() && op_number == self.log.op_number().next() && self.has_room() {
            self.append(Op { view: self.view, requests }, out);
        }
    }

    /// Acknowledges operations to the primary. While a backup is still fetching the view's log, the message
    /// acknowledges nothing (invariant 4) and serves only as a heartbeat.
    pub(super) fn send_prepare_ok(&self, out: &mut Out) {
        let op_number = if self.is_normal() { self.durable_op_number() } else { OpNumber::ZERO };
        self.send(self.primary(), Body::PrepareOk(op_number), out);
    }

    pub(super) fn on_prepare_ok(&mut self, from: NodeId, op_number: OpNumber) {
        let (acknowledged, at) = self.current.acknowledged.entry(from).or_default();
        *acknowledged = op_number.min(self.log.op_number()).max(*acknowledged);
        *at = self.now;
    }

    pub(super) fn acknowledged_by(&self, id: NodeId) -> OpNumber {
        let of_backup =
            self.current.acknowledged.get(&id).map_or(OpNumber::ZERO, |(op_number, _)| *op_number);
        if id == self.id { self.durable_op_number() } else { of_backup }
    }

    /// Executes the committed operations that are durable in this replica's own log (§4.1, steps 5 and 7; invariant 5).
    pub(super) fn execute_committed(&mut self, out: &mut Out) {
        if self.is_primary() {
            let prepared = self.configuration.quorum_index(|id| self.acknowledged_by(id));
            self.known_commit = self.known_commit.max(prepared);
        }
        let last = self.known_commit.min(self.current.matched).min(self.durable_op_number());
        if last <= self.commit_number {
            return;
        }
        while self.commit_number < last {
            self.commit_number = self.commit_number.next();
            let slot = self.log.slot(self.commit_number).expect("only executed operations are compacted");
            self.clients.on_committed(&slot, out);
            out.committed.push(slot);
        }
        // Step 6, but at once: clients wait at the backups, too.
        if self.is_primary() {
            self.broadcast_commit(out);
        }
    }

    pub(super) fn broadcast_commit(&self, out: &mut Out) {
        self.broadcast(
            &Body::Commit { op_number: self.log.op_number(), commit_number: self.commit_number },
            out,
        );
    }
}
