//! A replica that floods the others with messages.

use bytes::Bytes;
use consensusctl_core::{Digest, NodeId, Signature, Time, WallTime};

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox, immediate};
use crate::message::{Commit, FetchBatch, FetchState, Message, Prepare, Request, Sequence, Signed, Status};

/// The number of bursts in a status interval.
const BURSTS_PER_INTERVAL: u32 = 10;
/// The number of messages in one burst of the flood attack, divided among all peers.
///
/// With default settings, the attacker sends 4,800 messages per second. That is many times the normal traffic, but a
/// machine with two cores can still run the whole cluster.
const FLOOD_MESSAGES: usize = 48;
/// The domain separator passed to [`FaultyReplica::choose`] when picking a sequence number.
const SEQUENCE: u64 = 1;
/// The client incarnation number in the requests that this attack sends.
///
/// It keeps these requests apart from those of the replica's genuine client.
const INCARNATION: u64 = 1 << 40;
/// The highest sequence number that the adversary votes for.
const MAX_SEQUENCE: u64 = 4096;

/// Does everything that an honest replica does, and also keeps sending all replicas requests of its own, votes for
/// distant slots, queries, STATUS messages and garbage. The rate depends only on the time, not on any answers.
#[derive(Debug, Default)]
pub(crate) struct Flood {
    next: Time,
    sent: u64,
}

impl AttackStrategy for Flood {
    fn deadline(&self) -> Option<Time> {
        Some(self.next)
    }

    fn on_timeout(&mut self, me: &FaultyReplica, out: &mut Outbox) {
        self.next = me.now + me.options.status_interval() / BURSTS_PER_INTERVAL;
        for _ in 0..(FLOOD_MESSAGES / me.peers().count().max(1)).max(1) {
            self.sent += 1;
            let message = self.message(me);
            out.extend(me.peers().map(|peer: NodeId| immediate(peer, message.clone())));
        }
    }
}

impl Flood {
    fn message(&self, me: &FaultyReplica) -> Message {
        let sequence = Sequence(1 + me.choose(MAX_SEQUENCE, &[SEQUENCE, self.sent]));
        let view = me.view;
        let replica = me.id();
        let digest = me.other(Digest([self.sent as u8; 32]));
        match self.sent % 8 {
            0 => {
                let commands = vec![(self.sent, Bytes::from_static(b"flood"))];
                let time = WallTime(0);
                let incarnation = INCARNATION;
                Message::Request(me.sign(Request { client: replica, incarnation, time, commands }))
            }
            1 => Message::FetchBatch(FetchBatch { sequence, digest }),
            2 => Message::FetchState(FetchState { sequence, number: 0, shared: Bytes::new() }),
            3 => Message::Status(me.sign(Status {
                view,
                active: true,
                view_changes: 0,
                stable: Sequence::ZERO,
                committed: Sequence::ZERO,
                fetching: Sequence::ZERO,
                replica,
            })),
            4 => me.checkpoint(sequence, digest, Digest::default()),
            5 if !me.is_primary(view) => {
                Message::Prepare(me.sign(Prepare { view, sequence, digest, replica }))
            }
            6 => Message::Commit(Signed {
                body: Commit { view, sequence, digest, replica },
                signature: Signature([self.sent as u8; 64]),
            }),
            _ => me.commit((view, sequence), digest),
        }
    }
}
