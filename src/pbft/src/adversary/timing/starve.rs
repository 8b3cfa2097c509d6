//! A primary that serves one client as late as possible.

use consensusctl_core::NodeId;

use crate::adversary::attack::{AttackStrategy, FaultyReplica};
use crate::message::Message;

/// As primary, drops the requests that one client sends directly, and orders them only when a backup relays them.
///
/// A backup relays a request before the request's timer expires, so no backup sees censorship.
#[derive(Debug)]
pub(crate) struct Starve {
    /// The starved client; `None` until the first client has sent a request.
    victim: Option<NodeId>,
}

impl Starve {
    /// Creates the attack on the client in `aim`, which is `client=ID`.
    ///
    /// If `aim` is `None`, the victim is the first client that sends a request.
    pub(crate) fn new(aim: Option<&str>) -> Result<Self, String> {
        let Some(aim) = aim else { return Ok(Self { victim: None }) };
        let id = aim.strip_prefix("client=").and_then(|id| id.parse().ok());
        let id =
            id.ok_or_else(|| format!("`starve` takes client=ID as its aim, such as client=3, not `{aim}`"))?;
        Ok(Self { victim: Some(NodeId(id)) })
    }
}

impl AttackStrategy for Starve {
    fn delivers(&mut self, me: &FaultyReplica, from: NodeId, message: &Message) -> bool {
        let is_direct = matches!(message, Message::Request(request) if request.body.client == from);
        if !is_direct || !me.is_primary(me.view) {
            return true;
        }
        *self.victim.get_or_insert(from) != from
    }
}
