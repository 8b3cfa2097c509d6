//! For each check of an incoming message, a message that breaks only that check.
//!
//! The [`Forger`] has all private keys. So a lie has valid signatures wherever these are not its flaw, and stands for
//! any number of replicas that collude. Nested statements are forged by the same functions as those that stand alone.
//!
//! Hashing an oversized statement is slow. So such a lie takes as little as possible from the valid message. The same
//! statement then occurs many times, and the simulator remembers its digest.

mod accusations;
mod proofs;
mod views;

use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::machine::MAX_SHARED_BYTES;
use consensusctl_core::simulation::{Lie, LieSetup};
use consensusctl_core::{Digest, NodeId, Outcome, SecretKey, WallTime};

use crate::Pbft;
use crate::message::{
    Batch, Commit, FetchBatch, FetchState, MAX_COMMANDS, Message, NUMBERS_END, PrePrepare, Prepare,
    REQUEST_BYTES, Reply, Request, Sequence, Signed, State, Statement, View,
};
use crate::proof::{Signer, VerifiedConfiguration};

/// Invalid variants of a valid value, each with a description of what is wrong with it.
type Lies<T> = Vec<(&'static str, T)>;

/// Sequence numbers just outside the valid range.
const NO_SLOTS: [Sequence; 2] = [Sequence::ZERO, Sequence(NUMBERS_END)];

/// A digest that matches no batch or state.
const OTHER: Digest = Digest([0xee; 32]);

/// Derives invalid variants from a valid message that `from` has sent, to test the receiver's validation.
pub(super) fn lies_about(setup: &LieSetup<'_, Pbft>, from: NodeId, message: &Message) -> Vec<Lie<Message>> {
    let chain = setup.checker.configurations();
    let members = match message {
        Message::PrePrepare { pre_prepare, .. } => chain.of_view(pre_prepare.body.view),
        Message::Prepare(Signed { body: Prepare { view, .. }, .. })
        | Message::Commit(Signed { body: Commit { view, .. }, .. })
        | Message::Reply(Signed { body: Reply { view, .. }, .. })
        | Message::Disputed(Signed { body: Reply { view, .. }, .. }) => chain.of_view(*view),
        Message::ViewChange(signed) => chain.of_view(signed.body.view),
        Message::NewView(signed) => chain.of_view(signed.body.view),
        Message::Checkpoint(signed) => Some(chain.of_slot(signed.body.sequence)),
        Message::Stable(stable) => Some(chain.of_slot(stable.sequence())),
        Message::Batch { sequence, .. } => Some(chain.of_slot(*sequence)),
        _ => None,
    };
    let forger = Forger { setup, members: members.unwrap_or_else(|| chain.latest()) };
    let content = forger.content(message).into_iter().chain(forger.accusations(message));
    let mut lies: Vec<_> = content.map(|(flaw, message)| Lie { flaw, from, message }).collect();
    let mut sent_by = |flaw, from| lies.push(Lie { flaw, from, message: message.clone() });
    match message {
        Message::FetchMembers(_) | Message::Members(_) | Message::Successors(_) => {}
        _ => sent_by("another client sends it", NodeId::OPERATOR),
    }
    match (message, forger.voter_other_than(from)) {
        (Message::Status(_), Some(other)) => sent_by("another replica passes it on", other),
        (Message::Reply(reply), _) if reply.body.client != from => {
            let message = Message::Disputed(reply.clone());
            lies.push(Lie { flaw: "the reply was not to its sender", from, message });
        }
        _ => {}
    }
    // The signature of a surplus vote is not checked, because the vote is never counted.
    lies.retain(|lie| !setup.checker.is_surplus(lie.from, &lie.message));
    lies
}

/// Applies `wrap` to each invalid variant, for example to embed it in a message. The descriptions stay the same.
fn nested<T, U>(lies: Lies<T>, mut wrap: impl FnMut(T) -> U) -> Lies<U> {
    lies.into_iter().map(|(flaw, lie)| (flaw, wrap(lie))).collect()
}

/// Builds invalid messages for one configuration. It has all private keys, so it can sign in anyone's name.
struct Forger<'a> {
    setup: &'a LieSetup<'a, Pbft>,
    members: Arc<VerifiedConfiguration>,
}

impl Forger<'_> {
    fn sign<T: Statement>(&self, body: T) -> Signed<T> {
        Signer::new(body.signer(), self.setup.cluster_id, &self.setup.keys[&body.signer()]).sign(body)
    }

    /// Changes a statement, and signs it again.
    fn changed<T: Statement + Clone>(&self, signed: &Signed<T>, change: impl FnOnce(&mut T)) -> Signed<T> {
        let mut body = signed.body.clone();
        change(&mut body);
        self.sign(body)
    }

    fn voter_other_than(&self, id: NodeId) -> Option<NodeId> {
        self.members.quorum.members().iter().copied().find(|other| *other != id)
    }

    /// The signer of an oversized statement that replaces a statement of `id`. One voter stands in for all voters.
    fn stand_in(&self, id: NodeId) -> NodeId {
        if !self.members.quorum.contains(id) {
            return id;
        }
        // A voter may have a new key that this configuration does not know.
        let can_sign = |voter: &NodeId| {
            let key = self.setup.keys[voter].secret().map(SecretKey::public);
            key.as_ref() == self.members.verifier.key(*voter)
        };
        self.members.quorum.members().iter().copied().find(can_sign).unwrap_or(id)
    }

    /// Signs a request with many or large `commands`, to replace a request of `client`.
    fn large_request(&self, client: NodeId, commands: Vec<(u64, Bytes)>) -> Signed<Request> {
        self.sign(Request { client: self.stand_in(client), incarnation: 1, time: WallTime(0), commands })
    }

    /// The ids that have a key, but no vote: learners, former and later members, and clients.
    fn outsiders(&self) -> impl Iterator<Item = NodeId> {
        self.setup.keys.keys().copied().filter(|id| !self.members.quorum.contains(*id))
    }

    fn wrong_signatures<T: Statement + Clone>(&self, signed: &Signed<T>) -> Lies<Signed<T>> {
        let cluster_id = self.setup.cluster_id;
        let keys = self.setup.keys;
        let id = signed.body.signer();
        let by = |cluster_id, owner| Signer::new(id, cluster_id, &keys[&owner]).sign(signed.body.clone());
        let mut flipped = signed.clone();
        flipped.signature.0[63] ^= 1;
        let mut lies =
            vec![("a damaged signature", flipped), ("a signature for another cluster", by(!cluster_id, id))];
        lies.extend(
            self.voter_other_than(id).map(|other| ("another replica's signature", by(cluster_id, other))),
        );
        lies
    }

    /// Returns invalid variants of a signed message: some name a signer that is not a voter, and the others have wrong
    /// signatures.
    ///
    /// `replica` selects the field that names the signer.
    fn statement<T: Statement + Clone>(
        &self,
        signed: &Signed<T>,
        replica: fn(&mut T) -> &mut NodeId,
    ) -> Lies<Signed<T>> {
        let by = |id| ("a signer without a vote", self.changed(signed, |body| *replica(body) = id));
        self.outsiders().map(by).chain(self.wrong_signatures(signed)).collect()
    }

    fn in_no_slot<T: Statement + Clone>(
        &self,
        signed: &Signed<T>,
        slot: fn(&mut T) -> &mut Sequence,
    ) -> Lies<Signed<T>> {
        NO_SLOTS.map(|none| ("no such slot", self.changed(signed, |body| *slot(body) = none))).into()
    }

    fn content(&self, message: &Message) -> Lies<Message> {
        let no_slots = NO_SLOTS.map(|none| ("no such slot", none)).to_vec();
        match message {
            Message::Request(request) => nested(self.request(request), Message::Request),
            Message::PrePrepare { pre_prepare, batch } => self.proposal(pre_prepare, batch),
            Message::Prepare(prepare) => nested(self.prepare(prepare), Message::Prepare),
            Message::Commit(commit) => nested(self.commit(commit), Message::Commit),
            Message::Reply(reply) => nested(self.reply(reply, NodeId::FIRST_CLIENT), Message::Reply),
            Message::Disputed(reply) => nested(self.reply(reply, reply.body.client), Message::Disputed),
            Message::Checkpoint(checkpoint) => {
                let signers = self.statement(checkpoint, |it| &mut it.replica);
                nested(
                    [signers, self.in_no_slot(checkpoint, |it| &mut it.sequence)].concat(),
                    Message::Checkpoint,
                )
            }
            Message::Stable(stable) => {
                let empty = vec![("an empty proof", crate::message::Stable::default())];
                nested([self.stable(stable), empty].concat(), Message::Stable)
            }
            Message::ViewChange(view_change) => nested(self.view_change(view_change), Message::ViewChange),
            Message::NewView(new_view) => nested(self.new_view(new_view), Message::NewView),
            Message::Status(status) => {
                let end = Sequence(NUMBERS_END);
                let mut lies = self.wrong_signatures(status);
                lies.push(("a checkpoint that is too high", self.changed(status, |it| it.stable = end)));
                lies.push(("a slot that is too high", self.changed(status, |it| it.committed = end)));
                lies.push(("a state that is too high", self.changed(status, |it| it.fetching = end)));
                [nested(lies, Message::Status), nested(self.successors(), Message::Successors)].concat()
            }
            Message::FetchBatch(fetch) => {
                nested(no_slots, |sequence| Message::FetchBatch(FetchBatch { sequence, ..*fetch }))
            }
            Message::Batch { sequence, batch } => {
                let slots = nested(no_slots, |sequence| Message::Batch { sequence, batch: batch.clone() });
                [slots, nested(self.batch(batch), |batch| Message::Batch { sequence: *sequence, batch })]
                    .concat()
            }
            Message::FetchState(fetch) => {
                let mut lies = nested(no_slots, |sequence| FetchState { sequence, ..fetch.clone() });
                lies.push((
                    "too many shared parts",
                    FetchState { shared: vec![0; MAX_SHARED_BYTES + 1].into(), ..fetch.clone() },
                ));
                nested(lies, Message::FetchState)
            }
            Message::State(state) => {
                let mut lies = nested(no_slots, |sequence| State { sequence, ..state.clone() });
                lies.push((
                    "a piece beyond the last",
                    State { number: state.pieces, data: Some(Bytes::new()), ..*state },
                ));
                nested(lies, Message::State)
            }
            Message::Members(_) | Message::Successors(_) => nested(self.successors(), Message::Members),
            Message::Evidence(_) | Message::FetchMembers(_) | Message::Read(_) | Message::ReadReport(_) => {
                Vec::new()
            }
        }
    }

    fn request(&self, request: &Signed<Request>) -> Lies<Signed<Request>> {
        let with = |commands| self.changed(request, |it| it.commands = commands);
        let large = |commands| self.large_request(request.body.client, commands);
        let too_large = self.setup.options.max_request_bytes.max(REQUEST_BYTES) + 1;
        let mut lies = self.wrong_signatures(request);
        lies.extend([
            ("no commands", with(Vec::new())),
            (
                "too many commands",
                large((0..=MAX_COMMANDS as u64).map(|counter| (counter, Bytes::new())).collect()),
            ),
            ("too many bytes", large(vec![(1, vec![0; too_large].into())])),
            ("a counter twice", with(vec![(1, Bytes::new()); 2])),
        ]);
        let mut altered = request.clone();
        altered.body.incarnation ^= 1;
        lies.push(("the signature of another request", altered));
        lies
    }

    fn batch(&self, batch: &Batch) -> Lies<Batch> {
        let Some((last, before)) = batch.0.split_last() else { return Vec::new() };
        let mut lies = nested(self.request(last), |last| Batch([before, &[last]].concat()));
        let of_size = |bytes| self.large_request(last.body.client, vec![(1, vec![0; bytes].into())]);
        let options = self.setup.options;
        lies.push(("too many requests", Batch(vec![of_size(0); options.max_batch_requests + 1])));
        lies.push(("too many bytes in a batch", Batch(vec![of_size(options.max_batch_bytes / 2 + 1); 2])));
        lies
    }

    fn pre_prepare(&self, pre_prepare: &Signed<PrePrepare>) -> Lies<Signed<PrePrepare>> {
        let mut lies = self.wrong_signatures(pre_prepare);
        let by = |backup| ("a PRE-PREPARE of a backup", self.changed(pre_prepare, |it| it.replica = backup));
        lies.extend(self.voter_other_than(pre_prepare.body.replica).map(by));
        lies
    }

    fn proposal(&self, pre_prepare: &Signed<PrePrepare>, batch: &Batch) -> Lies<Message> {
        let mut alone =
            [self.pre_prepare(pre_prepare), self.in_no_slot(pre_prepare, |it| &mut it.sequence)].concat();
        if !batch.is_null() {
            alone.push(("the digest of another batch", self.changed(pre_prepare, |it| it.digest = OTHER)));
        }
        let of_batch = |batch: Batch| Message::PrePrepare {
            pre_prepare: self.changed(pre_prepare, |it| it.digest = batch.digest()),
            batch,
        };
        let alone = nested(alone, |pre_prepare| Message::PrePrepare { pre_prepare, batch: batch.clone() });
        [alone, nested(self.batch(batch), of_batch)].concat()
    }

    fn prepare(&self, prepare: &Signed<Prepare>) -> Lies<Signed<Prepare>> {
        let primary = self.members.quorum.primary(prepare.body.view);
        let by_primary = vec![("a PREPARE of the primary", self.changed(prepare, |it| it.replica = primary))];
        [
            self.statement(prepare, |it| &mut it.replica),
            self.in_no_slot(prepare, |it| &mut it.sequence),
            by_primary,
        ]
        .concat()
    }

    fn commit(&self, commit: &Signed<Commit>) -> Lies<Signed<Commit>> {
        let Commit { view, sequence, digest, replica } = commit.body;
        let signature = self.sign(Prepare { view, sequence, digest, replica }).signature;
        let mut lies =
            [self.statement(commit, |it| &mut it.replica), self.in_no_slot(commit, |it| &mut it.sequence)]
                .concat();
        lies.push(("the signature of a PREPARE", Signed { signature, ..*commit }));
        let unknown = View::first_after(view.config_index().next());
        if self.setup.checker.configurations().of_view(unknown).is_none() {
            lies.push(("a view that no members had", self.changed(commit, |it| it.view = unknown)));
        }
        lies
    }

    /// Returns invalid variants of a REPLY. The oversized variant is addressed to `client`.
    fn reply(&self, reply: &Signed<Reply>, client: NodeId) -> Lies<Signed<Reply>> {
        /// A number of results that exceeds the limit for one REPLY.
        const TOO_MANY: u64 = 16_385;
        let with = |results| self.changed(reply, |it| it.results = results);
        let oversized = Reply {
            view: View::first_after(reply.body.view.config_index()),
            client,
            incarnation: 1,
            results: (0..TOO_MANY).map(|counter| (counter, Outcome::Forgotten)).collect(),
            replica: self.stand_in(reply.body.replica),
            history: reply.body.history,
        };
        let mut lies = self.statement(reply, |it| &mut it.replica);
        lies.extend([
            ("another history of the members", self.changed(reply, |it| it.history = OTHER)),
            ("no results", with(Vec::new())),
            ("a result twice", with(vec![(1, Outcome::Forgotten); 2])),
            ("too many results", self.sign(oversized)),
        ]);
        lies
    }
}
