//! The store as a [`StateMachine`].

use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::machine::{ClientTable, Context, OperationSummary, Snapshot};
use consensusctl_core::{
    Configuration, Decode, Digest, Encode, FaultModel, Index, Proposal, State, StateMachine,
};

use crate::mvcc::bucket::BucketSlot;
use crate::snapshot::restore::Restore;
use crate::snapshot::{FORMAT, StoreSnapshot};
use crate::work::{UNCOUNTED, count_request, expensive_work};
use crate::{LeaseOp, Op, Payload, Read, Reply, Response, Store};

/// For how many slots a snapshot that is pinned for a download stays in memory, unless it is replaced earlier.
///
/// The limit must allow for a download of several minutes. But while the snapshot is pinned, overwritten values cannot
/// be freed.
const PINNED_SLOTS: u64 = 1_000_000;

impl StateMachine for Store {
    type Command = Payload;
    type Query = Read;
    type Reply = Reply;
    type Restore = Restore;

    const SNAPSHOT_FORMAT: u32 = FORMAT;

    fn encode_command(payload: &Payload) -> Bytes {
        payload.to_bytes()
    }

    fn apply(&mut self, proposal: &Proposal, context: &mut Context<'_>) -> Reply {
        self.apply_payload(proposal, context)
    }

    fn query(&self, read: &Read) -> Reply {
        self.read(read)
    }

    fn digest(state: &mut State<Self>) -> Digest {
        state.machine.digest_with(&mut state.clients)
    }

    fn snapshot(state: &mut State<Self>, piece_bytes: usize) -> Arc<dyn Snapshot> {
        Arc::new(StoreSnapshot::of(&mut state.machine, &mut state.clients, piece_bytes))
    }

    fn restore(empty: State<Self>, index: Index, digest: Digest) -> Restore {
        Restore::new(empty, index, digest)
    }

    /// Applies a membership change.
    ///
    /// Under BFT, only voters take part in maintenance. A lease then expires only after f + 1 of them have voted for
    /// that, so that at least one vote is honest.
    fn reconfigure(&mut self, configuration: &Configuration, fault_model: FaultModel) {
        self.config.trusts_nodes = fault_model == FaultModel::Crash;
        let members =
            configuration.members().filter(|(_, member)| self.config.trusts_nodes || member.votes());
        let members: Vec<_> = members.map(|(id, _)| id).collect();
        let expiry_votes = fault_model.max_byzantine(members.len()) + 1;
        self.change_members(members, expiry_votes);
    }

    fn begin_slot(&mut self, index: Index) {
        self.applied = index;
        self.pinned.retain(|pinned| pinned.snapshot.index().0 + PINNED_SLOTS >= index.0);
    }

    fn end_slot(&mut self) {
        self.mvcc.continue_compaction(self.config.compacted_after_slot());
    }

    fn size_hint(&self) -> usize {
        self.memory() as usize
    }

    fn reply_size_hint(reply: &Reply) -> usize {
        reply.as_ref().map_or(0, Response::bytes)
    }

    fn is_slow(read: &Read) -> bool {
        let shows_one_lease = matches!(read.op, Op::Lease(LeaseOp::Show { keys: false, .. }));
        !read.op.reads_one_key() && !read.op.only_counts() && !shows_one_lease
    }

    fn work_of(store: Option<&Self>, bytes: &Bytes) -> usize {
        let Ok(Payload::Client(credential, command)) = Payload::from_bytes(bytes.clone()) else {
            return 0;
        };
        // The count is made in the sender's name, so that a delay does not reveal the size of a forbidden range.
        let keys = store.and_then(|store| {
            let count = Read { credential, op: Op::Range(count_request(&command.op)?) };
            let Ok(Response::Range(range)) = store.query(&count) else { return None };
            usize::try_from(range.count).ok()
        });
        expensive_work(&command.op, keys.unwrap_or(UNCOUNTED)).unwrap_or(0)
    }

    fn has_background_work(&self) -> bool {
        !self.is_settled()
    }

    /// Performs one step of the cleanup that large deletions have deferred.
    fn do_background_work(&mut self) {
        self.mvcc.settle(self.config.background_step);
    }

    /// Clones the store for computing a digest. First updates the cached hashes of everything but the keys, so that the
    /// two copies do not both have to compute them.
    fn clone_for_digest(&mut self) -> Self {
        self.summary(&mut ClientTable::default());
        self.clone()
    }

    fn prepare_digest(&self) -> bool {
        self.mvcc.tree.hash_some(self.config.background_step)
    }

    fn is_intact(&self) -> bool {
        self.mvcc.tree.filled_buckets().all(|(_, bucket)| bucket.slots().iter().all(BucketSlot::is_intact))
    }

    fn differing_field(&self, other: &Self) -> Option<&'static str> {
        let Self {
            mvcc,
            applied,
            sessions,
            alarms,
            is_space_alarm_manual,
            auth,
            validity,
            votes,
            quota,
            settings,
            config,
            verifier: _,
            pinned: _,
        } = self;
        let fields = [
            ("applied", *applied == other.applied),
            ("sessions", *sessions == other.sessions),
            ("alarms", *alarms == other.alarms && *is_space_alarm_manual == other.is_space_alarm_manual),
            ("auth", *auth == other.auth),
            ("validity", *validity == other.validity),
            ("votes", *votes == other.votes),
            ("quota", *quota == other.quota),
            ("settings", *settings == other.settings),
            ("config", *config == other.config),
        ];
        let differing = fields.into_iter().find_map(|(name, is_equal)| (!is_equal).then_some(name));
        differing.or_else(|| mvcc.differing_field(&other.mvcc))
    }

    fn describe_command(bytes: Bytes) -> Option<OperationSummary> {
        match Payload::from_bytes(bytes).ok()? {
            Payload::Client(_, command) => Some(command.op.summary()),
            vote @ Payload::Maintenance(_) => Some(OperationSummary::housekeeping(vote.to_string())),
            change @ Payload::MembershipChange(_) => Some(OperationSummary::new(change.to_string())),
        }
    }

    fn describe_query(read: &Read) -> OperationSummary {
        read.op.summary()
    }
}

impl From<Store> for State<Store> {
    /// The state of a cluster that starts with this store, and so has applied no requests yet.
    fn from(store: Store) -> Self {
        Self { applied: store.applied, clients: ClientTable::default(), machine: store }
    }
}
