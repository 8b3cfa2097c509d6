//! A replica that resends old messages.

use consensusctl_core::{Message as _, NodeId, Outgoing};

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox, immediate};
use crate::message::Message;

/// The maximum number of messages that the adversary remembers.
const MAX_REMEMBERED: usize = 512;
/// The size of the largest message that the adversary remembers. Together with [`MAX_REMEMBERED`], this limits its
/// memory.
const MAX_BYTES: usize = 128 << 10;
/// The adversary replays one old message for every this many messages that it receives, on average.
///
/// The rate is low so that two such adversaries cannot trigger each other's replays forever.
const ONE_IN: u64 = 4;

/// The domain separator passed to [`FaultyReplica::choose`] when picking a position in the list of remembered messages.
const POSITION: u64 = 1;
const IS_REPLAYED: u64 = 2;
const MESSAGE: u64 = 3;
const RECEIVER: u64 = 4;

/// Sends all honest messages, and also resends old messages of any replica to any replica, unchanged and with valid
/// signatures: votes and proposals from earlier views, executed requests, VIEW-CHANGEs, NEW-VIEWs and states. When its
/// memory is full, a new message replaces a random one, so that some messages get very old.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    remembered: Vec<Message>,
    /// The number of messages seen.
    seen: u64,
}

impl AttackStrategy for Replay {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        self.remember(me, &outgoing.message);
        out.push(outgoing);
    }

    fn observe(&mut self, me: &FaultyReplica, _: NodeId, message: &Message, out: &mut Outbox) {
        self.remember(me, message);
        let about = |word| [word, self.seen];
        if self.remembered.is_empty() || me.choose(ONE_IN, &about(IS_REPLAYED)) != 0 {
            return;
        }
        let which = me.choose(self.remembered.len() as u64, &about(MESSAGE)) as usize;
        let peers: Vec<NodeId> = me.peers().collect();
        if !peers.is_empty() {
            let to = peers[me.choose(peers.len() as u64, &about(RECEIVER)) as usize];
            out.push(immediate(to, self.remembered[which].clone()));
        }
    }
}

impl Replay {
    fn remember(&mut self, me: &FaultyReplica, message: &Message) {
        self.seen += 1;
        if message.size() > MAX_BYTES {
            return;
        }
        if self.remembered.len() < MAX_REMEMBERED {
            self.remembered.push(message.clone());
        } else {
            let position = me.choose(MAX_REMEMBERED as u64, &[POSITION, self.seen]) as usize;
            self.remembered[position] = message.clone();
        }
    }
}
