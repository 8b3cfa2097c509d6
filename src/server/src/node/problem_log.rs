//! Logs when the [problems](NodeStatus::problems) of a node begin and end, and keeps the node's journal.

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_core::Time;
use consensusctl_core::text::joined;
use consensusctl_node::NodeError;
use consensusctl_telemetry::{NodeStatus, Problem, ProblemKind, SILENCE_TIMEOUT};

use super::Handle;
use crate::observe::HEALTH;

const INTERVAL: Duration = Duration::from_millis(250);
/// How long a problem must be absent before it counts as ended. This time doubles whenever the problem returns within
/// [`RELAPSE_WINDOW`], so a problem that comes and goes takes few log lines.
const CALM_PERIOD: Duration = Duration::from_millis(500);
const RELAPSE_WINDOW: Duration = Duration::from_mins(1);
/// How often the node repeats that its peer port is open.
const REMINDER_INTERVAL: Duration = Duration::from_hours(1);

/// Observes a node until the node has stopped.
pub(crate) async fn observe(node: Handle) -> Result<(), NodeError> {
    tokio::select! {
        stopped = log_problems(&node) => stopped,
        never = keep_journal(&node) => match never {},
    }
}

/// Notes the gaps in the node's scheduling. This loop waits for nothing but its timer, so the loop misses no gap.
async fn keep_journal(node: &Handle) -> ! {
    let mut now = node.now();
    loop {
        let interval = node.journal().tick_interval(now);
        let due = now + interval;
        tokio::time::sleep(due.since(node.now())).await;
        now = node.now();
        let lateness = now.since(due);
        if lateness + interval >= SILENCE_TIMEOUT {
            let seconds = (lateness + interval).as_secs_f64();
            tracing::warn!(
                target: HEALTH,
                "this node was frozen for {seconds:.1} s: its process was paused or got no processor time"
            );
        }
        let incarnations = node.peer_incarnations();
        node.journal().on_tick(now, lateness, incarnations);
    }
}

async fn log_problems(node: &Handle) -> Result<(), NodeError> {
    let mut episodes = Episodes::default();
    let mut last = None::<(Time, NodeStatus)>;
    let mut remind_at = Time::ZERO;
    loop {
        let status = node.full_status(false).await?;
        let now = node.now();
        if status.peer_port_is_open && remind_at <= now {
            tracing::warn!(target: HEALTH, node = status.id.0, "{}", NodeStatus::OPEN_PEER_PORT);
            remind_at = now + REMINDER_INTERVAL;
        }
        let (gap, before) = last.map(|(then, before)| (now.since(then), before)).unzip();
        // After a freeze, all peers seem lost until their heartbeats have been read.
        if gap.is_none_or(|gap| gap < SILENCE_TIMEOUT) {
            node.journal().on_measurements(now, &status.measurements);
            let (begun, ended) = episodes.update(now, status.problems());
            for text in begun {
                tracing::warn!(target: HEALTH, node = status.id.0, "{text}");
            }
            for text in ended {
                tracing::info!(target: HEALTH, node = status.id.0, "{text}");
            }
        }
        before.inspect(|before| log_changes(before, &status));
        last = Some((now, status));
        tokio::time::sleep(INTERVAL).await;
    }
}

fn log_changes(before: &NodeStatus, now: &NodeStatus) {
    if before.configuration.members != now.configuration.members {
        let members = now
            .configuration
            .members
            .iter()
            .map(|it| format!("{} at {} ({})", it.id, it.address, it.member_role.name()));
        tracing::info!(target: HEALTH, "the members are {}", joined(members));
    }
    // Suspicions last for a while, so they need no rate limit.
    for new in now.replica.suspicions.iter().filter(|it| !it.is_silence()) {
        if !before.replica.suspicions.iter().any(|old| (old.id, &old.what) == (new.id, &new.what)) {
            tracing::warn!(target: HEALTH, "suspects node {}: {}", new.id, new.why);
        }
    }
}

#[derive(Default)]
struct Episodes(BTreeMap<ProblemKind, Episode>);

struct Episode {
    /// When the problem began; `None` once it has ended.
    began: Option<Time>,
    seen: Time,
    calm: Duration,
    text: String,
}

impl Episodes {
    /// Records the node's current problems. Returns two lists of log lines: one for problems that have just begun, and
    /// one for problems that have just ended.
    fn update(&mut self, now: Time, problems: Vec<Problem>) -> (Vec<String>, Vec<String>) {
        let mut begun = Vec::new();
        let mut ended = Vec::new();
        for Problem { kind, text } in problems {
            let episode = self.0.entry(kind).or_insert(Episode {
                began: None,
                seen: now,
                calm: CALM_PERIOD / 2,
                text: String::new(),
            });
            if episode.began.is_none() {
                episode.began = Some(now);
                episode.calm = (episode.calm * 2).min(RELAPSE_WINDOW);
                begun.push(text.clone());
            }
            episode.seen = now;
            episode.text = text;
        }
        for (kind, Episode { began, seen, calm, text }) in &mut self.0 {
            if let Some(began) = began.take_if(|_| now.since(*seen) >= *calm) {
                let lasted = seen.since(began);
                ended.push(match kind {
                    ProblemKind::PeerLost(peer) => {
                        format!("node {peer} is back after {:.0?}", lasted + SILENCE_TIMEOUT)
                    }
                    _ => format!("over after {lasted:.0?}: {text}"),
                });
            }
        }
        self.0.retain(|_, episode| now.since(episode.seen) < RELAPSE_WINDOW);
        (begun, ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_that_comes_and_goes_takes_few_lines_and_ends_once() {
        let mut episodes = Episodes::default();
        let mut lines = (Vec::new(), Vec::new());
        for second in 0..1000 {
            let problem = (second < 900 && second % 5 == 0)
                .then(|| Problem { kind: ProblemKind::SlowDisk, text: "slow".to_owned() });
            lines.extend([
                episodes.update(Time::from_origin(Duration::from_secs(second)), Vec::from_iter(problem))
            ]);
        }
        assert_eq!((lines.0.concat().len(), lines.1.concat().len()), (5, 5));
        assert_eq!(lines.1.concat()[4], "over after 875s: slow");
    }
}
