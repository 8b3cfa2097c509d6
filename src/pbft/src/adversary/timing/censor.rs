//! A replica that ignores some requests.

use std::collections::BTreeSet;

use consensusctl_core::{NodeId, Outgoing, RequestId};

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox};
use crate::message::{Message, Reply, Request, Signed};

/// The number of censored commands that the adversary remembers, to withhold their answers as well.
const MAX_REMEMBERED: usize = 4096;

/// Ignores the requests of one client, or the requests whose commands contain a certain text. The replica does not
/// order these requests as primary, does not forward them as backup, and never answers them. It does take part in
/// ordering them if others propose them.
#[derive(Debug)]
pub(crate) struct Censor {
    target: CensorTarget,
    /// The ids of the commands that are censored because they contain the target text.
    with_key: BTreeSet<RequestId>,
}

#[derive(Debug)]
enum CensorTarget {
    /// The first client that sends a request. This replica's own callers do not count.
    First,
    Client(NodeId),
    /// Commands that contain these bytes.
    Key(Vec<u8>),
}

impl Censor {
    /// Creates a censorship attack on the target in `aim`, which is `client=ID` or `key=TEXT`.
    ///
    /// If `aim` is `None`, the target is the first client that sends a request.
    pub(crate) fn new(aim: Option<&str>) -> Result<Self, String> {
        let target = match aim.map(|aim| aim.split_once('=').unwrap_or((aim, ""))) {
            None => CensorTarget::First,
            Some(("client", id)) => CensorTarget::Client(NodeId(
                id.parse().map_err(|_| format!("`{id}` is not a client's id, which is a number"))?,
            )),
            Some(("key", text)) if !text.is_empty() => CensorTarget::Key(text.as_bytes().to_vec()),
            Some((aim, _)) => {
                return Err(format!("`censor` takes client=ID or key=TEXT as its aim, not `{aim}`"));
            }
        };
        Ok(Self { target, with_key: BTreeSet::new() })
    }

    fn is_censored(&mut self, me: &FaultyReplica, request: &Request) -> bool {
        match &self.target {
            CensorTarget::First if request.client == me.id() => false,
            CensorTarget::First => {
                self.target = CensorTarget::Client(request.client);
                true
            }
            CensorTarget::Client(client) => *client == request.client,
            CensorTarget::Key(key) => {
                let contains = |bytes: &[u8]| bytes.windows(key.len()).any(|part| part == key);
                let censored = request.commands.iter().any(|(_, command)| contains(command));
                if censored {
                    self.with_key.extend(request.ids());
                }
                while self.with_key.len() > MAX_REMEMBERED {
                    self.with_key.pop_first();
                }
                censored
            }
        }
    }

    /// Removes the answers to censored commands from a REPLY. `None` if nothing is left.
    fn without_censored(&self, me: &FaultyReplica, reply: Signed<Reply>) -> Option<Signed<Reply>> {
        let body = &reply.body;
        if matches!(self.target, CensorTarget::Client(client) if client == body.client) {
            return None;
        }
        let id = |counter| RequestId { origin: body.client, incarnation: body.incarnation, counter };
        let censored = |counter| self.with_key.contains(&id(counter));
        if !body.results.iter().any(|(counter, _)| censored(*counter)) {
            return Some(reply);
        }
        let results: Vec<_> =
            body.results.iter().filter(|(counter, _)| !censored(*counter)).cloned().collect();
        (!results.is_empty()).then(|| me.sign(Reply { results, ..reply.body }))
    }
}

impl AttackStrategy for Censor {
    fn delivers(&mut self, me: &FaultyReplica, _: NodeId, message: &Message) -> bool {
        match message {
            Message::Request(request) => !self.is_censored(me, &request.body),
            Message::PrePrepare { batch, .. } => {
                for request in &batch.0 {
                    self.is_censored(me, &request.body);
                }
                true
            }
            _ => true,
        }
    }

    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        let Outgoing { to, message, after } = outgoing;
        let message = match message {
            Message::Reply(reply) => self.without_censored(me, reply).map(Message::Reply),
            message => Some(message),
        };
        out.extend(message.map(|message| Outgoing { to, message, after }));
    }
}
