//! A replica that tries to act as the user `root`, and to decide alone what takes f + 1 members.

use bytes::Bytes;
use consensusctl_core::{Time, WallTime};

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox, immediate};
use crate::message::{Message, Request};

/// The client incarnation number in the requests that this attack sends.
///
/// It keeps these requests apart from those of the replica's genuine client and of the `flood` attack.
const INCARNATION: u64 = (1 << 40) + 1;

/// The key-value commands that the adversary submits. They are given as raw bytes, because this crate does not know the
/// store's encoding. A test in `consensusctl-kv` checks the bytes.
const COMMANDS: [&[u8]; 5] = [
    b"\x03\x04\0\0\0root\0\x09\x01",
    b"\x04\x01\xff\xff\xff\xff\xff\xff\xff\x7f",
    b"\x04\x07\0\0\0\0\0\0\0\0",
    b"\x04\x04\x01\0\0\0\0\0\0\0\0",
    b"\x04\x05\xff\xff\xff\xff\xff\xff\xff\xff",
];

/// The attack that submits unauthorised commands, such as commands in the name of `root`, once per status interval.
/// Otherwise the replica follows the protocol.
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
