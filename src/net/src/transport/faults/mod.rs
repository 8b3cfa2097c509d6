//! [`LinkFaults`]: faults injected on the links of one node.

pub(crate) mod filter;
pub(crate) mod gate;
pub(crate) mod pacer;
pub(crate) mod probes;
pub(crate) mod run_state;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::transport::throttle_time;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use tokio::time::Instant;

/// The direction of a message, as seen by the node with the faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// To the peer.
    Out,
    /// From the peer.
    In,
}

/// A fault, and the messages that it applies to.
#[derive(Clone, Debug, PartialEq)]
pub struct Rule {
    /// Only messages to or from this peer; `None` for all peers.
    pub peer: Option<NodeId>,
    /// Only messages in this direction; `None` for both.
    pub direction: Option<Direction>,
    /// Only messages of this kind, as named by [`consensusctl_core::Message::kind`]; `None` for all kinds.
    pub kind: Option<String>,
    /// What happens to the matching messages.
    pub effect: Effect,
}

/// What happens to a message.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Effect {
    /// The message is lost with this probability, from 0 to 1.
    Drop(f64),
    /// The message is delayed by `by` plus up to `jitter`. Messages of other kinds can overtake it; with jitter, so can
    /// messages of the same kind.
    Delay {
        /// The minimum delay.
        by: Duration,
        /// The maximum random delay that is added to `by`.
        jitter: Duration,
    },
    /// The message arrives twice, with this probability.
    Duplicate(f64),
    /// The message is delayed by `by`, with this probability, so that later messages overtake it.
    Reorder {
        /// The probability that a message is held back, from 0 to 1.
        probability: f64,
        /// How long a reordered message is held back.
        by: Duration,
    },
    /// Each stream is limited to this many bytes per second.
    ///
    /// A throttle on all outgoing messages paces their bytes, like a narrow link. Any other throttle holds each message
    /// as a whole, so that other kinds can overtake the message.
    Throttle {
        /// The rate limit of each stream; 0 counts as 1.
        bytes_per_second: u64,
    },
}

impl Rule {
    /// Whether the rule applies to every message between this node and `peer` in `direction`.
    fn covers(&self, peer: NodeId, direction: Direction) -> bool {
        self.kind.is_none() && self.matches(MessageInfo { peer, direction, kind: "", size: 0 })
    }

    /// The rate at which the rule paces the bytes to `peer`; `None` if the rule acts on whole messages.
    fn paced_rate(&self, peer: NodeId) -> Option<u64> {
        let Effect::Throttle { bytes_per_second } = self.effect else { return None };
        self.covers(peer, Direction::Out).then_some(bytes_per_second.max(1))
    }

    fn matches(&self, info: MessageInfo) -> bool {
        self.peer.is_none_or(|peer| peer == info.peer)
            && self.direction.is_none_or(|direction| direction == info.direction)
            && self.kind.as_ref().is_none_or(|kind| kind == info.kind)
    }
}

/// The faults on one node's links. Cheap to clone; all clones share the same faults. Faults apply to each message when
/// it leaves and again when it arrives, and changes take effect on existing connections.
#[derive(Clone, Debug)]
pub struct LinkFaults(Arc<SharedFaults>);

#[derive(Debug)]
struct SharedFaults {
    seed: u64,
    /// Whether no faults are set. Healthy links then need not take the lock.
    clear: AtomicBool,
    faults: RwLock<Faults>,
}

#[derive(Debug, Default)]
struct Faults {
    blocked: BTreeSet<NodeId>,
    rules: Vec<Rule>,
}

impl LinkFaults {
    /// Starts without faults. The seed drives the random choices of later faults.
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(SharedFaults {
            seed,
            clear: AtomicBool::new(true),
            faults: RwLock::new(Faults::default()),
        }))
    }

    fn change(&self, change: impl FnOnce(&mut Faults)) {
        let mut faults = self.0.faults.write().expect("no panic while the lock is held");
        change(&mut faults);
        self.0.clear.store(faults.blocked.is_empty() && faults.rules.is_empty(), Ordering::Release);
    }

    fn read<T>(&self, read: impl FnOnce(&Faults) -> T) -> T {
        read(&self.0.faults.read().expect("no panic while the lock is held"))
    }

    /// Cuts the node off from these peers, in both directions. Replaces any earlier partition; an empty list heals it.
    pub fn set_blocked(&self, peers: impl IntoIterator<Item = NodeId>) {
        let peers = peers.into_iter().collect();
        self.change(|faults| faults.blocked = peers);
    }

    /// The peers that the node is cut off from, in ascending order.
    pub fn blocked(&self) -> Vec<NodeId> {
        self.read(|faults| faults.blocked.iter().copied().collect())
    }

    /// Replaces the rules. All rules that match a message apply, in this order.
    pub fn set_rules(&self, rules: Vec<Rule>) {
        self.change(|faults| faults.rules = rules);
    }

    /// The current rules.
    pub fn rules(&self) -> Vec<Rule> {
        self.read(|faults| faults.rules.clone())
    }

    pub(super) fn are_clear(&self) -> bool {
        self.0.clear.load(Ordering::Acquire)
    }

    pub(super) fn seed(&self) -> u64 {
        self.0.seed
    }

    pub(super) fn is_blocked(&self, peer: NodeId) -> bool {
        !self.are_clear() && self.read(|faults| faults.blocked.contains(&peer))
    }

    /// Whether every message between this node and `peer` in `direction` is lost.
    fn is_cut(&self, peer: NodeId, direction: Direction) -> bool {
        if self.are_clear() {
            return false;
        }
        let cuts = |rule: &Rule| {
            rule.covers(peer, direction) && matches!(rule.effect, Effect::Drop(share) if share >= 1.0)
        };
        self.read(|faults| faults.blocked.contains(&peer) || faults.rules.iter().any(cuts))
    }

    /// The bytes per second of each stream to `peer`; `None` without a limit. The times of several throttles add up.
    pub(super) fn paced_rate(&self, peer: NodeId) -> Option<u64> {
        if self.are_clear() {
            return None;
        }
        let seconds_per_byte: f64 = self.read(|faults| {
            faults.rules.iter().filter_map(|rule| rule.paced_rate(peer)).map(|rate| 1.0 / rate as f64).sum()
        });
        (seconds_per_byte > 0.0).then(|| (seconds_per_byte.recip().round() as u64).max(1))
    }

    /// Decides whether, when and how often a message is delivered.
    pub(super) fn delivery(&self, info: MessageInfo, now: Instant, state: &mut FaultState) -> Delivery {
        self.read(|faults| {
            let mut delivery = Delivery { at: now, copies: 1 };
            if faults.blocked.contains(&info.peer) {
                delivery.copies = 0;
            }
            for rule in faults.rules.iter().filter(|rule| rule.matches(info)) {
                if info.direction == Direction::Out && rule.paced_rate(info.peer).is_some() {
                    continue;
                }
                delivery.apply(rule.effect, info.size, state);
                if matches!(rule.effect, Effect::Throttle { .. }) && !state.throttles.contains(rule) {
                    state.throttles.push(rule.clone());
                }
            }
            delivery
        })
    }

    /// Whether a throttle that has applied to a stream is no longer among the rules.
    pub(super) fn has_lifted_throttle(&self, state: &FaultState) -> bool {
        state.throttles.iter().any(|throttle| self.read(|faults| !faults.rules.contains(throttle)))
    }
}

/// The properties of a message that rules can match.
#[derive(Clone, Copy, Debug)]
pub(super) struct MessageInfo {
    pub(super) peer: NodeId,
    pub(super) direction: Direction,
    pub(super) kind: &'static str,
    pub(super) size: usize,
}

/// The state that the faults of one stream need: random numbers, and the throttle.
#[derive(Debug)]
pub(super) struct FaultState {
    rng: ChaCha8Rng,
    /// When a throttled stream may send again.
    free_at: Option<Instant>,
    /// The rules that have contributed to `free_at`.
    throttles: Vec<Rule>,
}

/// The upper limit for an injected delay, which keeps time calculations from overflowing. To lose messages, use
/// [`Effect::Drop`] instead.
const LONGEST_DELAY: Duration = Duration::from_hours(1);

/// How a message is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Delivery {
    /// When the message is passed on.
    pub(super) at: Instant,
    /// How many times the message is delivered; 0 if it is lost.
    pub(super) copies: u8,
}

impl Delivery {
    fn apply(&mut self, effect: Effect, size: usize, state: &mut FaultState) {
        match effect {
            Effect::Drop(probability) => {
                if state.happens(probability) {
                    self.copies = 0;
                }
            }
            Effect::Delay { by, jitter } => {
                let jitter = jitter.min(LONGEST_DELAY).mul_f64(state.rng.random::<f64>());
                self.at += by.min(LONGEST_DELAY) + jitter;
            }
            Effect::Duplicate(probability) => {
                if state.happens(probability) {
                    self.copies = self.copies.saturating_mul(2);
                }
            }
            Effect::Reorder { probability, by } => {
                if state.happens(probability) {
                    self.at += by.min(LONGEST_DELAY);
                }
            }
            Effect::Throttle { bytes_per_second } => {
                let takes = throttle_time(size, bytes_per_second);
                let free_at = state.free_at.map_or(self.at, |free_at| free_at.max(self.at)) + takes;
                state.free_at = Some(free_at);
                self.at = free_at;
            }
        }
    }
}

impl FaultState {
    const fn new(rng: ChaCha8Rng) -> Self {
        Self { rng, free_at: None, throttles: Vec::new() }
    }

    fn forget_throttles(&mut self) {
        self.free_at = None;
        self.throttles.clear();
    }

    fn happens(&mut self, probability: f64) -> bool {
        self.rng.random::<f64>() < probability
    }
}
