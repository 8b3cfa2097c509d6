//! [`Store`]: the state that the cluster replicates.

use std::collections::BTreeMap;
use std::sync::Arc;

use consensusctl_core::machine::{ClientTable, Context, PIECE_BYTES, Snapshot};
use consensusctl_core::{Decode, Digest, Encode, Index, NodeId, Proposal, probe};

use crate::apply;
use crate::apply::txn;
use crate::auth::Auth;
use crate::auth::authorize::authorize;
use crate::budget::Budget;
use crate::hash::{Domain, Hasher};
use crate::maintenance::alarm::Alarms;
use crate::maintenance::quota::{Quota, exceeds};
use crate::maintenance::votes::{Vote, Votes};
use crate::mvcc::changes::ReadLimits;
use crate::mvcc::effort::Effort;
use crate::mvcc::version::Moment;
use crate::mvcc::{Mvcc, Sweep};
use crate::session::{Admission, Sessions};
use crate::snapshot::StoreSnapshot;
use crate::types::interval::{Interval, KeyRange};
use crate::types::token::DelegationVerifier;
use crate::types::validate::check;
use crate::{
    Alarm, AlarmKind, AlarmOp, AlarmResponse, AuthOp, AuthResponse, AuthResult, AuthStatus, CatchUpRead,
    Changes, Command, Compacted, Credential, KeyValue, KvError, Leases, Maintenance, MembershipResponse,
    MissedChanges, Op, OpenSessionResponse, Payload, PinSnapshotResponse, RangeRequest, RangeResponse, Read,
    Reply, Response, RevisionPart, Setting, SettingChange, Settings, StoreConfig, Validity,
};

/// The alarm of a store that has reached its quota.
const STORE_IS_FULL: Alarm = Alarm { kind: AlarmKind::NoSpace, member: NodeId::ZERO };

/// How many bytes of the quota allow one lease. A lease and its timer take less than half as much memory.
const QUOTA_PER_LEASE: u64 = 1 << 10;

/// How many leases even the smallest quota allows.
const MIN_LEASES: u64 = 10_000;

/// How many users can have a pinned snapshot. Each snapshot keeps overwritten values in memory.
const MAX_PINNED: usize = 4;

/// The state that the cluster replicates; see [the crate](crate).
///
/// A clone shares all its data with the original, and is cheap. After that, a write to either of them
/// copies only the small part that it changes.
#[derive(Clone, Debug, Default)]
pub struct Store {
    pub(crate) applied: Index,
    pub(crate) mvcc: Mvcc,
    pub(crate) sessions: Sessions,
    pub(crate) alarms: Alarms,
    /// Whether a client has raised the alarm `NOSPACE`. Such an alarm does not end when there is room.
    pub(crate) is_space_alarm_manual: bool,
    pub(crate) auth: Arc<Auth>,
    pub(crate) validity: Validity,
    pub(crate) votes: Votes,
    pub(crate) quota: Quota,
    pub(crate) settings: Settings,
    pub(crate) config: StoreConfig,
    pub(crate) verifier: DelegationVerifier,
    /// The last [`Op::PinSnapshot`] of each user, oldest first. Not part of the state itself.
    pub(crate) pinned: Vec<PinnedSnapshot>,
}

/// A snapshot of the store that is retained so that a user can download it as a backup.
///
/// One is kept per user, so that users cannot replace each other's snapshots.
#[derive(Clone, Debug)]
pub(crate) struct PinnedSnapshot {
    user: Option<String>,
    pub(crate) snapshot: Arc<dyn Snapshot>,
}

impl Store {
    /// An empty store at revision 1 with the default config.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty store at revision 1 of a cluster with this config.
    pub fn with_config(config: StoreConfig) -> Self {
        Self { config, ..Self::default() }
    }

    /// The settings and the current members.
    pub fn config(&self) -> &StoreConfig {
        &self.config
    }

    /// The last index that was executed.
    pub fn applied(&self) -> Index {
        self.applied
    }

    /// The number of the last change.
    pub fn revision(&self) -> i64 {
        self.mvcc.revision
    }

    /// The oldest revision that can be read; -1 before the first compaction.
    pub fn compacted(&self) -> i64 {
        self.mvcc.compacted
    }

    /// The leases that have been granted and have not ended.
    pub fn leases(&self) -> &Leases {
        &self.mvcc.leases
    }

    /// The alarms that were raised and not yet disarmed.
    pub fn alarms(&self) -> impl Iterator<Item = Alarm> {
        self.alarms.0.iter().copied()
    }

    /// The error for writes that add data, if the store refuses them because of an alarm.
    pub fn refusal(&self) -> Option<KvError> {
        self.alarms.refusal()
    }

    /// Whether auth is enabled.
    pub fn auth_status(&self) -> AuthStatus {
        self.auth.status(self.applied)
    }

    /// Returns the latest maintenance votes that `member` has cast, or the default if it has cast none.
    pub fn vote_of(&self, member: NodeId) -> Vote {
        self.votes.0.get(&member).copied().unwrap_or_default()
    }

    /// Whether `member` is in the store's list of cluster members. Only their maintenance requests take effect.
    pub fn has_member(&self, member: NodeId) -> bool {
        self.config.members.contains(&member)
    }

    /// Whether a compaction still has to drop old versions.
    pub fn is_compacting(&self) -> bool {
        self.mvcc.sweep.left > 0
    }

    /// The number of sessions.
    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// The size of all keys and values in bytes, including old revisions, but without the store's own bookkeeping.
    pub fn bytes(&self) -> u64 {
        self.mvcc.tree.size().bytes
    }

    /// Returns the approximate memory used by all keys and values, including old revisions, in bytes.
    ///
    /// Tombstones take memory until the next compaction, but are not counted, so that keys can be deleted even when the
    /// store is full.
    pub fn memory(&self) -> u64 {
        self.mvcc.tree.size().memory()
    }

    /// The limit on the store's [memory](Self::memory) use, in bytes.
    ///
    /// The cluster-wide setting takes precedence over the quota that the members have voted for. Returns `None` if
    /// neither exists yet.
    pub fn quota(&self) -> Option<u64> {
        self.settings.get(&Setting::QuotaBytes).copied().or(self.quota.bytes)
    }

    /// How many leases there can be. Leases take memory besides the quota, so their number grows with the quota.
    pub fn max_leases(&self) -> usize {
        let by_quota = self.quota().map_or(u64::MAX, |quota| (quota / QUOTA_PER_LEASE).max(MIN_LEASES));
        by_quota.min(self.config.max_leases as u64) as usize
    }

    /// Whether the alarm `NOSPACE` has lost its cause: the cluster itself has raised the alarm, the disks are not full, and
    /// the store uses at most three quarters of its quota.
    pub fn has_room_again(&self) -> bool {
        self.alarms.0.contains(&STORE_IS_FULL)
            && !self.is_space_alarm_manual
            && !self.are_disks_full()
            && self.quota().is_none_or(|quota| self.memory() <= quota / 4 * 3)
    }

    /// The cluster-wide settings that the operator has set.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The quota that a member has voted for, in bytes.
    pub fn quota_of(&self, member: NodeId) -> Option<u64> {
        self.quota.votes.get(&member).copied()
    }

    /// Whether the background cleanup after large deletions is complete.
    pub(crate) fn is_settled(&self) -> bool {
        self.mvcc.tree.is_settled() && self.mvcc.leases.is_settled()
    }

    pub(crate) fn apply_payload(&mut self, proposal: &Proposal, context: &mut Context<'_>) -> Reply {
        match Payload::from_bytes(proposal.command.clone()).map_err(|_| KvError::Malformed)? {
            Payload::Client(credential, command) => {
                self.apply_command(proposal, &credential, &command, context)
            }
            Payload::Maintenance(maintenance) => self.maintain(proposal.id.origin, &maintenance),
            // The protocol decides about the change. Under BFT, it accepts only what the operator has signed.
            Payload::MembershipChange(change) if self.config.trusts_nodes || change.signature.is_some() => {
                Ok(Response::MembershipChange(MembershipResponse { revision: self.mvcc.revision }))
            }
            Payload::MembershipChange(_) => Err(KvError::Malformed),
        }
    }

    /// Applies a client's command. The order of the steps is: authentication, authorization, reply cache, validation,
    /// execution. Nothing expensive and nothing revealing comes before authorization.
    fn apply_command(
        &mut self,
        proposal: &Proposal,
        credential: &Credential,
        command: &Command,
        context: &mut Context<'_>,
    ) -> Reply {
        let user = self.authenticate_and_authorize(credential, Some(proposal.id.origin), &command.op)?;
        let owner = user.map(|user| self.auth.owner(user));
        if let Some(tag) = command.session
            && let Admission::Duplicate(reply) = self.sessions.admit(tag, owner, &self.config)?
        {
            return reply;
        }
        let reply = match &command.op {
            Op::OpenSession => Ok(self.open_session(owner, session_seed(proposal))),
            op => self.execute_admitted(op, user, context),
        };
        if let Some(tag) = command.session {
            self.sessions.executed(tag, context.withholds.is_none().then_some(&reply), &self.config);
        }
        reply
    }

    /// Verifies `credential`, and checks that its holder may execute `op`.
    ///
    /// `origin` is the node or client that proposed `op`, or `None` for a local read. Returns the user's name, or
    /// `None` if auth is disabled, `op` is public, or the caller is anonymous.
    fn authenticate_and_authorize<'a>(
        &self,
        credential: &'a Credential,
        origin: Option<NodeId>,
        op: &Op,
    ) -> Result<Option<&'a str>, KvError> {
        let is_vouched = || origin.is_none_or(|origin| self.config.trusts_nodes && self.has_member(origin));
        let user = match credential {
            _ if !self.auth.enabled || op.is_public() => None,
            Credential::Anonymous => None,
            Credential::Certificate(name) if is_vouched() => Some(name.as_str()),
            Credential::Delegation(delegation)
                if delegation.applies(origin, self.validity)
                    && let Some(password) = self.auth.password_of(delegation.user())
                    && self.verifier.verify(delegation, &password.key) =>
            {
                Some(delegation.user())
            }
            Credential::Certificate(_) | Credential::Delegation(_) => return Err(KvError::InvalidAuthToken),
        };
        authorize(&self.auth, &self.mvcc.leases, user, op).map(|()| user)
    }

    fn open_session(&mut self, owner: Option<Digest>, seed: u64) -> Response {
        let session = self.sessions.open(owner, seed, self.config.max_sessions);
        Response::OpenSession(OpenSessionResponse { revision: self.mvcc.revision, session })
    }

    /// Executes a member's maintenance request.
    pub fn maintain(&mut self, member: NodeId, maintenance: &Maintenance) -> Reply {
        let place = self.config.members.binary_search(&member).map_err(|_| KvError::PermissionDenied)?;
        let needed = self.config.votes();
        let revision = self.mvcc.revision;
        match *maintenance {
            Maintenance::ExpireLeases(ref expiry_votes) => {
                let was_settled = self.is_settled();
                let response = apply::expire(&mut self.mvcc, &self.config, place, expiry_votes);
                self.settle_own_deletions(was_settled);
                Ok(response)
            }
            Maintenance::Compact(_) if self.refusal() == Some(KvError::Corrupt) => Err(KvError::Corrupt),
            Maintenance::Compact(before) => {
                let agreed = self.votes.cast(member, |vote| &mut vote.compact, before.min(revision), needed);
                if agreed > self.mvcc.compacted.max(0) {
                    probe!("the members agree on a compaction");
                    self.compact(agreed)?;
                }
                Ok(apply::continue_compaction(&mut self.mvcc, &self.config))
            }
            Maintenance::ContinueCompaction => Ok(apply::continue_compaction(&mut self.mvcc, &self.config)),
            Maintenance::NoSpace => {
                if !self.votes.cast(member, |vote| &mut vote.no_space, true, needed) {
                    return Ok(Response::Alarm(AlarmResponse { revision, alarms: Vec::new() }));
                }
                self.alarm(AlarmOp::Raise(STORE_IS_FULL))
            }
            Maintenance::EndSpaceAlarm => {
                let ended = self.has_room_again().then(|| self.alarms.0.take(&STORE_IS_FULL)).flatten();
                probe!("the alarm for a full store ends by itself", if ended.is_some());
                Ok(Response::Alarm(AlarmResponse { revision, alarms: ended.into_iter().collect() }))
            }
            Maintenance::Quota(bytes) => {
                self.quota.votes.insert(member, bytes);
                self.quota.count(needed);
                Ok(Response::Auth(AuthResponse { revision, result: AuthResult::Done }))
            }
            Maintenance::Raise(alarm) if self.config.trusts_nodes => self.alarm(AlarmOp::Raise(alarm)),
            Maintenance::Raise(_) => Err(KvError::PermissionDenied),
            Maintenance::Withdraw => {
                probe!("a member withdraws its votes");
                let were_disks_full = self.are_disks_full();
                self.votes.0.remove(&member);
                self.end_alarm_without_votes(were_disks_full);
                Ok(Response::Auth(AuthResponse { revision, result: AuthResult::Done }))
            }
            Maintenance::Time(now) => {
                // The clock never goes back, so that no token becomes valid again.
                let agreed = self.votes.cast(member, |vote| &mut vote.time, now, needed);
                probe!("the clock of the cluster passes the expiry of tokens", if self.validity.clock > 0 && agreed > self.validity.clock.saturating_add(crate::TOKEN_LIFETIME));
                self.validity.clock = self.validity.clock.max(agreed);
                Ok(Response::Auth(AuthResponse { revision, result: AuthResult::Done }))
            }
        }
    }

    fn compact(&mut self, revision: i64) -> Result<(), KvError> {
        self.mvcc.compact(revision)?;
        if !self.are_disks_full() {
            // There may be space now.
            self.votes.withdraw(|vote| &mut vote.no_space);
        }
        Ok(())
    }

    /// Whether enough members vote for the alarm `NOSPACE`.
    pub(crate) fn are_disks_full(&self) -> bool {
        self.votes.0.values().filter(|vote| vote.no_space).count() >= self.config.votes()
    }

    /// Ends the alarm `NOSPACE` if it has just lost the votes that raised it.
    fn end_alarm_without_votes(&mut self, were_disks_full: bool) {
        if were_disks_full && !self.are_disks_full() {
            probe!("the alarm for full disks loses its votes");
            self.alarms.0.remove(&STORE_IS_FULL);
            self.is_space_alarm_manual = false;
        }
    }

    fn alarm(&mut self, op: AlarmOp) -> Reply {
        if op == AlarmOp::Disarm(STORE_IS_FULL) {
            self.is_space_alarm_manual = false;
            self.votes.withdraw(|vote| &mut vote.no_space);
        }
        let alarms = self.alarms.execute(&self.config, op)?;
        Ok(Response::Alarm(AlarmResponse { revision: self.mvcc.revision, alarms }))
    }

    /// Applies a membership change.
    ///
    /// `members` lists the nodes that may request maintenance, in ascending order. `expiry_votes` is how many of them
    /// must report a lease as expired before it ends.
    pub(crate) fn change_members(&mut self, members: Vec<NodeId>, expiry_votes: usize) {
        let needed = self.config.votes();
        let were_disks_full = self.are_disks_full();
        self.mvcc.leases.change_members(&self.config.members, &members);
        self.votes.0.retain(|member, _| members.contains(member));
        self.quota.votes.retain(|member, _| members.contains(member));
        self.config.members = members.into();
        self.config.expiry_votes = expiry_votes;
        // A cluster that is smaller while it replaces a member must not adopt the quota of a single one.
        self.quota.count(needed.max(self.config.votes()));
        self.end_alarm_without_votes(were_disks_full);
    }

    /// Executes one operation of an anonymous caller directly, without a log slot, for models and tests.
    /// [`Self::applied`] does not change.
    pub fn execute(&mut self, op: &Op) -> Reply {
        self.authenticate_and_authorize(&Credential::Anonymous, None, op)?;
        self.execute_unordered(op)
    }

    /// Authorizes a read-only operation and executes it on the current state.
    pub(crate) fn read(&self, Read { credential, op }: &Read) -> Reply {
        self.authenticate_and_authorize(credential, None, op)?;
        match op {
            Op::Range(range) => self.range(range).map(Response::Range),
            op if op.is_read_only() => self.clone().execute_unordered(op),
            _ => Err(KvError::Malformed),
        }
    }

    /// The limits of a command. The store is larger than its quota if the quota was lowered.
    fn budget(&self) -> Budget {
        Budget::new(&self.config, self.quota().map_or(u64::MAX, |quota| quota.max(self.memory())))
    }

    fn execute_unordered(&mut self, op: &Op) -> Reply {
        self.execute_admitted(op, None, &mut Context::new(&mut ClientTable::default()))
    }

    fn execute_admitted(&mut self, op: &Op, user: Option<&str>, context: &mut Context<'_>) -> Reply {
        check(op, self.config.max_scans)?;
        self.alarms.check(op)?;
        if self.quota().is_some_and(|quota| exceeds(op, &self.mvcc, quota)) {
            probe!("a write would exceed the quota");
            self.alarms.0.insert(STORE_IS_FULL);
            return Err(KvError::NoSpace);
        }
        // A refused command must change nothing, so a write whose result is too large is undone.
        let before = op.may_be_undone().then(|| self.mvcc.clone());
        let was_settled = self.is_settled();
        let can_be_refused = before.is_some() || op.is_read_only();
        let revision = self.mvcc.revision;
        let mut budget = self.budget();
        let reply = self
            .execute_checked(op, user, context.clients, &mut budget)
            .and_then(|response| budget.fit(response, can_be_refused, context));
        probe!(Cft, "a write is undone because its result is too large", if before.is_some() && revision < self.mvcc.revision && reply.is_err());
        match (&reply, before) {
            (Ok(_), _) => self.settle_own_deletions(was_settled),
            (Err(_), Some(before)) => self.mvcc = before,
            (Err(_), None) => {}
        }
        if can_be_refused { budget.send(reply?, revision < self.mvcc.revision, context) } else { reply }
    }

    /// Does a limited amount of cleanup for the keys that a command has just deleted.
    ///
    /// `was_settled` is whether no cleanup was pending before the command. If some was, nothing is done, so that no
    /// command is slowed by the deletions of other commands.
    fn settle_own_deletions(&mut self, was_settled: bool) {
        if was_settled {
            self.mvcc.settle(self.config.settled_at_once());
        }
    }

    fn execute_checked(
        &mut self,
        op: &Op,
        user: Option<&str>,
        clients: &mut ClientTable,
        budget: &mut Budget,
    ) -> Reply {
        match op {
            Op::Range(request) => self.range(request).map(Response::Range),
            Op::Put(request) => {
                let mut writer = self.mvcc.write();
                let response = apply::put(&mut writer, request, budget)?;
                writer.finish();
                Ok(Response::Put(response))
            }
            Op::DeleteRange(request) => {
                let mut writer = self.mvcc.write();
                let response = apply::delete_range(&mut writer, request, budget)?;
                writer.finish();
                Ok(Response::DeleteRange(response))
            }
            Op::Txn(request) => txn::txn(&mut self.mvcc, request, budget),
            Op::Compact(request) => {
                self.compact(request.revision)?;
                Ok(apply::continue_compaction(&mut self.mvcc, &self.config))
            }
            Op::ContinueCompaction => Ok(apply::continue_compaction(&mut self.mvcc, &self.config)),
            Op::OpenSession => Ok(self.open_session(None, 0)),
            Op::Lease(op) => {
                let grantee = user.and_then(|user| self.auth.grantee(user));
                let max_leases = self.max_leases();
                apply::lease(&mut self.mvcc, op, grantee, max_leases)
            }
            Op::Alarm(op) => {
                self.is_space_alarm_manual |= *op == AlarmOp::Raise(STORE_IS_FULL);
                self.alarm(*op)
            }
            Op::Auth(op) => {
                if *op == AuthOp::Disable && self.auth.enabled {
                    self.validity = self.validity.next_epoch(0);
                    self.votes.withdraw(|vote| &mut vote.time);
                }
                let result = if op.is_read_only() {
                    self.auth.read(op, self.applied, self.validity)?
                } else {
                    Arc::make_mut(&mut self.auth).execute(op)?
                };
                if let AuthOp::AddUser { name, .. } = op {
                    // Those of an earlier user with this name, if neither has a password.
                    self.sessions.close_all(Some(self.auth.owner(name)));
                }
                Ok(Response::Auth(AuthResponse { revision: self.mvcc.revision, result }))
            }
            Op::Configure(SettingChange { setting, value }) => {
                match value {
                    Some(value) => self.settings.insert(*setting, *value),
                    None => self.settings.remove(setting),
                };
                Ok(Response::Auth(AuthResponse { revision: self.mvcc.revision, result: AuthResult::Done }))
            }
            Op::PinSnapshot => Ok(self.pin_snapshot(user, clients)),
        }
    }

    fn pin_snapshot(&mut self, user: Option<&str>, clients: &mut ClientTable) -> Response {
        // Otherwise, each state would keep the ones before it.
        let mut pinned = std::mem::take(&mut self.pinned);
        pinned.retain(|earlier| earlier.user.as_deref() != user);
        if pinned.len() == MAX_PINNED {
            pinned.remove(0);
        }
        let snapshot = Arc::new(StoreSnapshot::of(self, clients, PIECE_BYTES));
        let digest = snapshot.digest();
        pinned.push(PinnedSnapshot { user: user.map(str::to_owned), snapshot });
        self.pinned = pinned;
        Response::PinSnapshot(PinSnapshotResponse { revision: self.mvcc.revision, digest })
    }

    /// The snapshot with this digest, if an [`Op::PinSnapshot`] has pinned it.
    pub fn pinned_snapshot(&self, digest: &Digest) -> Option<Arc<dyn Snapshot>> {
        self.pinned
            .iter()
            .map(|pinned| &pinned.snapshot)
            .find(|snapshot| snapshot.digest() == *digest)
            .cloned()
    }

    /// Reads from the current state, without checking any permission.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, KvError> {
        if request.key.is_empty() {
            return Err(KvError::EmptyKey);
        }
        apply::range(&self.mvcc, request, self.mvcc.revision, &mut self.budget())
    }

    /// The changes of the selected keys from revision `from` on, up to about `max_bytes`. The result
    /// [tells](Changes::through) where to continue.
    pub fn changes(&self, keys: &KeyRange, from: i64, max_bytes: usize) -> Result<Changes, Compacted> {
        self.mvcc.changes(keys, from, self.read_limits(max_bytes))
    }

    /// Like [`changes`](Self::changes), but ends before a revision that alone has more than `max_bytes`.
    pub fn missed_changes(&self, read: &CatchUpRead, max_bytes: usize) -> Result<MissedChanges, Compacted> {
        let limits = ReadLimits { revision_bytes: max_bytes, ..self.read_limits(max_bytes) };
        let changes = self.mvcc.changes(&read.keys, read.from, limits)?;
        let is_stuck = changes.through < read.from && read.from <= self.revision();
        Ok(if is_stuck { MissedChanges::LargeRevision } else { MissedChanges::Changes(changes) })
    }

    /// The changes of the selected keys in one `revision`, from the write at `position` on, up to about `max_bytes`.
    pub fn revision_part(
        &self,
        keys: &KeyRange,
        revision: i64,
        position: u32,
        max_bytes: usize,
    ) -> Result<RevisionPart, Compacted> {
        self.mvcc.revision_part(keys, Moment { revision, sub: position }, self.read_limits(max_bytes))
    }

    fn read_limits(&self, bytes: usize) -> ReadLimits {
        ReadLimits { bytes, visited: self.config.max_visited_changes(), revision_bytes: usize::MAX }
    }

    /// Returns the reply that executing `op` would produce, without changing the store.
    pub fn peek(&self, op: &Op) -> Reply {
        self.clone().execute(op)
    }

    /// The buckets of keys that a state transfer between this store and `other` can leave out, found without digests.
    ///
    /// Returns the number of each bucket, and the size of the bucket's keys and values in bytes.
    pub fn equal_buckets(&self, other: &Self) -> Vec<(usize, u64)> {
        self.mvcc.equal_buckets(&other.mvcc)
    }

    /// A hash of all keys and values as of a revision, or as of the current one if `revision` is 0. Visits every key.
    pub fn hash_kv(&self, revision: i64) -> Result<Digest, KvError> {
        let revision = self.mvcc.read_revision(revision, self.mvcc.revision)?;
        let all = Interval::From(&[]);
        let effort = Effort::default();
        let keys = self.mvcc.scan(all, revision, &effort).filter_map(|history| history.at(revision));
        let add = |hasher: Hasher, kv: KeyValue| {
            let numbers = [kv.key.len() as i64, kv.value.len() as i64, kv.create_revision, kv.mod_revision];
            let hasher = numbers.into_iter().fold(hasher, |hasher, number| hasher.u64(number as u64));
            hasher.u64(kv.version as u64).u64(kv.lease as u64).bytes(&kv.key).bytes(&kv.value)
        };
        Ok(keys.fold(Hasher::new(Domain::KeyValues), add).finish())
    }

    /// The digest of the whole replicated state. The digest is the root of a Merkle tree, of which only the parts that
    /// have changed since the last call are hashed again.
    pub(crate) fn digest_with(&mut self, clients: &mut ClientTable) -> Digest {
        let tree = self.mvcc.tree.rehash();
        self.summary(clients).digest(&tree)
    }

    /// Everything that the state digest covers in addition to the keys. Hashes only what has changed since the last
    /// call.
    pub(crate) fn summary(&mut self, clients: &mut ClientTable) -> StateSummary {
        StateSummary {
            applied: self.applied,
            revision: self.mvcc.revision,
            compacted: self.mvcc.compacted,
            sweep: self.mvcc.sweep,
            alarms: self.alarms.clone(),
            auth: Arc::clone(&self.auth),
            validity: self.validity,
            votes: self.votes.clone(),
            quota: self.quota.clone(),
            settings: self.settings.clone(),
            is_space_alarm_manual: self.is_space_alarm_manual,
            sessions_opened: self.sessions.opened,
            session_uses: self.sessions.uses,
            lease_renewals: self.mvcc.leases.renewals,
            requests: clients.digests(),
            sessions: self.sessions.section_digests(),
            leases: self.mvcc.leases.section_digests(),
        }
    }
}

/// Derives the seed for session ids from the proposal that opens a session, so that different clusters use different
/// ids.
fn session_seed(Proposal { id, time, .. }: &Proposal) -> u64 {
    let numbers = [id.origin.0, id.incarnation, id.counter, time.0];
    numbers.into_iter().fold(Hasher::new(Domain::FirstSession), Hasher::u64).number()
}

/// The part of the state that is in a snapshot's manifest: counters, and the digests of larger parts, except for the
/// buckets. The order of the fields is that of the snapshot format.
#[derive(Clone, Debug, PartialEq, Eq, Encode)]
pub(crate) struct StateSummary {
    pub(crate) applied: Index,
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    pub(crate) sweep: Sweep,
    pub(crate) alarms: Alarms,
    pub(crate) auth: Arc<Auth>,
    pub(crate) sessions_opened: u64,
    pub(crate) session_uses: u64,
    pub(crate) lease_renewals: u64,
    pub(crate) validity: Validity,
    pub(crate) votes: Votes,
    pub(crate) quota: Quota,
    pub(crate) settings: Settings,
    pub(crate) is_space_alarm_manual: bool,
    pub(crate) requests: BTreeMap<u32, Digest>,
    pub(crate) sessions: BTreeMap<u64, Digest>,
    pub(crate) leases: BTreeMap<u64, Digest>,
}

impl StateSummary {
    /// Computes the digest of the store's whole state. `tree` is the root digest of the Merkle tree of its keys.
    pub(crate) fn digest(&self, tree: &Digest) -> Digest {
        Hasher::new(Domain::State).bytes(&self.to_bytes()).digest(tree).finish()
    }
}
