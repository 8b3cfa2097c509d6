//! A replica that tries to act as the user `root`, and to decide alone what takes f + 1 members.

use bytes::Bytes;
use consensusctl_core::{Time, WallTime};

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox, immediate};
use crate::message::{Message, Request};

/// The incarnation in which the adversary signs requests. It differs from the incarnations of the replica's own client
/// and of `flood`.
const INCARNATION: u64 = (1 << 40) + 1;

/// The commands that the adversary submits, in the store's encoding, which a protocol does not know otherwise. A test
/// in `consensusctl-kv` pins them.
const COMMANDS: [&[u8]; 5] = [
    b"\x03\x04\0\0\0root\0\x09\x01",
    b"\x04\x01\xff\xff\xff\xff\xff\xff\xff\x7f",
    b"\x04\x07\0\0\0\0\0\0\0\0",
    b"\x04\x04\x01\0\0\0\0\0\0\0\0",
    b"\x04\x05\xff\xff\xff\xff\xff\xff\xff\xff",
];

/// Follows the protocol, and submits commands of its own in each status interval.
#[derive(Debug, Default)]
pub(crate) struct Usurp {
    next: Time,
    sent: u64,
}

impl AttackStrategy for Usurp {
    fn deadline(&self) -> Option<Time> {
        Some(self.next)
    }

    fn on_timeout(&mut self, me: &FaultyReplica, out: &mut Outbox) {
        self.next = me.now + me.options.status_interval();
        let commands = (self.sent + 1..).zip(COMMANDS.map(Bytes::from_static)).collect();
        self.sent += COMMANDS.len() as u64;
        let request = Request { client: me.id(), incarnation: INCARNATION, time: WallTime(0), commands };
        let message = Message::Request(me.sign(request));
        out.extend(me.peers().map(|peer| immediate(peer, message.clone())));
    }
}
