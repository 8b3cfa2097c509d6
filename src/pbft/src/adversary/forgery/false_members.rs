//! A replica that presents a false configuration chain, so that it is a quorum on its own.

use bytes::Bytes;
use consensusctl_core::{Digest, MemberSpec, MembershipChange, NodeId, Outcome, Outgoing};

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox, immediate};
use crate::message::{Checkpoint, ConfigurationCertificate, Message, Reply, Request, Sequence, Stable, View};
use crate::proof::{ConfigurationChain, digest_of, extend_history};

/// The attack that lies about the cluster's membership, so that clients accept a reply from this replica alone.
///
/// The replica shows a false history of configurations to anyone who asks. It answers each client immediately, once as
/// a member of each of these configurations, with the result of an earlier command.
#[derive(Debug)]
pub(crate) struct FalseMembers {
    history: fn(&FaultyReplica) -> Vec<ConfigurationCertificate>,
    answer: Bytes,
}

impl FalseMembers {
    /// Creates an attack in which the Byzantine replica forges a configuration with itself as the only voter.
    pub(crate) fn forged() -> Self {
        Self { history: forged, answer: Bytes::from_static(b"made up") }
    }

    /// Creates the variant that presents an outdated membership: it hides everything after the smallest configuration
    /// in which the replica was a voter.
    pub(crate) fn stale() -> Self {
        Self { history: stale, ..Self::forged() }
    }

    fn reply(&self, me: &FaultyReplica, request: &Request, history: &[ConfigurationCertificate]) -> Message {
        let view = View::first_after(history.last().map_or(Sequence::ZERO, |last| last.stable.sequence()));
        let results =
            request.commands.iter().map(|(counter, _)| (*counter, Outcome::Answered(self.answer.clone())));
        let Request { client, incarnation, .. } = *request;
        Message::Reply(me.sign(Reply {
            view,
            client,
            incarnation,
            results: results.collect(),
            replica: me.id(),
            history: history.iter().fold(Digest::default(), |earlier, next| {
                extend_history(earlier, &next.configuration, &next.stable)
            }),
        }))
    }
}

/// The true history of configurations, cut off after the smallest configuration in which the replica was a voter. If
/// several are equally small, the last of them is used.
fn stale(me: &FaultyReplica) -> Vec<ConfigurationCertificate> {
    let Some(configurations) = &me.configurations else { return Vec::new() };
    let mut history = configurations.later_than(Sequence::ZERO);
    let starts = [Sequence::ZERO].into_iter().chain(history.iter().map(|next| next.stable.sequence()));
    let own = starts
        .rev()
        .filter_map(|start| configurations.beginning_after(start))
        .filter(|it| it.quorum.contains(me.id()));
    let weakest =
        own.min_by_key(|members| members.quorum.n()).map_or(Sequence::ZERO, |members| members.after());
    history.retain(|next| next.stable.sequence() <= weakest);
    history
}

/// Returns the [`stale`] history of configurations, with a forged configuration appended.
///
/// The forgery assigns this replica's key to all current members. Only this replica signs it, so it passes verification
/// if this replica was once the only voter.
fn forged(me: &FaultyReplica) -> Vec<ConfigurationCertificate> {
    let Some(current) = me.configurations.as_ref().map(ConfigurationChain::latest) else { return Vec::new() };
    let mut history = stale(me);
    let after = history.last().map_or(Sequence::ZERO, |last| last.stable.sequence());
    // If it can, it uses the current index, which the other nodes confirm.
    let sequence = current.after().max(after.next());
    let key = current.verifier.key(me.id()).copied();
    let specs = current
        .configuration
        .members()
        .map(|(id, member)| (id, MemberSpec { address: member.address.clone(), votes: id == me.id(), key }));
    let mut configuration = current
        .configuration
        .after(&MembershipChange::new(current.configuration.index, specs.collect()), sequence.into());
    configuration.previous = after.into();
    let checkpoint = Checkpoint {
        sequence,
        digest: Digest::default(),
        configuration: digest_of(&configuration),
        replica: me.id(),
    };
    history.push(ConfigurationCertificate {
        configuration: configuration.into(),
        stable: Stable { checkpoints: vec![me.sign(checkpoint)] },
    });
    history
}

impl AttackStrategy for FalseMembers {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        match &outgoing.message {
            Message::Members(_) => {}
            Message::Successors(_) => {
                out.push(Outgoing { message: Message::Successors((self.history)(me)), ..outgoing });
            }
            Message::Reply(reply) if outgoing.to >= NodeId::FIRST_CLIENT => {
                if let Some(answer) = reply.body.results.iter().find_map(|(_, result)| result.answer()) {
                    self.answer = answer.clone();
                }
            }
            _ => out.push(outgoing),
        }
    }

    fn observe(&mut self, me: &FaultyReplica, from: NodeId, message: &Message, out: &mut Outbox) {
        let request = match message {
            Message::FetchMembers(_) => None,
            Message::Request(request) if from >= NodeId::FIRST_CLIENT => Some(&request.body),
            _ => return,
        };
        let history = (self.history)(me);
        // The caller may know any part of it, or only the bootstrap members.
        let known = (0..=history.len()).rev().map(|length| &history[..length]);
        let replies: Vec<_> = known.filter_map(|known| Some(self.reply(me, request?, known))).collect();
        let members = (!history.is_empty()).then_some(Message::Members(history));
        out.extend(members.into_iter().chain(replies).map(|message| immediate(from, message)));
    }

    fn history(&self, me: &FaultyReplica) -> Option<Vec<ConfigurationCertificate>> {
        Some((self.history)(me))
    }
}
