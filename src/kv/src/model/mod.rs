//! A second implementation of the store's rules, to judge its answers, and a generator of requests.
//!
//! The [`Model`] is as simple as possible and slow: it keeps a complete map for every revision that can still be read,
//! and shares no decision with the store. Unit tests compare the two with
//! random operations, and the simulator judges the answers in its runs by the model. Otherwise, a wrong answer that all
//! replicas give would look right.
//!
//! A few things are the store's own choice, so the model takes them from the answer that it judges: the id of the first
//! session, the progress of a compaction, a digest, and whether a command just exceeds a limit of its work.
//!
//! The other files extend [`Model`], so they and this one import each other.

mod form;
pub(crate) mod generator;
mod keys;
mod sessions;
mod users;

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::{Configuration, Encode as _, FaultModel, Index, NodeId};
use form::{check, most_examined};
use keys::{KeySpace, ModelLease};
use sessions::Sessions;
use users::{Users, require};

use crate::hash::{Domain, EMPTY, Hasher};
use crate::session::Owner;
use crate::{
    Alarm, AlarmKind, AlarmOp, AlarmResponse, AuthResponse, AuthResult, Change, Command, CompactionResponse,
    Credential, Delegation, KvError, LeaseOp, Maintenance, MembershipResponse, Op, OpenSessionResponse,
    Payload, PinSnapshotResponse, Read, Renewal, Reply, Response, Setting, Store, StoreConfig, Vote,
};

/// By how many bytes the model lets a result of the real store exceed the size limit.
///
/// A tolerance is needed because the store counts only the key-value pairs of a read, not the response's other fields.
const RESULT_TOLERANCE: usize = 256;

/// A simple, slow reference implementation of the store, against which tests check the store's replies. It keeps a full
/// copy of the keys for every readable revision.
#[derive(Clone, Debug)]
pub struct Model {
    config: StoreConfig,
    applied: Index,
    /// The total size in bytes of the replies that replicas cache for the log slot being executed.
    slot_bytes: usize,
    states: BTreeMap<i64, KeySpace>,
    compacted: i64,
    /// All changes so far.
    changes: Vec<Change>,
    /// The position in `changes` at which the changes of the last operation begin.
    last_changes: usize,
    leases: BTreeMap<i64, ModelLease>,
    /// The sequence number of the most recent lease renewal. All leases share one sequence.
    renewals: u64,
    sessions: Sessions,
    users: Users,
    alarms: BTreeSet<Alarm>,
    /// Whether a client has raised the alarm `NOSPACE`.
    is_space_alarm_manual: bool,
    votes: BTreeMap<NodeId, Vote>,
    quota: Option<u64>,
    /// The latest quota for which more members than may be faulty have voted at least as much.
    agreed_quota: Option<u64>,
    quota_setting: Option<u64>,
    /// The memory that all puts so far can have taken, in bytes. The store is never larger.
    charged: u64,
    quota_votes: BTreeMap<NodeId, u64>,
    /// The bytes that the model has freed by compactions which may still be in progress in the real store. The store
    /// compacts in steps, so it may still count this memory.
    unswept: u64,
}

impl Default for Model {
    fn default() -> Self {
        Self::with_config(StoreConfig::default())
    }
}

impl Model {
    /// A model of the store in a cluster with this config.
    pub fn with_config(config: StoreConfig) -> Self {
        Self {
            config,
            applied: Index::ZERO,
            slot_bytes: 0,
            states: BTreeMap::from([(1, KeySpace::new())]),
            compacted: -1,
            changes: Vec::new(),
            last_changes: 0,
            leases: BTreeMap::new(),
            renewals: 0,
            sessions: Sessions::default(),
            users: Users::default(),
            alarms: BTreeSet::new(),
            is_space_alarm_manual: false,
            votes: BTreeMap::new(),
            quota: None,
            agreed_quota: None,
            quota_setting: None,
            charged: 0,
            quota_votes: BTreeMap::new(),
            unswept: 0,
        }
    }

    /// Tells the model that `delegation` was signed by the owner of the public key `signer`.
    ///
    /// The model treats any delegation that was not registered in this way as forged.
    pub fn learn(&mut self, delegation: &Delegation, signer: [u8; 32]) {
        self.users.signers.insert(delegation.to_bytes(), signer);
    }

    /// Applies a membership change.
    pub fn reconfigure(&mut self, configuration: &Configuration, fault_model: FaultModel) {
        let trusts_nodes = fault_model == FaultModel::Crash;
        let faulty = self.faulty();
        let members: Vec<_> =
            configuration.ids().filter(|id| trusts_nodes || configuration.is_voter(*id)).collect();
        self.leases.values_mut().for_each(|lease| lease.voters.retain(|voter| members.contains(voter)));
        let was_agreed = self.agreed(|vote| vote.no_space) == Some(true);
        self.votes.retain(|voter, _| members.contains(voter));
        self.quota_votes.retain(|voter, _| members.contains(voter));
        let expiry_votes = if trusts_nodes { 1 } else { members.len().div_ceil(3) };
        self.config = StoreConfig { members: members.into(), expiry_votes, trusts_nodes, ..self.config };
        self.count_quota_votes(faulty.max(self.faulty()));
        self.recount_space_votes(was_agreed);
    }

    fn recount_space_votes(&mut self, was_agreed: bool) {
        if was_agreed && self.agreed(|vote| vote.no_space) != Some(true) {
            self.alarms.remove(&Alarm { kind: AlarmKind::NoSpace, member: NodeId::ZERO });
            self.is_space_alarm_manual = false;
        }
    }

    fn count_quota_votes(&mut self, faulty: usize) {
        let votes = || self.quota_votes.values().copied();
        let is_agreed = |quota: &u64| votes().filter(|vote| vote <= quota).count() > faulty;
        self.quota = votes().filter(is_agreed).min().or(self.quota);
        if self.quota.is_some_and(|quota| votes().filter(|vote| *vote >= quota).count() > faulty) {
            self.agreed_quota = self.quota;
        }
    }

    /// The quota that is in effect, in bytes.
    pub fn quota(&self) -> Option<u64> {
        self.quota_setting.or(self.quota)
    }

    /// The quota in bytes that a member without a configured quota must adopt, if the cluster has agreed on one.
    pub fn agreed_quota(&self) -> Option<u64> {
        self.agreed_quota
    }

    /// Compares the lease renewals and the votes of `store`, on which its members act. Names the first that differ.
    pub fn differing_upkeep(&self, store: &Store) -> Option<&'static str> {
        let is_known = |renewal: Renewal| {
            self.leases
                .get(&renewal.lease)
                .is_some_and(|lease| (lease.renewal, lease.ttl) == (renewal.number, renewal.ttl))
        };
        let known = store
            .leases()
            .renewed_after(0)
            .try_fold(0, |count, renewal| is_known(renewal).then_some(count + 1));
        if known != Some(self.leases.len()) {
            return Some("renewals");
        }
        for (id, lease) in &self.leases {
            let mut members = self.config.members.iter().enumerate();
            if members.any(|(place, it)| store.leases().has_vote(*id, place) != lease.voters.contains(it)) {
                return Some("votes to expire leases");
            }
        }
        let differs = |id: &NodeId| {
            store.vote_of(*id) != self.votes.get(id).copied().unwrap_or_default()
                || store.quota_of(*id) != self.quota_votes.get(id).copied()
        };
        self.config.members.iter().any(differs).then_some("votes")
    }

    /// Models restoring the store as the initial state of a new cluster, like
    /// [`Store::for_new_cluster`](crate::Store::for_new_cluster).
    pub fn restore(&mut self, cluster_id: u64, index: Index) {
        self.applied = index;
        self.users.validity = self.users.validity.next_epoch(cluster_id);
        self.sessions = Sessions::default();
        self.alarms.clear();
        self.votes.clear();
        self.quota = None;
        self.agreed_quota = None;
        self.quota_votes.clear();
        self.leases.values_mut().for_each(|lease| lease.voters.clear());
    }

    /// Models the jump of a restored store to `revision`. With `mark_compacted`, no earlier revision stays readable.
    pub fn skip_to(&mut self, revision: i64, mark_compacted: bool) {
        let keys = self.newest().1.clone();
        self.states.insert(revision, keys);
        if mark_compacted {
            // This fails only if the revision is compacted already.
            let _ = self.compact(revision);
        }
    }

    /// Begins the slot at `index`, to which the following commands belong.
    pub fn begin_slot(&mut self, index: Index) {
        self.applied = index;
        self.slot_bytes = 0;
    }

    /// The number of the last change.
    pub fn revision(&self) -> i64 {
        self.newest().0
    }

    /// The oldest revision that can be read; -1 before the first compaction.
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// All changes so far, in order.
    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    /// What the last operation changed, in order.
    pub fn last_changes(&self) -> &[Change] {
        &self.changes[self.last_changes..]
    }

    /// Executes an operation of an anonymous caller, and returns the answer that a store must give.
    pub fn execute(&mut self, op: &Op) -> Reply {
        let command = Command { session: None, op: op.clone() };
        self.apply(NodeId::ZERO, &command.into(), &Err(KvError::Malformed))
    }

    /// Executes a proposal from the node or client `origin`, and returns the correct reply.
    ///
    /// `actual` is the real store's reply, from which the model copies the details that the store is free to choose.
    pub fn apply(&mut self, origin: NodeId, payload: &Payload, actual: &Reply) -> Reply {
        self.last_changes = self.changes.len();
        let reply = self.apply_payload(origin, payload, actual);
        self.keep(reply)
    }

    /// Returns the expected reply to a proposal that cannot be decoded as a command: `KvError::Malformed`.
    pub fn refuse(&mut self) -> Reply {
        self.keep(Err(KvError::Malformed))
    }

    fn keep(&mut self, reply: Reply) -> Reply {
        self.slot_bytes += if self.config.trusts_nodes { 0 } else { reply.to_bytes().len() };
        reply
    }

    fn apply_payload(&mut self, origin: NodeId, payload: &Payload, actual: &Reply) -> Reply {
        match payload {
            Payload::Client(credential, command) => self.command(origin, credential, command, actual),
            Payload::Maintenance(maintenance) => self.maintain(origin, maintenance, actual),
            Payload::MembershipChange(change) => {
                require(self.config.trusts_nodes || change.signature.is_some(), KvError::Malformed)?;
                Ok(Response::MembershipChange(MembershipResponse { revision: self.revision() }))
            }
        }
    }

    /// Returns the correct reply to a read between two slots. `actual` is the real store's reply, from which the model
    /// copies the details that the store is free to choose.
    pub fn read(&mut self, Read { credential, op }: &Read, actual: &Reply) -> Reply {
        self.last_changes = self.changes.len();
        self.slot_bytes = 0;
        self.admit(credential, None, op)?;
        require(op.is_read_only(), KvError::Malformed)?;
        self.execute_admitted(op, None, actual)
    }

    fn owner(&self, user: Option<&str>) -> Owner {
        user.map(|user| {
            Hasher::new(Domain::Owner).bytes(&self.users.salt_of(user)).bytes(user.as_bytes()).finish()
        })
    }

    fn command(
        &mut self,
        origin: NodeId,
        credential: &Credential,
        command: &Command,
        actual: &Reply,
    ) -> Reply {
        let user = self.admit(credential, Some(origin), &command.op)?;
        let owner = self.owner(user);
        if let Some(reply) = command.session.and_then(|tag| self.sessions.answer(tag, owner, &self.config)) {
            return reply;
        }
        let reply = self.execute_admitted(&command.op, user, actual);
        command.session.inspect(|tag| self.sessions.executed(*tag, &reply, &self.config));
        reply
    }

    fn execute_admitted(&mut self, op: &Op, user: Option<&str>, actual: &Reply) -> Reply {
        check(op, self.config.max_scans)?;
        self.check_alarms(op)?;
        self.check_quota(op, actual)?;
        let revision = self.revision();
        let most = self.config.max_result_bytes;
        let fitting = |it: Response| require(it.bytes() <= most, KvError::ResultTooLarge).map(|()| it);
        match (op, actual) {
            (_, Err(KvError::SlotResultsTooLarge))
                if op.is_read_only() || matches!(op, Op::DeleteRange(_) | Op::Txn(_)) =>
            {
                let response = self.clone().execute_admitted(op, user, &Err(KvError::Malformed))?;
                require(response.bytes() <= self.room(), KvError::SlotResultsTooLarge).map(|()| response)
            }
            (Op::Txn(txn), Err(KvError::TooManyOps))
                if most_examined(txn, &self.changes) > self.config.max_examined =>
            {
                actual.clone()
            }
            (Op::Range(_) | Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_), _) => {
                let tolerance = if actual.is_ok() { RESULT_TOLERANCE } else { 0 };
                self.execute_on_keys(op, most + tolerance)
            }
            (Op::Compact(request), _) => self.compact(request.revision).map(|()| self.compaction(actual)),
            (Op::ContinueCompaction, _) => Ok(self.compaction(actual)),
            (Op::OpenSession, _) => {
                let first = if let Ok(Response::OpenSession(opened)) = actual { opened.session } else { 1 };
                let session = self.sessions.open(self.owner(user), first, &self.config);
                Ok(Response::OpenSession(OpenSessionResponse { revision, session }))
            }
            (Op::Lease(op), _) => self.lease(op, user).and_then(fitting),
            (Op::Alarm(op), _) => {
                self.is_space_alarm_manual |=
                    *op == AlarmOp::Raise(Alarm { kind: AlarmKind::NoSpace, member: NodeId::ZERO });
                self.alarm(*op).and_then(fitting)
            }
            (Op::Auth(op), _) => fitting(Response::Auth(AuthResponse { revision, result: self.auth(op)? })),
            (Op::Configure(change), _) => {
                require(
                    change.value.is_none_or(|it| change.setting.range().contains(&it)),
                    KvError::Malformed,
                )?;
                if change.setting == Setting::QuotaBytes {
                    self.quota_setting = change.value;
                }
                Ok(Response::Auth(AuthResponse { revision, result: AuthResult::Done }))
            }
            (Op::PinSnapshot, Ok(Response::PinSnapshot(pinned))) => {
                Ok(Response::PinSnapshot(PinSnapshotResponse { revision, digest: pinned.digest }))
            }
            (Op::PinSnapshot, _) => {
                Ok(Response::PinSnapshot(PinSnapshotResponse { revision, digest: EMPTY }))
            }
        }
    }

    /// Returns the size limit for the next command's result, in bytes.
    ///
    /// The commands of a log slot share one budget, but a small result is allowed even after that budget is used up.
    fn room(&self) -> usize {
        let most = self.config.max_result_bytes;
        most.saturating_sub(self.slot_bytes).max(most / 960)
    }

    fn compact(&mut self, revision: i64) -> Result<(), KvError> {
        require(revision > self.compacted, KvError::Compacted)?;
        require(revision <= self.revision(), KvError::FutureRevision)?;
        let (_, before) = self.size();
        self.compacted = revision;
        let oldest = self.states.range(..=revision).next_back().map_or(revision, |(at, _)| *at);
        self.states.retain(|kept, _| *kept >= oldest);
        self.unswept += before - self.size().1;
        if self.agreed(|vote| vote.no_space) != Some(true) {
            self.votes.values_mut().for_each(|vote| vote.no_space = false);
        }
        Ok(())
    }

    fn compaction(&mut self, actual: &Reply) -> Response {
        let pending = matches!(actual, Ok(Response::Compact(CompactionResponse { pending: true, .. })));
        if actual.is_ok() && !pending {
            self.unswept = 0;
        }
        Response::Compact(CompactionResponse { revision: self.revision(), pending })
    }

    fn maintain(&mut self, member: NodeId, maintenance: &Maintenance, actual: &Reply) -> Reply {
        require(self.config.members.contains(&member), KvError::PermissionDenied)?;
        let revision = self.revision();
        let done = Ok(Response::Auth(AuthResponse { revision, result: AuthResult::Done }));
        match *maintenance {
            Maintenance::ExpireLeases(ref votes) => Ok(self.expire(member, votes)),
            Maintenance::Compact(before) => {
                require(!self.has_alarm(AlarmKind::Corrupt), KvError::Corrupt)?;
                self.votes.entry(member).or_default().compact = before.min(revision);
                if let Some(agreed) =
                    self.agreed(|vote| vote.compact).filter(|at| *at > self.compacted.max(0))
                {
                    self.compact(agreed)?;
                }
                Ok(self.compaction(actual))
            }
            Maintenance::ContinueCompaction => Ok(self.compaction(actual)),
            Maintenance::NoSpace => {
                self.votes.entry(member).or_default().no_space = true;
                if self.agreed(|vote| vote.no_space) != Some(true) {
                    return Ok(Response::Alarm(AlarmResponse { revision, alarms: Vec::new() }));
                }
                self.alarm(AlarmOp::Raise(Alarm { kind: AlarmKind::NoSpace, member: NodeId::ZERO }))
            }
            Maintenance::EndSpaceAlarm => {
                let alarms = self.end_space_alarm(actual).into_iter().collect();
                Ok(Response::Alarm(AlarmResponse { revision, alarms }))
            }
            Maintenance::Quota(bytes) => {
                self.quota_votes.insert(member, bytes);
                self.count_quota_votes(self.faulty());
                done
            }
            Maintenance::Raise(alarm) => {
                require(self.config.trusts_nodes, KvError::PermissionDenied)?;
                self.alarm(AlarmOp::Raise(alarm))
            }
            Maintenance::Time(now) => {
                self.votes.entry(member).or_default().time = now;
                let agreed = self.agreed(|vote| vote.time).unwrap_or_default();
                self.users.validity.clock = self.users.validity.clock.max(agreed);
                done
            }
            Maintenance::Withdraw => {
                let was_agreed = self.agreed(|vote| vote.no_space) == Some(true);
                self.votes.remove(&member);
                self.recount_space_votes(was_agreed);
                done
            }
        }
    }

    /// Returns the highest value of `field` that the votes of at least f + 1 members reach or exceed, if any. Here, f
    /// is the number of members that may be faulty.
    fn agreed<T: Ord + Copy>(&self, field: fn(&Vote) -> T) -> Option<T> {
        let supporters = |value: &T| self.votes.values().filter(|vote| field(vote) >= *value).count();
        self.votes.values().map(field).filter(|value| supporters(value) > self.faulty()).max()
    }

    fn faulty(&self) -> usize {
        self.config.members.len().saturating_sub(1) / if self.config.trusts_nodes { 2 } else { 3 }
    }

    /// Refuses puts that could exceed the quota, and raises the alarm `NOSPACE`.
    ///
    /// The real store may still count memory that a pending compaction will free. If that memory decides the outcome,
    /// the model follows the store's reply, `actual`.
    fn check_quota(&mut self, op: &Op, actual: &Reply) -> Result<(), KvError> {
        let cost = self.cost(op);
        self.charged += cost;
        let Some(quota) = self.quota().filter(|quota| cost > 0 && *quota < self.charged) else {
            return Ok(());
        };
        let unswept = if *actual == Err(KvError::NoSpace) { self.unswept } else { 0 };
        if self.size().1 + unswept + cost <= quota {
            return Ok(());
        }
        self.alarms.insert(Alarm { kind: AlarmKind::NoSpace, member: NodeId::ZERO });
        Err(KvError::NoSpace)
    }

    /// Ends the alarm `NOSPACE` if it has lost its cause. As in [`Self::check_quota`], a pending compaction may leave that open.
    fn end_space_alarm(&mut self, actual: &Reply) -> Option<Alarm> {
        let has_stayed = matches!(actual, Ok(Response::Alarm(response)) if response.alarms.is_empty());
        let memory = self.size().1 + if has_stayed { self.unswept } else { 0 };
        let is_full = self.quota().is_some_and(|quota| memory > quota / 4 * 3);
        if is_full || self.is_space_alarm_manual || self.agreed(|vote| vote.no_space) == Some(true) {
            return None;
        }
        self.alarms.take(&Alarm { kind: AlarmKind::NoSpace, member: NodeId::ZERO })
    }

    fn alarm(&mut self, op: AlarmOp) -> Reply {
        let alarms = match op {
            AlarmOp::Raise(alarm) => {
                require(
                    alarm.member.0 == 0 || self.config.members.contains(&alarm.member),
                    KvError::MemberNotFound,
                )?;
                self.alarms.insert(alarm);
                vec![alarm]
            }
            AlarmOp::Disarm(alarm) => {
                if alarm.kind == AlarmKind::NoSpace && alarm.member == NodeId::ZERO {
                    self.is_space_alarm_manual = false;
                    self.votes.values_mut().for_each(|vote| vote.no_space = false);
                }
                self.alarms.take(&alarm).into_iter().collect()
            }
            AlarmOp::List => self.alarms.iter().copied().collect(),
        };
        Ok(Response::Alarm(AlarmResponse { revision: self.revision(), alarms }))
    }

    fn has_alarm(&self, kind: AlarmKind) -> bool {
        self.alarms.contains(&Alarm { kind, member: NodeId::ZERO })
    }

    /// Fails if an active alarm forbids `op`. `Corrupt` forbids adding and removing data, and `NoSpace` forbids adding
    /// data.
    fn check_alarms(&self, op: &Op) -> Result<(), KvError> {
        let (adds, removes) = match op {
            Op::Put(_) | Op::Lease(LeaseOp::Grant { .. }) => (true, false),
            Op::DeleteRange(_) | Op::Compact(_) | Op::Lease(LeaseOp::Revoke(_)) => (false, true),
            Op::Txn(txn) => keys::writes(txn),
            _ => (false, false),
        };
        require(!(self.has_alarm(AlarmKind::Corrupt) && (adds || removes)), KvError::Corrupt)?;
        require(!(self.has_alarm(AlarmKind::NoSpace) && adds), KvError::NoSpace)
    }
}
