//! [`Refusals`]: the links that are currently refused, at either end, and which of them were logged.
//!
//! A refused link means that something is configured wrongly: two clusters whose members have each other's addresses,
//! swapped members, or the wrong key. This does not fix itself, so both ends report it: the caller, which is told why,
//! and the node that refuses, because nobody may be looking at the caller.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use consensusctl_core::NodeId;
use tokio::time::Instant;

use crate::log_throttle::RepeatedWarning;

/// How long a refusal is remembered. A refused caller retries several times a second, so a caller that is silent for
/// longer has given up or can no longer reach this node.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(2);

/// How many refused callers are remembered. A few examples are enough.
const MAX_CALLERS: usize = 8;

/// The refused links of one replica.
#[derive(Debug, Default)]
pub(crate) struct Refusals {
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    /// The links that this replica cannot open.
    outgoing: BTreeMap<NodeId, LinkProblem>,
    /// The callers whose links are refused, by host and claimed id.
    incoming: BTreeMap<String, LinkProblem>,
}

/// A current problem with a link.
#[derive(Debug)]
struct LinkProblem {
    /// A sentence that describes the problem.
    text: String,
    /// When the problem last occurred.
    last: Instant,
    /// Limits how often the problem is logged.
    warning: RepeatedWarning,
}

impl Refusals {
    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().expect("no panic while the lock is held")
    }

    /// Records that an outgoing connection to `peer` was refused, by either end. Returns whether to log the refusal.
    pub(crate) fn outgoing(&self, peer: NodeId, problem: String) -> bool {
        record(&mut self.lock().outgoing, peer, problem, Instant::now())
    }

    /// Records that a peer accepted a stream from this replica.
    pub(crate) fn accepted_by(&self, peer: NodeId) {
        self.lock().outgoing.remove(&peer);
    }

    /// Records that this replica refused a caller. Returns whether to log the refusal.
    pub(crate) fn refused(&self, caller: String, why: &str) -> bool {
        let now = Instant::now();
        let mut table = self.lock();
        table.incoming.retain(|_, problem| now - problem.last < REFUSAL_LIFETIME);
        if table.incoming.len() >= MAX_CALLERS && !table.incoming.contains_key(&caller) {
            return false;
        }
        let text = format!("refuses links from {caller}: {why}");
        record(&mut table.incoming, caller, text, now)
    }

    /// The links that are currently refused: one sentence each.
    pub(crate) fn descriptions(&self) -> Vec<String> {
        let table = self.lock();
        let now = Instant::now();
        let all = table.outgoing.values().chain(table.incoming.values());
        all.filter(|problem| now - problem.last < REFUSAL_LIFETIME)
            .map(|problem| problem.text.clone())
            .collect()
    }
}

/// Records a problem. Returns whether to log it: if it is new, or was last logged long ago.
fn record<K: Ord>(problems: &mut BTreeMap<K, LinkProblem>, key: K, text: String, now: Instant) -> bool {
    let known = problems.get_mut(&key).filter(|known| known.text == text);
    let Some(known) = known else {
        let mut warning = RepeatedWarning::default();
        let is_due = warning.record(now).is_some();
        problems.insert(key, LinkProblem { text, last: now, warning });
        return is_due;
    };
    known.last = now;
    known.warning.record(now).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log_throttle::WARNING_INTERVAL;

    #[test]
    fn a_problem_is_logged_when_it_is_new_and_repeated_only_after_a_while() {
        let mut problems = BTreeMap::new();
        let now = Instant::now();
        let mut should_log = |text: &str, at| record(&mut problems, 1, text.to_owned(), at);
        assert!(should_log("another cluster", now));
        assert!(!should_log("another cluster", now + WARNING_INTERVAL / 2));
        assert!(should_log("another protocol", now + WARNING_INTERVAL / 2));
        assert!(!should_log("another protocol", now + WARNING_INTERVAL));
        assert!(should_log("another protocol", now + WARNING_INTERVAL * 2));
    }

    #[test]
    fn a_fixed_link_is_no_longer_reported_and_callers_are_bounded() {
        let refusals = Refusals::default();
        assert!(refusals.outgoing(NodeId(2), "another cluster".to_owned()));
        assert_eq!(refusals.descriptions(), ["another cluster"]);
        refusals.accepted_by(NodeId(2));
        assert_eq!(refusals.descriptions(), [] as [String; 0]);
        for number in 0..2 * MAX_CALLERS {
            refusals.refused(format!("host {number}"), "another cluster");
        }
        assert_eq!(refusals.descriptions().len(), MAX_CALLERS);
        assert_eq!(refusals.descriptions()[0], "refuses links from host 0: another cluster");
    }
}
