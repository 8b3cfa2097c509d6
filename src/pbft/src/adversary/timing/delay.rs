//! A replica that proposes and votes late.

use std::time::Duration;

use consensusctl_core::{Outgoing, Time};

use super::held::{HeldMessages, almost_a_timeout};
use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox, VoteFields};
use crate::message::Message;

/// The longest delay that can be asked for, in seconds. A longer delay has the same effect as silence.
const MAX_AMOUNT_SECONDS: u64 = 60;

/// The attack that delays messages by a fixed amount.
///
/// A primary delays its proposals, and a backup delays its votes by the same time. Messages are not reordered.
#[derive(Debug)]
pub(crate) struct Delay {
    /// How long messages are held; `None` to hold them until just before the backups' timers would expire.
    amount: Option<Duration>,
    held: HeldMessages,
}

impl Delay {
    /// Creates the attack with the amount in `aim`, such as `by=100ms` or `by=2s`.
    pub(crate) fn new(aim: Option<&str>) -> Result<Self, String> {
        Ok(Self { amount: aim.map(parse_amount).transpose()?, held: HeldMessages::default() })
    }
}

impl AttackStrategy for Delay {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        if !is_held(me, &outgoing.message) {
            return out.push(outgoing);
        }
        let amount = self.amount.unwrap_or_else(|| almost_a_timeout(me));
        self.held.hold(outgoing, me.now + amount, out);
    }

    fn deadline(&self) -> Option<Time> {
        self.held.deadline()
    }

    fn on_timeout(&mut self, me: &FaultyReplica, out: &mut Outbox) {
        self.held.release(me.now, out);
    }
}

fn parse_amount(aim: &str) -> Result<Duration, String> {
    let Some(time) = aim.strip_prefix("by=") else {
        return Err(format!("`delay` takes by=TIME as its aim, such as by=100ms, not `{aim}`"));
    };
    let amount = match time.strip_suffix("ms") {
        Some(millis) => millis.parse().ok().map(Duration::from_millis),
        None => time.strip_suffix('s').and_then(|seconds| seconds.parse().ok()).map(Duration::from_secs),
    };
    let amount = amount.ok_or_else(|| format!("`{time}` is not a whole number of ms or s, such as 100ms"))?;
    if amount.is_zero() || amount > Duration::from_secs(MAX_AMOUNT_SECONDS) {
        return Err(format!("the delay is {time}, but must be between 1ms and {MAX_AMOUNT_SECONDS}s"));
    }
    Ok(amount)
}

fn is_held(me: &FaultyReplica, message: &Message) -> bool {
    match message {
        Message::PrePrepare { pre_prepare, .. } => pre_prepare.body.replica == me.id(),
        Message::Prepare(_) | Message::Commit(_) => {
            !me.is_primary(me.view) && VoteFields::of(message).is_some_and(|vote| vote.replica == me.id())
        }
        _ => false,
    }
}
