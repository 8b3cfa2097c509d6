//! A replica that sends almost correct messages.

use std::sync::Arc;

use consensusctl_core::{Digest, NodeId, Outgoing};

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox, VoteFields};
use crate::message::{
    Batch, Checkpoint, Commit, ConfigurationCertificate, FetchBatch, FetchState, Message, NewView,
    PrePrepare, Prepare, Reply, Sequence, Signed, State, Statement, Status, View, ViewChange,
};

/// On average, one in this many messages is changed.
const ONE_IN: u64 = 3;

/// The tag passed to [`FaultyReplica::choose`] for the random decision whether to alter a message.
const IS_CHANGED: u64 = 1;
const CHANGE: u64 = 2;

/// An attack that changes one field in a third of the replica's messages, and signs them again.
///
/// It moves the view or the sequence number by one, substitutes the digest of the previous vote, or names another
/// replica as the signer. The last of these makes the signature invalid. Different receivers get different changes.
///
/// Fuzzers of BFT protocols have found most bugs with such small changes.
#[derive(Debug, Default)]
pub(crate) struct Mutate {
    /// The digest of the previous proposal or vote.
    last_digest: Digest,
    /// The number of messages sent.
    sent: u64,
}

/// A change that a Byzantine replica makes to one field of a message.
#[derive(Clone, Copy)]
pub(super) enum Mutation {
    View(i64),
    Sequence(i64),
    Digest(Digest),
    Signer(NodeId),
}

impl AttackStrategy for Mutate {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        let Outgoing { to, message, after } = outgoing;
        self.sent += 1;
        let about = |word| [word, me.view.0, self.sent, to.0];
        let change = match me.choose(6, &about(CHANGE)) {
            0 => Mutation::View(1),
            1 => Mutation::View(-1),
            2 => Mutation::Sequence(1),
            3 => Mutation::Sequence(-1),
            4 => Mutation::Digest(self.last_digest),
            _ => Mutation::Signer(next(me)),
        };
        self.last_digest = digest(&message).unwrap_or(self.last_digest);
        let changes = me.choose(ONE_IN, &about(IS_CHANGED)) == 0;
        let message = if changes { change.apply_to(me, message) } else { message };
        out.push(Outgoing { to, message, after });
    }
}

/// Returns the peer with the next higher id after `me`, wrapping around to the first peer.
fn next(me: &FaultyReplica) -> NodeId {
    let first = me.peers().next().unwrap_or(me.id());
    me.peers().find(|id| *id > me.id()).unwrap_or(first)
}

fn digest(message: &Message) -> Option<Digest> {
    match message {
        Message::PrePrepare { pre_prepare, .. } => Some(pre_prepare.body.digest),
        message => VoteFields::of(message).map(|vote| vote.digest),
    }
}

impl Mutation {
    /// Applies the change to a message. Messages that others signed stay the same.
    fn apply_to(self, me: &FaultyReplica, message: Message) -> Message {
        match message {
            Message::PrePrepare { pre_prepare, batch } => self.apply_to_pre_prepare(me, pre_prepare, batch),
            Message::Prepare(signed) => Message::Prepare(self.signed(me, signed)),
            Message::Commit(signed) => Message::Commit(self.signed(me, signed)),
            Message::Checkpoint(signed) => Message::Checkpoint(self.signed(me, signed)),
            Message::ViewChange(signed) => Message::ViewChange(self.signed(me, signed)),
            Message::NewView(signed) => Message::NewView(self.signed(me, signed)),
            Message::Reply(signed) => Message::Reply(self.signed(me, signed)),
            Message::Status(signed) => Message::Status(self.signed(me, signed)),
            Message::FetchBatch(fetch) => {
                Message::FetchBatch(FetchBatch { sequence: self.sequence(fetch.sequence), ..fetch })
            }
            Message::Batch { sequence, batch } => Message::Batch { sequence: self.sequence(sequence), batch },
            Message::FetchState(fetch) => {
                Message::FetchState(FetchState { sequence: self.sequence(fetch.sequence), ..fetch })
            }
            Message::State(state) => {
                Message::State(State { sequence: self.sequence(state.sequence), ..state })
            }
            Message::ReadReport(mut report) => {
                report.prepared = self.sequence(report.prepared);
                Message::ReadReport(report)
            }
            Message::Members(successors) => Message::Members(self.successors(successors)),
            Message::Successors(successors) => Message::Successors(self.successors(successors)),
            message @ (Message::Request(_)
            | Message::Disputed(_)
            | Message::FetchMembers(_)
            | Message::Read(_)
            | Message::Stable(_)
            | Message::Evidence(_)) => message,
        }
    }

    /// Applies the mutation to a PRE-PREPARE. If the digest changes, the batch is left out, because the receiver would
    /// immediately refuse a batch that does not match the digest.
    fn apply_to_pre_prepare(
        self,
        me: &FaultyReplica,
        pre_prepare: Signed<PrePrepare>,
        batch: Batch,
    ) -> Message {
        let pre_prepare = self.signed(me, pre_prepare);
        let fits = batch.digest() == pre_prepare.body.digest;
        Message::PrePrepare { pre_prepare, batch: if fits { batch } else { Batch::default() } }
    }

    /// Applies this mutation to the index of each configuration in `successors`, so that the configuration appears to
    /// take effect at a different slot.
    fn successors(self, mut successors: Vec<ConfigurationCertificate>) -> Vec<ConfigurationCertificate> {
        for ConfigurationCertificate { configuration, .. } in &mut successors {
            Arc::make_mut(configuration).index = self.sequence(configuration.index.into()).into();
        }
        successors
    }

    fn signed<T: Mutable>(self, me: &FaultyReplica, signed: Signed<T>) -> Signed<T> {
        if signed.body.signer() != me.id() {
            return signed;
        }
        let Signed { mut body, signature } = signed;
        body.change(self);
        // It cannot sign for another replica.
        if body.signer() == me.id() { me.sign(body) } else { Signed { body, signature } }
    }

    fn view(self, view: View) -> View {
        if let Self::View(by) = self { View(view.0.saturating_add_signed(by)) } else { view }
    }

    fn sequence(self, sequence: Sequence) -> Sequence {
        if let Self::Sequence(by) = self { Sequence(sequence.0.saturating_add_signed(by)) } else { sequence }
    }

    fn digest(self, digest: Digest) -> Digest {
        if let Self::Digest(other) = self { other } else { digest }
    }

    fn signer(self, signer: NodeId) -> NodeId {
        if let Self::Signer(other) = self { other } else { signer }
    }
}

/// A statement to which a [`Mutation`] can be applied. Changes to fields that it does not have are ignored.
pub(super) trait Mutable: Statement {
    fn change(&mut self, change: Mutation);
}

macro_rules! mutable {
    ($($name:ident: $($field:ident by $how:ident),+;)+) => {$(
        impl Mutable for $name {
            fn change(&mut self, change: Mutation) {
                $(self.$field = change.$how(self.$field);)+
            }
        }
    )+};
}

mutable! {
    PrePrepare: view by view, sequence by sequence, digest by digest, replica by signer;
    Prepare: view by view, sequence by sequence, digest by digest, replica by signer;
    Commit: view by view, sequence by sequence, digest by digest, replica by signer;
    Checkpoint: sequence by sequence, digest by digest, replica by signer;
    ViewChange: view by view, replica by signer;
    NewView: view by view, replica by signer;
    Reply: view by view, replica by signer;
    Status:
        view by view, stable by sequence, committed by sequence, fetching by sequence, replica by signer;
}
