//! Replicas that abuse the view change.

mod certificates;
mod new_view;

use consensusctl_core::{NodeId, Outgoing};

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox, immediate};
use crate::message::{Message, Signed, Stable, View, ViewChange};

/// The tag passed to [`FaultyReplica::choose`] for the random choice of how to falsify a VIEW-CHANGE.
const VARIANT: u64 = 1;
const JUMP: u64 = 2;

/// The possible increments of the view number from one unsolicited VIEW-CHANGE to the next.
const JUMPS: [u64; 4] = [1, 1, 5, 1000];

/// A replica whose VIEW-CHANGEs contain forged certificates, certificates with too few voters or a duplicate one, old
/// certificates, or none. As primary, the replica starts its views with invalid NEW-VIEWs. With each STATUS, it also
/// asks for yet another view. All of these messages have valid signatures.
#[derive(Debug, Default)]
pub(crate) struct BadViewChange {
    /// The replica's first VIEW-CHANGE, which is used again later, when it is outdated.
    old: Option<ViewChange>,
    /// The view of the last unsolicited VIEW-CHANGE.
    asked: View,
}

impl AttackStrategy for BadViewChange {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        let Outgoing { to, message, after } = outgoing;
        let message = match message {
            Message::ViewChange(signed) if signed.body.replica == me.id() => {
                Message::ViewChange(self.corrupted(me, signed.body))
            }
            Message::NewView(signed) if signed.body.replica == me.id() => {
                Message::NewView(new_view::corrupted(me, signed.body))
            }
            message => {
                if matches!(&message, Message::Status(signed) if signed.body.replica == me.id()) {
                    out.push(self.unsolicited(me, to));
                }
                message
            }
        };
        out.push(Outgoing { to, message, after });
    }
}

/// An attack in which the replica sends an invalid NEW-VIEW whenever it becomes the primary.
///
/// The replica behaves honestly otherwise. If it were proven Byzantine earlier, the honest replicas would skip its
/// views, and it could not carry out the attack.
#[derive(Debug)]
pub(crate) struct BadNewView;

impl AttackStrategy for BadNewView {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        let Outgoing { to, message, after } = outgoing;
        let message = match message {
            Message::NewView(signed) if signed.body.replica == me.id() => {
                Message::NewView(new_view::corrupted(me, signed.body))
            }
            message => message,
        };
        out.push(Outgoing { to, message, after });
    }
}

impl BadViewChange {
    /// Corrupts a VIEW-CHANGE: in the same way for all receivers, and each time that it is sent.
    fn corrupted(&mut self, me: &FaultyReplica, mut body: ViewChange) -> Signed<ViewChange> {
        let old = self.old.get_or_insert_with(|| body.clone());
        match me.choose(6, &[VARIANT, body.view.0]) {
            0 | 1 => certificates::make_up(me, &mut body),
            2 => certificates::weaken(me, &mut body),
            3 => certificates::corrupt_signature(me, &mut body),
            4 => (body.stable, body.prepared) = (old.stable.clone(), old.prepared.clone()),
            _ => body.prepared.clear(),
        }
        me.sign(body)
    }

    /// Creates a VIEW-CHANGE although there is no reason to change the view. Each call asks for a higher view.
    fn unsolicited(&mut self, me: &FaultyReplica, to: NodeId) -> Outgoing<Message> {
        let jump = JUMPS[me.choose(JUMPS.len() as u64, &[JUMP, self.asked.0]) as usize];
        self.asked = View(self.asked.max(me.view).0 + jump);
        let body = match &self.old {
            Some(old) => ViewChange { view: self.asked, ..old.clone() },
            None => ViewChange {
                view: self.asked,
                stable: Stable::default(),
                prepared: Vec::new(),
                replica: me.id(),
            },
        };
        immediate(to, Message::ViewChange(me.sign(body)))
    }
}
