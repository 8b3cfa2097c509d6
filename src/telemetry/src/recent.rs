//! [`Recent`]: what a node remembers of its last ten minutes.
//!
//! A status shows one instant, and many faults are over or between two bouts at that instant. So each node keeps a
//! [`Journal`], and reports a summary with its status. A node may lie, so the summary counts only against the node
//! itself, except for what enough peers have seen.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consensusctl_core::text::counted;
use consensusctl_core::{NodeId, Time};
use serde::{Deserialize, Serialize};

use crate::{Problem, ProblemKind};

/// The shortest delay of a timer that counts as a gap in a node's scheduling. A busy machine causes shorter delays.
const MIN_GAP: Duration = Duration::from_millis(30);

/// How many gaps show a lack of processor time. A single pause has another cause.
const MIN_GAPS: u64 = 3;

/// The percentage of the present that a node must have lost to be short of processor time.
const SHORT_PERCENT: u64 = 15;

/// The percentage of the present that a node must have lost to be starved.
const STARVED_PERCENT: u64 = 50;

/// The shortest gap that counts as a freeze. Peers begin to replace a leader after much less.
const MIN_FREEZE: Duration = Duration::from_secs(1);

/// How many freezes are a problem. An operator who has paused a process once knows about it.
const MIN_FREEZES: u64 = 2;

/// How long a node must run until its crash loop counts as over.
const STABLE_UPTIME: Duration = Duration::from_secs(15);

/// What a node remembers of the last [`Self::WINDOW`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Recent {
    /// How each recent run of the node has ended, the oldest first.
    pub run_ends: Vec<RunEnd>,
    /// The gaps in the node's scheduling during the last [`Self::PRESENT`].
    pub present_gaps: Gaps,
    /// The gaps of a second or more.
    pub freezes: Gaps,
    /// How often the node has met a new process of each peer. Peers that have not restarted are left out.
    pub peer_restarts: BTreeMap<NodeId, u64>,
    /// The streams that clients have stopped reading, if there are any.
    pub stalled_streams: Option<StalledStreams>,
}

/// How a run of a node has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the text of each variant describes the variant")]
pub enum RunEnd {
    #[error("it was stopped")]
    Stopped,
    #[error("it was killed on request")]
    KilledOnRequest,
    #[error("it failed: {0}")]
    Failed(String),
    #[error("its process was killed, for example for lack of memory")]
    Killed,
    #[error("its host restarted without stopping it")]
    HostRestarted,
}

/// Periods in which a node's process did not run, although it had work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gaps {
    /// The number of gaps.
    pub count: u64,
    /// The length of all gaps together.
    pub total_ms: u64,
    /// The length of the longest gap.
    pub longest_ms: u64,
}

/// Streams whose responses have been waiting for their clients for [`Self::TIMEOUT`] or longer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StalledStreams {
    /// The number of stalled streams.
    pub count: u64,
    /// How long the stream that stalled first has been waiting.
    pub longest_ms: u64,
    /// The gRPC method of that stream.
    pub method: String,
    /// The address of that stream's client.
    pub client: String,
}

impl StalledStreams {
    /// How long a response may wait for its client.
    pub const TIMEOUT: Duration = Duration::from_secs(5);
}

impl RunEnd {
    /// Whether nobody has asked the program for this end.
    pub const fn is_crash(&self) -> bool {
        !matches!(self, Self::Stopped | Self::KilledOnRequest)
    }
}

impl Gaps {
    fn of(lengths: impl Iterator<Item = Duration>) -> Self {
        let mut gaps = Self::default();
        for length_ms in lengths.map(|length| length.as_millis() as u64) {
            gaps.count += 1;
            gaps.total_ms += length_ms;
            gaps.longest_ms = gaps.longest_ms.max(length_ms);
        }
        gaps
    }
}

impl Recent {
    /// How far back a node remembers.
    pub const WINDOW: Duration = Duration::from_mins(10);

    /// The period that counts as the present.
    pub const PRESENT: Duration = Duration::from_secs(10);

    /// How many crashes or restarts make a crash loop.
    pub const CRASH_LOOP: u64 = 3;

    /// The percentage of the present in which the node has repeatedly waited for a processor.
    fn lost_percent(&self) -> u64 {
        let Gaps { count, total_ms, .. } = self.present_gaps;
        if count < MIN_GAPS { 0 } else { (total_ms / (Self::PRESENT.as_millis() as u64 / 100)).min(100) }
    }

    /// Whether the node lacks enough processor time at present to explain late heartbeats and slow syncs.
    pub fn is_short_of_processor(&self) -> bool {
        self.lost_percent() >= SHORT_PERCENT
    }

    /// The problems of a node that has been running for `uptime`.
    pub(crate) fn problems(&self, uptime: Duration) -> impl Iterator<Item = Problem> {
        [self.crashes(uptime), self.scheduling(), self.backlog()].into_iter().flatten()
    }

    fn crashes(&self, uptime: Duration) -> Option<Problem> {
        let mut crashes = self.run_ends.iter().filter(|end| end.is_crash());
        let count = crashes.clone().count() as u64;
        let last = crashes.next_back()?;
        let goes_on = uptime < STABLE_UPTIME && self.run_ends.last().is_some_and(RunEnd::is_crash);
        let kind =
            if count >= Self::CRASH_LOOP && goes_on { ProblemKind::CrashLoop } else { ProblemKind::Crashed };
        let text = match count {
            1 => format!("has crashed within the last ten minutes: {last}"),
            _ => format!("has crashed {count} times within ten minutes; the last time, {last}"),
        };
        Some(Problem { kind, text })
    }

    fn scheduling(&self) -> Option<Problem> {
        let percent = self.lost_percent();
        if self.is_short_of_processor() {
            let kind =
                if percent >= STARVED_PERCENT { ProblemKind::Starved } else { ProblemKind::SchedulingGaps };
            let text =
                format!("its process is starved: it has waited for a processor {percent} % of the time");
            return Some(Problem { kind, text });
        }
        let Gaps { count, longest_ms, .. } = self.freezes;
        let seconds = longest_ms as f64 / 1e3;
        (count >= MIN_FREEZES).then(|| Problem {
            kind: ProblemKind::SchedulingGaps,
            text: format!(
                "its process was frozen {count} times within ten minutes, for up to {seconds:.1} s"
            ),
        })
    }

    fn backlog(&self) -> Option<Problem> {
        let StalledStreams { count, longest_ms, method, client } = self.stalled_streams.as_ref()?;
        let streams = counted(*count, "stream", "streams");
        let seconds = longest_ms / 1000;
        let text =
            format!("clients have stopped reading {streams}; {method} has waited {seconds} s for {client}");
        Some(Problem { kind: ProblemKind::StalledStreams, text })
    }
}

/// What a node notes in order to [summarize](Self::summary) its recent past.
#[derive(Debug, Default)]
pub struct Journal {
    /// The ends of earlier runs, each with the time at which it stops being recent.
    run_ends: Vec<(Time, RunEnd)>,
    /// The end and the length of each gap.
    gaps: VecDeque<(Time, Duration)>,
    /// The last known incarnation of each peer.
    incarnations: BTreeMap<NodeId, u64>,
    peer_restarts: VecDeque<(Time, NodeId)>,
}

impl Journal {
    /// Notes that an earlier run of the node has ended `age` ago. Call this for the oldest run first.
    pub fn on_earlier_run(&mut self, now: Time, age: Duration, end: RunEnd) {
        self.run_ends.push((now + Recent::WINDOW.saturating_sub(age), end));
    }

    /// Notes a tick of a timer that was due `lateness` ago, and the incarnations of the peers at this time.
    pub fn on_tick(&mut self, now: Time, lateness: Duration, incarnations: BTreeMap<NodeId, u64>) {
        if lateness >= MIN_GAP {
            self.gaps.push_back((now, lateness));
        }
        for (peer, incarnation) in &incarnations {
            if self.incarnations.get(peer).is_some_and(|known| known != incarnation) {
                self.peer_restarts.push_back((now, *peer));
            }
        }
        self.incarnations = incarnations;
        self.gaps.retain(|(end, _)| now.since(*end) < Recent::WINDOW);
        self.peer_restarts.retain(|(at, _)| now.since(*at) < Recent::WINDOW);
    }

    /// What the node remembers at the time `now`, apart from its streams.
    pub fn summary(&self, now: Time) -> Recent {
        let within_present = |(end, length): &(Time, Duration)| {
            Recent::PRESENT.checked_sub(now.since(*end)).map(|overlap| overlap.min(*length))
        };
        let mut peer_restarts = BTreeMap::new();
        for (_, peer) in &self.peer_restarts {
            *peer_restarts.entry(*peer).or_default() += 1;
        }
        let run_ends = self.run_ends.iter().filter(|(until, _)| now < *until);
        Recent {
            run_ends: run_ends.map(|(_, end)| end.clone()).collect(),
            present_gaps: Gaps::of(self.gaps.iter().filter_map(within_present)),
            freezes: Gaps::of(
                self.gaps.iter().map(|(_, length)| *length).filter(|length| *length >= MIN_FREEZE),
            ),
            peer_restarts,
            stalled_streams: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time::from_origin(Duration::from_millis(ms))
    }

    fn kinds(journal: &Journal, now_ms: u64) -> Vec<ProblemKind> {
        journal.summary(at(now_ms)).problems(Duration::from_millis(now_ms)).map(|it| it.kind).collect()
    }

    /// A journal of 20 seconds in which every tick of a timer of 250 ms was late.
    fn always_late(lateness_ms: u64) -> Journal {
        let mut journal = Journal::default();
        for now_ms in
            (0..=20_000).rev().step_by(250 + lateness_ms as usize).collect::<Vec<_>>().into_iter().rev()
        {
            journal.on_tick(at(now_ms), Duration::from_millis(lateness_ms), BTreeMap::new());
        }
        journal
    }

    #[test]
    fn a_busy_machine_is_no_problem_but_a_starved_process_is_until_it_runs_again() {
        assert_eq!(kinds(&always_late(35), 20_000), []);
        assert_eq!(kinds(&always_late(80), 20_000), [ProblemKind::SchedulingGaps]);
        assert_eq!(kinds(&always_late(700), 20_000), [ProblemKind::Starved]);
        assert_eq!(kinds(&always_late(700), 30_000), []);
    }

    #[test]
    fn one_freeze_is_no_starvation_and_two_are_remembered_for_ten_minutes() {
        let mut journal = Journal::default();
        let mut tick = |now_ms, seconds| {
            journal.on_tick(at(now_ms), Duration::from_secs(seconds), BTreeMap::new());
            kinds(&journal, now_ms)
        };
        assert_eq!(tick(9000, 9), []);
        assert_eq!(tick(60_000, 2), [ProblemKind::SchedulingGaps]);
        assert_eq!(tick(600_000, 0), [ProblemKind::SchedulingGaps]);
        assert_eq!(tick(610_000, 0), []);
    }

    #[test]
    fn a_crash_loop_becomes_a_warning_and_is_then_forgotten() {
        let mut journal = Journal::default();
        for end in [RunEnd::Killed, RunEnd::KilledOnRequest, RunEnd::Stopped, RunEnd::HostRestarted] {
            journal.on_earlier_run(at(0), Duration::from_mins(1), end);
        }
        assert_eq!(kinds(&journal, 0), [ProblemKind::Crashed]);
        journal.on_earlier_run(at(0), Duration::ZERO, RunEnd::Failed("a panic".to_owned()));
        assert_eq!(kinds(&journal, 0), [ProblemKind::CrashLoop]);
        assert_eq!(kinds(&journal, 15_000), [ProblemKind::Crashed]);
        assert_eq!(kinds(&journal, 600_000), []);
    }

    #[test]
    fn the_first_process_of_a_peer_is_no_restart() {
        let mut journal = Journal::default();
        for (now_ms, incarnation) in [(0, 7), (250, 7), (500, 9), (750, 12)] {
            journal.on_tick(at(now_ms), Duration::ZERO, [(NodeId(2), incarnation), (NodeId(3), 1)].into());
        }
        assert_eq!(journal.summary(at(750)).peer_restarts, [(NodeId(2), 2)].into());
    }
}
