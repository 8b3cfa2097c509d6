//! Suspicions: observations about other replicas that are unlikely for an honest one, but prove nothing.
//!
//! Two signed messages that contradict each other are evidence, which convinces anyone. Silence, delays, censorship,
//! floods, wrong pieces of a state and invalid signatures leave nothing that could be shown to others. So a replica
//! only counts them, for each replica that seems to cause them, to help people find the faulty one.
//!
//! # Invariants
//!
//! 1. A suspicion has no consequences: no replica is refused, excluded or accused because of it. Replicas leave a view
//!    only for the reasons in `replica` (`judgement`, `conviction`, `turns`, `views`).
//! 2. The memory is bounded: one count and two times for each peer and kind.
//! 3. Suspicions expire: an observation that does not occur again within [`OBSERVATION_LIFETIME`] is forgotten.
//!
//! # Limits
//!
//! An honest replica looks faulty if it is down, cut off or slow, or if its links lose messages. So the report includes
//! what was observed, such as `not heard from for 3 s`. For [`CATCH_UP_PERIOD`] after an absence, a replica may send a lot
//! and vote late. If a replica lies only to some others, only these notice it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consensusctl_core::{NodeId, Suspicion, Time, VecMap};

use crate::state::context::ReplicaContext;
use crate::state::peers::{CATCH_UP_PERIOD, Peers};

/// The time after which an observation is forgotten, unless it occurs again.
const OBSERVATION_LIFETIME: Duration = Duration::from_secs(30);
/// How long a peer must send nothing to count as silent. This is many STATUS intervals, and longer than a restart.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of messages in a status interval above which a peer may be flooding. An honest peer sends as many only
/// under full load.
const FLOOD_THRESHOLD: u64 = 120;
/// The factor by which a peer's messages must outnumber the messages of any other peer to count as a flood.
const FLOOD_FACTOR: u64 = 8;
/// The number of ignored messages per status interval above which a peer may be suspected of replaying old messages.
/// These messages must also be more than half of the peer's messages.
const REPLAY_THRESHOLD: u64 = 8;
/// How many times more ignored messages a peer must send than any other peer to be suspected of replaying. The limit is
/// relative, because all peers send duplicates while this replica lags.
const REPLAY_FACTOR: u64 = 4;

/// The kinds of observations that make a peer suspicious.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Symptom {
    /// The peer's messages fail the checks and are refused.
    Invalid,
    /// As primary, the peer kept requests waiting: see `pace`.
    SlowPrimary,
    /// As primary, the peer did not resign at the end of its turn.
    Overstays,
    /// As primary, the peer ordered other requests, but not one that waited until the timer expired.
    Censors,
    /// As primary, the peer was reachable, but ordered nothing until a request's timer expired.
    LeavesOut,
    /// The peer failed to act as primary: it was unreachable when a request timed out, or it never started its view.
    Stalls,
    /// The peer's votes arrive long after the decision.
    LateVotes,
    /// The peer voted for a batch other than the one that was decided in the view.
    WrongVote,
    /// The peer's CHECKPOINT differs from the stable one.
    WrongCheckpoint,
    /// The peer sent a snapshot that does not match the checkpoint's certificate.
    WrongState,
    /// The peer's REPLY differs from those of f + 1 others, or from what was executed here.
    WrongReply,
    /// The peer sends far more than the others.
    Floods,
    /// The peer repeats old messages.
    Replays,
}

impl Symptom {
    fn name(self) -> &'static str {
        match self {
            Self::Invalid => "invalid messages",
            Self::SlowPrimary | Self::LateVotes => "slow",
            Self::Overstays => "overstays",
            Self::Censors => "censors",
            Self::LeavesOut => "leaves out requests",
            Self::Stalls => "stalls",
            Self::WrongVote | Self::WrongCheckpoint => "wrong votes",
            Self::WrongState => "wrong state",
            Self::WrongReply => "wrong replies",
            Self::Floods => "floods",
            Self::Replays => "replays",
        }
    }

    fn words(self) -> &'static str {
        match self {
            Self::Invalid => "its messages are refused: invalid signatures or a wrong format",
            Self::SlowPrimary => "as primary, it kept requests waiting although it had room for them",
            Self::Overstays => "as primary, it did not resign at the end of its turn",
            Self::Censors => "as primary, it ignored a request while it ordered others",
            Self::LeavesOut => "as primary, it was reachable but did not order a request in time",
            Self::Stalls => "as primary, it was not reachable or did not start its view",
            Self::LateVotes => "its votes arrive long after the decision",
            Self::WrongVote => "it voted for a batch other than the one that was decided",
            Self::WrongCheckpoint => "its CHECKPOINT differs from the stable one",
            Self::WrongState => "a state that it sent does not match the certificate",
            Self::WrongReply => "its answers to clients differ from what was executed",
            Self::Floods => "it sends far more than the others",
            Self::Replays => "most of its messages are repetitions",
        }
    }

    /// How many times the symptom must be observed before it is reported. Some observations also occur with honest
    /// replicas, when a link or a disk is slow for a moment, and are reported only if they continue.
    fn least(self) -> u64 {
        match self {
            Self::LateVotes => 8,
            Self::SlowPrimary | Self::Floods | Self::Replays => 3,
            Self::Overstays => 2,
            _ => 1,
        }
    }
}

/// The recent signs of faulty behaviour by each peer. They prove nothing, and are only reported to the operator.
#[derive(Debug, Default)]
pub(crate) struct Suspicions {
    observations: BTreeMap<(NodeId, Symptom), Observation>,
    /// The messages from each peer in this status interval.
    traffic: VecMap<NodeId, Traffic>,
    /// The time until which duplicate messages are not suspicious, because peers are resending what this replica
    /// missed.
    repeats_until: Time,
    /// Until when this replica, as a new primary, expects the backups to send all of their waiting requests.
    relays_until: Time,
}

/// One kind of observation about one peer.
#[derive(Clone, Copy, Debug)]
struct Observation {
    since: Time,
    last: Time,
    times: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Traffic {
    messages: u64,
    without_effect: u64,
}

impl Suspicions {
    /// Notes an observation that makes another replica suspicious. A replica never suspects itself.
    pub(crate) fn suspect(&mut self, id: NodeId, what: Symptom, ctx: &ReplicaContext) {
        if ctx.is_peer(id) {
            self.observe(id, what, 1, ctx.now);
        }
    }

    /// Records that `times` messages from the peer `from` were rejected as invalid.
    pub(crate) fn note_refused(&mut self, from: NodeId, times: u64, ctx: &ReplicaContext) {
        if ctx.is_peer(from) {
            self.observe(from, Symptom::Invalid, times, ctx.now);
            // They used the link like all others.
            self.traffic.entry(from).or_default().messages += times;
        }
    }

    /// Notes that this replica has become the primary.
    pub(crate) fn on_became_primary(&mut self, ctx: &ReplicaContext) {
        self.relays_until = ctx.now + ctx.options.request_timer().max(ctx.patience.least_timeout());
    }

    /// Whether a burst of requests from one peer is normal, because this replica has only just become the primary.
    pub(crate) fn expects_relays(&self, now: Time) -> bool {
        now < self.relays_until
    }

    /// Notes that a message from a peer was handled.
    pub(crate) fn note_traffic(&mut self, from: NodeId, without_effect: bool, ctx: &ReplicaContext) {
        if ctx.is_peer(from) {
            let traffic = self.traffic.entry(from).or_default();
            traffic.messages += 1;
            traffic.without_effect += u64::from(without_effect);
        }
    }

    fn observe(&mut self, id: NodeId, what: Symptom, times: u64, now: Time) {
        let observation =
            self.observations.entry((id, what)).or_insert(Observation { since: now, last: now, times: 0 });
        if now.since(observation.last) >= OBSERVATION_LIFETIME {
            *observation = Observation { since: now, last: now, times: 0 };
        }
        observation.last = now;
        observation.times = observation.times.saturating_add(times);
    }

    /// Compares the peers' traffic at the end of a status interval, and resets the counts.
    ///
    /// A peer is suspected of flooding if it sent far more messages than any other peer, and of replaying if it sent
    /// far more messages that had no effect. Peers in `excused` are skipped.
    ///
    /// No peer is suspected of replaying while this replica `is_behind` or shortly afterwards, because retransmissions
    /// are normal then.
    pub(crate) fn judge_traffic(&mut self, now: Time, excused: &BTreeSet<NodeId>, is_behind: bool) {
        let traffic = std::mem::take(&mut self.traffic);
        if is_behind {
            self.repeats_until = now + CATCH_UP_PERIOD;
        }
        for (id, of) in traffic.iter().filter(|(id, _)| !excused.contains(id)) {
            let others = || traffic.iter().filter(|(other, _)| *other != id).map(|(_, of)| *of);
            let most = |of: fn(Traffic) -> u64| others().map(of).max().unwrap_or_default();
            if of.messages > FLOOD_THRESHOLD && of.messages > FLOOD_FACTOR * most(|of| of.messages) {
                self.observe(*id, Symptom::Floods, 1, now);
            }
            let many = of.without_effect > REPLAY_THRESHOLD
                && of.without_effect * 2 > of.messages
                && now >= self.repeats_until;
            if many && of.without_effect > REPLAY_FACTOR * most(|of| of.without_effect) {
                self.observe(*id, Symptom::Replays, 1, now);
            }
        }
        self.observations.retain(|_, observation| now.since(observation.last) < OBSERVATION_LIFETIME);
    }

    /// When any peer last showed `symptom`; `None` if no such observation is kept.
    pub(crate) fn last_observed(&self, symptom: Symptom) -> Option<Time> {
        let matching = self.observations.iter().filter(|((_, what), _)| *what == symptom);
        matching.map(|(_, observation)| observation.last).max()
    }

    /// Lists the peers that this replica suspects of being faulty, with the reasons, for its status report.
    pub(crate) fn describe(&self, peers: &Peers, now: Time) -> Vec<Suspicion> {
        let ago = |time: Time| now.since(time).as_secs_f64();
        let mut suspected: Vec<Suspicion> = Vec::new();
        for ((id, what), observation) in &self.observations {
            if observation.times >= what.least() && now.since(observation.last) < OBSERVATION_LIFETIME {
                let words = what.words();
                let since = ago(observation.since);
                let last = ago(observation.last);
                let why = format!("{words}; first {since:.1} s ago, last {last:.1} s ago");
                suspected.push(Suspicion {
                    id: *id,
                    what: what.name().into(),
                    why,
                    times: observation.times,
                });
            }
        }
        for (id, _, heard) in peers.all() {
            let silence = now.since(heard);
            if silence >= SILENCE_TIMEOUT {
                let why = format!("not heard from for {} s", silence.as_secs());
                suspected.push(Suspicion { id, what: Suspicion::SILENT.into(), why, times: 1 });
            }
        }
        suspected.sort_by_key(|suspicion| suspicion.id);
        suspected
    }
}
