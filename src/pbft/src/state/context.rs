//! What all parts of a replica share: its identity and settings, the time, its disk, and sending to other replicas.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::transport::{Lane, Paths};
use consensusctl_core::{
    Configuration, Digest, Keys, Lsn, NodeId, Outgoing, Output, SecretKey, Setup, Time, TrustedCheckpoint,
};

use super::disk::ReplicaDisk;
use super::patience::Patience;
use super::record::Record;
use crate::message::{
    Commit, ConfigurationCertificate, Message, PrePrepare, Prepare, Sequence, Signed, Statement, View,
};
use crate::options::Options;
use crate::proof::{
    ConfigurationChain, Quorum, ReachedQuorums, Signer, VerifiedConfiguration, VoteUse, digest_of,
};

/// For how long a link's report of a queued message applies. A link repeats the report twice within this time.
const QUEUE_REPORT_LIFETIME: Duration = Duration::from_millis(50);

/// The actions that a replica requests.
pub(crate) type Out = Output<Message, Record>;

/// Whether a message had an effect. The error is the reason why it was ignored.
pub(crate) type Handled<T = ()> = Result<T, &'static str>;

/// What all parts of a replica share. Only the replica itself changes the time.
#[derive(Debug)]
pub(crate) struct ReplicaContext {
    pub(crate) id: NodeId,
    /// The members that vote.
    pub(crate) quorum: Quorum,
    /// All members: those that vote, and learners.
    pub(crate) configuration: Arc<Configuration>,
    /// The cluster's successive membership configurations, up to the current one.
    pub(crate) configurations: ConfigurationChain,
    /// Whether the current configuration lists this replica's public key under its id. It does not after the replica
    /// has changed its key, until a membership change registers the new key.
    has_known_key: bool,
    /// Whether this replica must no longer sign with its key, because it has lost data and could contradict what it
    /// signed before.
    pub(crate) key_is_spent: bool,
    /// When this replica learned about the current members.
    pub(crate) members_since: Time,
    /// The pending next configuration. It is set once this replica has executed a membership change, and cleared when a
    /// stable checkpoint certifies the change.
    pub(crate) successor: Option<Arc<Configuration>>,
    pub(crate) options: Options,
    pub(crate) signer: Signer,
    pub(crate) keys: Keys,
    /// The time of the last input.
    pub(crate) now: Time,
    pub(crate) disk: ReplicaDisk,
    /// What the links to the other replicas have reported.
    pub(crate) paths: Paths,
    pub(crate) patience: Patience,
    pub(crate) reached_quorums: ReachedQuorums,
    /// This replica's own votes that count once their records are durable.
    votes: VecDeque<(Lsn, OwnVote)>,
}

/// One of this replica's own votes, whose record is still being written.
#[derive(Clone, Debug)]
pub(crate) enum OwnVote {
    /// The primary's PRE-PREPARE for a slot.
    PrePrepare(Sequence),
    /// A backup's PREPARE for a PRE-PREPARE that it accepted.
    Prepare(Signed<Prepare>),
    /// This replica's COMMIT for a slot that has a prepared certificate.
    Commit(Signed<Commit>),
    Checkpoint(Sequence),
    ViewChange(View),
}

/// A replica's current view, and the low and high water marks that bound the sequence numbers it accepts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    pub(crate) view: View,
    /// Whether the replica has entered `view`, as opposed to waiting for the NEW-VIEW.
    pub(crate) active: bool,
    /// The low water mark h: the sequence number of the last stable checkpoint.
    pub(crate) low_water_mark: Sequence,
    /// The high water mark: H = h + L, the last stable checkpoint plus the window (TOCS §4.3).
    pub(crate) high_water_mark: Sequence,
}

impl Position {
    /// Whether `sequence` is above the low water mark and at most the high water mark.
    pub(crate) fn is_in_window(&self, sequence: Sequence) -> bool {
        self.low_water_mark < sequence && sequence <= self.high_water_mark
    }

    /// Whether this replica is the primary of the view, and the view is installed.
    pub(crate) fn is_primary(&self, ctx: &ReplicaContext) -> bool {
        self.active && ctx.quorum.primary(self.view) == ctx.id && !ctx.is_recovering()
    }

    /// The distance between the low and the high water mark (L in the PBFT paper).
    pub(crate) fn window(&self) -> u64 {
        self.high_water_mark.0 - self.low_water_mark.0
    }

    /// Returns the sequence number up to which the replica gives up on undecided slots, except those that are among the
    /// next to execute.
    ///
    /// This is the low water mark minus twice the window size.
    pub(crate) fn lost(&self) -> Sequence {
        Sequence(self.low_water_mark.0.saturating_sub(2 * self.window()))
    }
}

/// Whether the public key that `members` lists for `id` matches the secret key in `keys`.
fn knows_owner(members: &VerifiedConfiguration, id: NodeId, keys: &Keys) -> bool {
    let own = keys.secret().map(SecretKey::public);
    own.is_some() && members.verifier.key(id).copied() == own
}

impl ReplicaContext {
    /// Creates the context of a starting replica, using the latest of `configurations` as its membership.
    pub(crate) fn new(setup: &Setup<Options>, configurations: ConfigurationChain, disk: ReplicaDisk) -> Self {
        let latest = configurations.latest();
        Self {
            id: setup.id,
            quorum: latest.quorum.clone(),
            configuration: Arc::clone(&latest.configuration),
            configurations,
            successor: None,
            has_known_key: knows_owner(&latest, setup.id, &setup.keys),
            key_is_spent: setup.key_is_spent,
            members_since: setup.now,
            options: setup.options.clone(),
            signer: Signer::new(setup.id, setup.cluster_id, &setup.keys),
            keys: setup.keys.clone(),
            now: setup.now,
            disk,
            paths: Paths::default(),
            patience: Patience::default(),
            reached_quorums: ReachedQuorums::default(),
            votes: VecDeque::new(),
        }
    }

    /// Chooses the trusted checkpoint against which a starting replica verifies membership changes.
    ///
    /// A joining replica uses the checkpoint from its cluster file. An existing member relies on its own log instead,
    /// because the others may need its vote to complete a membership change.
    ///
    /// In both cases, `min_faults` is set to zero, so that the replica accepts any change that the operator has signed.
    pub(crate) fn choose_checkpoint(&self) {
        let given =
            if self.has_known_key { TrustedCheckpoint::default() } else { self.configurations.trusted() };
        self.configurations.trust(TrustedCheckpoint { min_faults: 0, ..given });
    }

    /// Appends a record to the log, and returns its number. Anything that depends on the record must wait until that
    /// number is durable.
    pub(crate) fn write(&mut self, record: Record, out: &mut Out) -> Lsn {
        self.disk.write(self.now, record, &mut out.records)
    }

    /// Writes a record again, so that the log can delete the part with the first copy.
    pub(crate) fn write_again(&mut self, record: Record, out: &mut Out) {
        self.disk.write_again(self.now, record, &mut out.records);
    }

    pub(crate) fn send(&self, to: NodeId, message: Message, after: Lsn, out: &mut Out) {
        out.messages.push(Outgoing { to, message, after: self.disk.after(after) });
    }

    /// Sends a message again. A message whose record is not durable yet is not repeated, because its first copy is
    /// still waiting to be sent. Repeating the message would only fill the queue behind a disk that stalls.
    pub(crate) fn send_again(&self, to: NodeId, message: Message, lsn: Lsn, out: &mut Out) {
        if self.disk.is_durable(lsn) {
            self.send(to, message, lsn, out);
        }
    }

    /// Whether a message for `to` still waits on this host to leave on `lane`.
    pub(crate) fn is_queued(&self, to: NodeId, lane: Lane) -> bool {
        self.paths.to(to).last_queued(lane).is_some_and(|seen| self.now.since(seen) < QUEUE_REPORT_LIFETIME)
    }

    /// Sends to all other replicas, including learners.
    pub(crate) fn broadcast(&self, message: &Message, after: Lsn, out: &mut Out) {
        for to in self.others() {
            self.send(to, message.clone(), after, out);
        }
    }

    /// All other replicas.
    pub(crate) fn others(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.configuration.ids().filter(|id| *id != self.id)
    }

    /// Whether this replica is a member. Nobody accepts requests from a replica that is not a member.
    pub(crate) fn is_member(&self) -> bool {
        self.configuration.get(self.id).is_some() && !self.is_recovering()
    }

    /// Whether this replica votes. Replicas without a vote follow what is decided, but sign nothing.
    pub(crate) fn is_voter(&self) -> bool {
        self.quorum.contains(self.id) && !self.is_recovering()
    }

    /// Whether this replica is waiting for a membership change to register its new key.
    ///
    /// This happens after it has lost data or changed its key. Until the key is registered, the replica cannot act as a
    /// member.
    pub(crate) fn is_recovering(&self) -> bool {
        self.key_is_spent || !self.has_known_key && self.configuration.get(self.id).is_some()
    }

    /// Whether the configuration that `view` belongs to lists this replica with its current signing key.
    pub(crate) fn has_key_of(&self, view: View) -> bool {
        self.configurations.of_view(view).is_some_and(|members| knows_owner(&members, self.id, &self.keys))
    }

    /// Decides how a vote from the peer `from` may be used, and fails if the vote is forged. Returns
    /// [`VoteUse::Counts`] for a message that is no vote.
    ///
    /// The checker may have skipped the signature of a vote that is no longer surplus. So the verifier is asked again,
    /// which costs only a hash if the checker has verified the signature.
    pub(crate) fn vote_use(&self, from: NodeId, message: &Message) -> Handled<VoteUse> {
        if self.reached_quorums.is_surplus(from, message) {
            return Ok(VoteUse::Surplus);
        }
        let is_genuine = match message {
            Message::Prepare(prepare) => self.is_genuine(prepare.body.view, prepare),
            Message::Commit(commit) => self.is_genuine(commit.body.view, commit),
            _ => true,
        };
        if is_genuine { Ok(VoteUse::Counts) } else { Err("its signature is invalid") }
    }

    fn is_genuine<T: Statement>(&self, view: View, vote: &Signed<T>) -> bool {
        self.configurations.of_view(view).is_some_and(|members| members.verifier.verify_once(vote))
    }

    /// The PREPARE that follows from an accepted PRE-PREPARE. It has the same bytes each time.
    pub(crate) fn own_prepare(&self, pre_prepare: &PrePrepare) -> Signed<Prepare> {
        let PrePrepare { view, sequence, digest, .. } = *pre_prepare;
        self.signer.sign(Prepare { view, sequence, digest, replica: self.id })
    }

    /// Creates and signs this replica's COMMIT for the given view, sequence number and digest.
    pub(crate) fn own_commit(&self, view: View, sequence: Sequence, digest: Digest) -> Signed<Commit> {
        self.signer.sign(Commit { view, sequence, digest, replica: self.id })
    }

    /// Whether this is the id of another replica.
    pub(crate) fn is_peer(&self, id: NodeId) -> bool {
        id != self.id && self.configuration.get(id).is_some()
    }

    /// The member that follows `id`, skipping this replica.
    pub(crate) fn next_peer(&self, id: NodeId) -> NodeId {
        let later = self.others().filter(|member| *member > id);
        later.chain(self.others()).next().unwrap_or(self.id)
    }

    /// Switches to the configuration in `next`, which must have been verified.
    pub(crate) fn reconfigure(&mut self, next: ConfigurationCertificate) {
        let latest = self.configurations.add(next);
        self.quorum = latest.quorum.clone();
        self.configuration = Arc::clone(&latest.configuration);
        // A successor from a snapshot may be several changes ahead, and then also ends this configuration.
        self.successor.take_if(|successor| successor.index <= latest.configuration.index);
        self.members_since = self.now;
        self.has_known_key = knows_owner(&latest, self.id, &self.keys);
        self.votes.clear();
        self.paths.retain(|id| latest.configuration.get(id).is_some());
    }

    /// Returns the digest of the configuration in effect after slot `sequence`. A CHECKPOINT for that slot carries this
    /// digest.
    pub(crate) fn configuration_digest(&self, sequence: Sequence) -> Digest {
        match &self.successor {
            Some(next) if sequence == next.index.into() => digest_of(next),
            _ => self.configurations.of_slot(sequence.next()).digest,
        }
    }

    /// Queues this replica's own `vote`, to be counted once the log record `lsn` is durable.
    pub(crate) fn count_once_durable(&mut self, lsn: Lsn, vote: OwnVote) {
        self.votes.push_back((lsn, vote));
    }

    /// The next of this replica's own votes whose record is durable.
    pub(crate) fn next_durable_vote(&mut self) -> Option<OwnVote> {
        self.votes.pop_front_if(|(needed, _)| self.disk.is_durable(*needed)).map(|(_, vote)| vote)
    }
}
