//! Fetches batches that this replica needs but does not have. They are requested by digest, which also proves them.

use std::collections::BTreeMap;

use consensusctl_core::{Digest, Lsn, NodeId, Time};

use crate::message::{FetchBatch, Message, Sequence};
use crate::state::context::{Out, ReplicaContext};

/// The batches that are being fetched: at most one per slot of the window.
#[derive(Debug, Default)]
pub(super) struct Fetches {
    wanted: BTreeMap<Sequence, PendingFetch>,
}

#[derive(Debug)]
struct PendingFetch {
    digest: Digest,
    /// The replica from which the batch was last requested.
    asked: NodeId,
    at: Time,
}

impl Fetches {
    /// Requests a missing batch. The first peer to be asked is the one whose message referred to the batch.
    pub(super) fn request(
        &mut self,
        sequence: Sequence,
        digest: Digest,
        source: NodeId,
        ctx: &ReplicaContext,
        out: &mut Out,
    ) {
        let asked = if source == ctx.id { ctx.next_peer(source) } else { source };
        let known = self.wanted.get(&sequence).is_some_and(|wanted| wanted.digest == digest);
        if known || asked == ctx.id {
            return;
        }
        self.wanted.insert(sequence, PendingFetch { digest, asked, at: ctx.now });
        // While the disk is behind, the batch could not be written. The timer requests it once the disk has caught up.
        if !ctx.disk.is_behind() {
            ctx.send(asked, Message::FetchBatch(FetchBatch { sequence, digest }), Lsn::ZERO, out);
        }
    }

    /// Repeats each overdue request for a batch, asking the next peer.
    ///
    /// Stops fetching the batches for which `lacks` returns `false`.
    pub(super) fn repeat(
        &mut self,
        lacks: impl Fn(Sequence, &Digest) -> bool,
        ctx: &ReplicaContext,
        out: &mut Out,
    ) {
        self.wanted.retain(|sequence, wanted| lacks(*sequence, &wanted.digest));
        for (sequence, wanted) in &mut self.wanted {
            let due = ctx.now.since(wanted.at) >= ctx.options.status_interval();
            if due && !ctx.disk.is_behind() {
                wanted.asked = ctx.next_peer(wanted.asked);
                wanted.at = ctx.now;
                let fetch = FetchBatch { sequence: *sequence, digest: wanted.digest };
                ctx.send(wanted.asked, Message::FetchBatch(fetch), Lsn::ZERO, out);
            }
        }
    }

    /// Stops fetching the batch for `sequence`, because it has arrived.
    pub(super) fn arrived(&mut self, sequence: Sequence) {
        self.wanted.remove(&sequence);
    }
}
