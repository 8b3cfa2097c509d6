//! A replica that switches between the tolerated attacks.

use consensusctl_core::{Attack, NodeId, Outgoing, Time};

use super::attack::{AttackStrategy, FaultyReplica, Outbox};
use crate::message::Message;

/// How long each attack lasts, in multiples of the request timeout. This is short enough to show all attacks within
/// minutes, and long enough for an attack to cause a view change.
const TIMERS_PER_ATTACK: u32 = 8;

/// The tag passed to [`FaultyReplica::choose`] when picking an attack, to keep this random choice independent of
/// others.
const ATTACK: u64 = 1;

/// Creates the strategy of an attack.
type Create = fn(&Attack) -> Result<Box<dyn AttackStrategy>, String>;

/// The `any` attack, which switches to a randomly chosen attack at regular intervals.
///
/// Each switch discards the previous attack's state, including any messages that it held back.
#[derive(Debug)]
pub(super) struct Any {
    /// The attacks to draw from.
    names: &'static [&'static str],
    create: Create,
    /// The number of the current time period, paired with the attack that the adversary runs during that period.
    current: Option<(u64, Box<dyn AttackStrategy>)>,
}

impl AttackStrategy for Any {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        match self.current(me) {
            Some(attack) => attack.tamper(me, outgoing, out),
            None => out.push(outgoing),
        }
    }

    fn observe(&mut self, me: &FaultyReplica, from: NodeId, message: &Message, out: &mut Outbox) {
        if let Some(attack) = self.current(me) {
            attack.observe(me, from, message, out);
        }
    }

    fn delivers(&mut self, me: &FaultyReplica, from: NodeId, message: &Message) -> bool {
        self.current(me).is_none_or(|attack| attack.delivers(me, from, message))
    }

    fn deadline(&self) -> Option<Time> {
        self.current.as_ref().and_then(|(_, attack)| attack.deadline())
    }

    fn on_timeout(&mut self, me: &FaultyReplica, out: &mut Outbox) {
        if let Some((_, attack)) = &mut self.current {
            attack.on_timeout(me, out);
        }
    }
}

impl Any {
    pub(super) fn new(names: &'static [&'static str], create: Create) -> Self {
        Self { names, create, current: None }
    }

    /// The attack of the current period. Creates it if the period has just begun.
    fn current(&mut self, me: &FaultyReplica) -> Option<&mut Box<dyn AttackStrategy>> {
        let length = me.options.request_timer() * TIMERS_PER_ATTACK;
        let period = me.now.since_origin().as_micros() / length.as_micros().max(1);
        let period = u64::try_from(period).unwrap_or(u64::MAX);
        if self.current.as_ref().is_none_or(|(current, _)| *current != period) {
            let name = self.names[me.choose(self.names.len() as u64, &[ATTACK, period]) as usize];
            let attack = (self.create)(&Attack::new(name, 0));
            self.current = attack.ok().map(|attack| (period, attack));
        }
        self.current.as_mut().map(|(_, attack)| attack)
    }
}
