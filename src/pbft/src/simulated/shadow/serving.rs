//! Checks that a replica sends its peers the truth: its STATUS, and the COMMITs, batches and states that they ask for.

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Input, Lsn, NodeId, probe};

use super::facts::Facts;
use super::log::Content;
use crate::message::{FetchBatch, Message, Sequence};
use crate::state::context::Out;

/// What a peer asks a replica for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Demand {
    Batch(NodeId, FetchBatch),
    /// The COMMITs after the last slot that the peer has committed.
    CommitsAfter(NodeId, Sequence),
    /// The COMMITs after a slot that the peer has reported twice. No COMMIT is under way, so the answer has no gap.
    CommitsDirectlyAfter(NodeId, Sequence),
    /// A piece of a state that the replica has.
    Piece(NodeId),
}

impl Demand {
    /// What `input` entitles a member to.
    pub(super) fn of(facts: &Facts, input: &Input<Message>) -> Option<Self> {
        if let Input::Piece(piece) = input {
            probe!(Trigger, "a replica serves a piece of a state", if piece.data.is_some());
        }
        let Input::Message { from, message } = input else { return None };
        match message.get() {
            _ if !facts.is_peer(*from) => None,
            Message::Status(signed) => {
                let committed = signed.body.committed;
                if facts.reports.get(from).is_some_and(|report| report.status.committed == committed) {
                    Some(Self::CommitsDirectlyAfter(*from, committed))
                } else {
                    Some(Self::CommitsAfter(*from, committed))
                }
            }
            Message::FetchBatch(fetch) => Some(Self::Batch(*from, *fetch)),
            Message::FetchState(fetch) if facts.states.contains_key(&fetch.sequence) => {
                Some(Self::Piece(*from))
            }
            Message::FetchState(fetch) if fetch.sequence == facts.saved => {
                probe!("a state is served from the snapshot on disk");
                Some(Self::Piece(*from))
            }
            _ => None,
        }
    }

    /// Whether the record number `count` of an answer, with this `content`, meets the demand of `peer`.
    fn is_met_by(self, facts: &Facts, peer: NodeId, count: u64, content: Content) -> bool {
        match (self, content) {
            (Self::Batch(from, fetch), Content::Batch(at, digest)) => {
                from == peer && at == fetch.sequence && facts.log.written.slot(at).decided == Some(digest)
            }
            (Self::CommitsAfter(from, committed), Content::Commits(at)) => from == peer && at > committed,
            (Self::CommitsDirectlyAfter(from, committed), Content::Commits(at)) => {
                from == peer && at.0 == committed.0 + count
            }
            _ => false,
        }
    }
}

/// Judges the output with which a replica has answered the `demand`, if any.
pub(super) fn check(facts: &Facts, demand: Option<Demand>, out: &Out) -> CheckResult {
    for request in &out.pieces {
        ensure!(
            facts,
            matches!(demand, Some(Demand::Piece(from)) if from == request.to),
            "peers-get-what-they-ask-for",
            "serves the state at {}, which is wrong, gone or not requested by a member",
            request.index
        );
    }
    check_records_read(facts, demand, out)?;
    check_messages(facts, demand, out)
}

/// Checks that each record that the replica reads back is durable, and holds what the peer lacks.
fn check_records_read(facts: &Facts, demand: Option<Demand>, out: &Out) -> CheckResult {
    for request in &out.read_records {
        let records = request.ranges.iter().flat_map(|range| range.start().0..=range.end().0).map(Lsn);
        for (lsn, count) in records.zip(1..) {
            let found = facts.log.content(lsn);
            let is_wanted = match found {
                Some(content) => {
                    demand.is_some_and(|demand| demand.is_met_by(facts, request.peer, count, content))
                }
                None => facts.log.is_copy,
            };
            ensure!(
                facts,
                is_wanted && lsn <= facts.log.durable,
                "log-serves-what-was-decided",
                "reads record {lsn} with {found:?} for {demand:?}, and its records are durable up to {}",
                facts.log.durable
            );
        }
    }
    Ok(())
}

/// Checks the STATUS messages in `out`, and the batch that the replica sends from its memory.
fn check_messages(facts: &Facts, demand: Option<Demand>, out: &Out) -> CheckResult {
    let Facts { earlier, current, .. } = facts;
    for sent in &out.messages {
        match (&sent.message, demand) {
            (Message::Batch { batch, .. }, Some(Demand::Batch(_, fetch))) => {
                ensure!(
                    facts,
                    batch.digest() == fetch.digest,
                    "peers-get-what-they-ask-for",
                    "answers {fetch:?} with another batch"
                );
            }
            (Message::Status(signed), _) => {
                let status = &signed.body;
                let is_true = (earlier.view..=current.view).contains(&status.view)
                    && (earlier.stable..=current.stable).contains(&status.stable)
                    && ((earlier.executed..=current.executed).contains(&status.committed)
                        || earlier.diverged.is_some());
                ensure!(
                    facts,
                    is_true,
                    "statuses-are-true",
                    "sends {status:?}, which does not match {current:?}"
                );
            }
            _ => {}
        }
    }
    Ok(())
}
