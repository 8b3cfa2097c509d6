//! Judges the answers of the store by the [`Model`], a second implementation of its rules.
//!
//! The checker replays a history with the store itself, so it accepts an answer that all replicas got wrong.
//! This oracle follows the order that the nodes agreed on. It sees the answers to all commands, including errors and
//! retries in sessions, and the answers to reads that bypass the log.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_check::{CallOutcome, History};
use consensusctl_core::NodeId;
use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_kv::{
    Command, KvError, LeaseOp, LeaseResponse, LeaseResult, Maintenance, Model, Op, Reply, Response,
    SessionTag, StoreConfig,
};

use super::leases::ExpiryVotes;
use super::watchers::Expected;
use crate::invariants::difference::first_difference;

/// Follows the agreed order.
#[derive(Debug)]
pub(crate) struct Oracle<'a> {
    model: Model,
    /// The sessions that the store keeps, the least recently used one first, and how many it may keep.
    kept: Vec<u64>,
    max_sessions: usize,
    /// The replies in sessions: a retry must get the same one.
    sessions: BTreeMap<SessionTag, Reply>,
    /// The answers to reads, by the revision at which they were given.
    reads: BTreeMap<i64, Vec<(&'a Op, &'a Response)>>,
    expiry_votes: ExpiryVotes,
    /// What watches must have been sent.
    expected: Expected,
}

impl<'a> Oracle<'a> {
    /// Applies a membership change.
    pub(crate) fn change_members(&mut self, members: Vec<NodeId>, expiry_votes: usize) {
        self.model.change_members(members, expiry_votes);
    }

    pub(crate) fn new(config: StoreConfig, adversaries: BTreeSet<NodeId>, history: &'a History) -> Self {
        let mut reads: BTreeMap<i64, Vec<_>> = BTreeMap::new();
        for operation in &history.operations {
            if let CallOutcome::Ok(response) = &operation.outcome
                && operation.op.is_read_only()
            {
                reads.entry(response.revision()).or_default().push((&operation.op, response));
            }
        }
        let expected = Expected::default();
        Self {
            kept: Vec::new(),
            max_sessions: config.max_sessions,
            model: Model::with_config(config),
            sessions: BTreeMap::new(),
            reads,
            expiry_votes: ExpiryVotes::new(adversaries),
            expected,
        }
    }

    /// The store has executed the next command of the order.
    pub(crate) fn executed(&mut self, command: &Command, reply: &Reply) -> CheckResult {
        let mut reply = reply.clone();
        if let Ok(Response::Compact(compaction)) = &mut reply {
            compaction.pending = false; // The model does not compact in steps.
        }
        let reply = &reply;
        // The first command at a revision may already compact it, so the reads come first.
        self.judge_reads()?;
        if let Some(tag) = command.session {
            let Some(place) = self.kept.iter().position(|session| *session == tag.session) else {
                let expected = Err(KvError::SessionExpired);
                return if *reply == expected { Ok(()) } else { Err(wrong(&command.op, reply, &expected)) };
            };
            self.kept.remove(place);
            self.kept.push(tag.session);
        }
        let earlier = command.session.and_then(|tag| self.sessions.get(&tag));
        if earlier.is_some() && *reply == Err(KvError::SessionReplyLost) {
            return Ok(());
        }
        if let Ok(Response::OpenSession(opened)) = reply {
            self.model.begin_sessions_at(opened.session);
        }
        let before = (self.model.revision(), self.model.compacted());
        let expected = earlier.cloned().unwrap_or_else(|| self.model.execute(&command.op));
        if self.model.revision() > before.0 {
            self.expected.changes.extend_from_slice(self.model.last_changes());
        }
        if self.model.compacted() > before.1 {
            self.expected.compactions.insert(self.model.compacted());
        }
        if expected != *reply {
            return Err(wrong(&command.op, reply, &expected));
        }
        if let (Op::Lease(LeaseOp::KeepAlive(ids)), Ok(_)) = (&command.op, reply) {
            self.expiry_votes.renewed(ids);
        }
        if let Ok(Response::OpenSession(opened)) = &expected {
            self.kept.push(opened.session);
            if self.kept.len() > self.max_sessions {
                self.kept.remove(0);
            }
        }
        if let Some(tag) = command.session {
            self.sessions.insert(tag, expected);
        }
        Ok(())
    }

    /// The store has executed the next request of a member. Honest members only report leases and continue compactions,
    /// so the model ignores all votes: if those of adversaries had any effect, later answers would be wrong.
    pub(crate) fn maintained(&mut self, by: NodeId, maintenance: &Maintenance, reply: &Reply) -> CheckResult {
        self.judge_reads()?;
        let expiry_votes =
            if let Maintenance::ExpireLeases(expiry_votes) = maintenance { &expiry_votes[..] } else { &[] };
        let expected = self.model.expire(by, expiry_votes);
        self.expected.changes.extend_from_slice(self.model.last_changes());
        match reply {
            _ if expiry_votes.is_empty() => Ok(()),
            _ if *reply != expected => Err(wrong(maintenance, reply, &expected)),
            Ok(Response::Lease(LeaseResponse { result: LeaseResult::Expired(expired), .. })) => {
                self.expiry_votes.reported(by, expiry_votes, expired)
            }
            _ => Ok(()),
        }
    }

    /// The leases whose keys the last command has deleted, with the revisions of the deletions.
    pub(crate) fn ended_leases(&self) -> impl Iterator<Item = (i64, i64)> {
        let changes = self.model.last_changes().iter();
        changes.filter_map(|change| Some((change.revision(), change.prev_kv.as_ref()?.lease)))
    }

    /// Judges the last reads, and returns what the commands have changed.
    pub(crate) fn finish(mut self) -> CheckResult<Expected> {
        self.judge_reads()?;
        Ok(self.expected)
    }

    /// Judges the reads at the current revision.
    fn judge_reads(&mut self) -> CheckResult {
        for (op, response) in self.reads.remove(&self.model.revision()).unwrap_or_default() {
            let (found, expected) = (Ok(response.clone()), self.model.execute(op));
            if expected != found {
                return Err(wrong(op, &found, &expected));
            }
        }
        Ok(())
    }
}

fn wrong(op: &impl std::fmt::Debug, found: &Reply, expected: &Reply) -> Violation {
    let detail = format!("in the answer to {op:?}, {}", first_difference(found, expected));
    Violation::new("answers-are-right", detail)
}

#[cfg(test)]
mod tests {
    use consensusctl_kv::{CompactionRequest, PutRequest, RangeRequest, Store};

    use super::*;

    fn put(key: &'static str) -> Op {
        Op::Put(PutRequest { key: key.into(), ..PutRequest::default() })
    }

    fn all(limit: i64) -> Op {
        let (key, range_end) = ("a".into(), "z".into());
        Op::Range(RangeRequest { key, range_end, limit, ..RangeRequest::default() })
    }

    fn tagged(op: Op) -> Command {
        Command { session: Some(SessionTag { session: 1, sequence: 1 }), op }
    }

    #[test]
    fn a_wrong_count_is_found() {
        let (history, mut store) = (History::default(), Store::new());
        let mut answers = Oracle::new(StoreConfig::default(), BTreeSet::new(), &history);
        for op in [put("a"), put("b"), Op::Compact(CompactionRequest { revision: 3 }), all(1)] {
            let reply = store.execute(&op);
            answers.executed(&Command { session: None, op }, &reply).unwrap();
        }
        let Ok(Response::Range(mut range)) = store.execute(&all(1)) else { panic!("a range was read") };
        range.count = 1;
        let reply = Ok(Response::Range(range));
        let violation = answers.executed(&Command { session: None, op: all(1) }, &reply).unwrap_err();
        assert_eq!(violation.invariant, "answers-are-right");
    }

    #[test]
    fn a_retry_gets_the_first_reply_or_none() {
        let (history, mut store) = (History::default(), Store::new());
        let mut answers = Oracle::new(StoreConfig::default(), BTreeSet::new(), &history);
        let open = Command { session: None, op: Op::OpenSession };
        answers.executed(&open, &store.execute(&Op::OpenSession)).unwrap();
        let (first, second) = (store.execute(&put("a")), store.execute(&put("a")));
        answers.executed(&tagged(put("a")), &first).unwrap();
        answers.executed(&tagged(put("a")), &first).unwrap();
        answers.executed(&tagged(put("a")), &Err(KvError::SessionReplyLost)).unwrap();
        answers.executed(&tagged(put("a")), &second).unwrap_err();
    }

    #[test]
    fn the_least_recently_used_session_expires_and_no_other_one() {
        let history = History::default();
        let (mut store, config) = (Store::new(), StoreConfig { max_sessions: 1, ..StoreConfig::default() });
        let mut answers = Oracle::new(config, BTreeSet::new(), &history);
        let open = Command { session: None, op: Op::OpenSession };
        answers.executed(&open, &store.execute(&Op::OpenSession)).unwrap();
        answers.executed(&open, &store.execute(&Op::OpenSession)).unwrap();
        answers.executed(&tagged(put("a")), &Err(KvError::SessionExpired)).unwrap();
        let second = Command { session: Some(SessionTag { session: 2, sequence: 1 }), op: put("a") };
        answers.executed(&second, &Err(KvError::SessionExpired)).unwrap_err();
    }
}
