//! [`Votes`] and [`ReportedViews`]: the replicas' results and views, counted.

use std::collections::BTreeMap;
use std::sync::Arc;

use consensusctl_core::{Digest, NodeId, Outcome};

use crate::message::{Reply, Signed, View, reply_size};
use crate::state::observers::result_digest;

/// The maximum size in bytes of a REPLY that the client keeps in full while it waits for matching replies.
///
/// For a larger REPLY, only the digests of its results are kept.
const MAX_KEPT_BYTES: usize = 16 * 1024;

/// The results of one command, by replica. Only their digests and short REPLYs are kept, so that a Byzantine replica's
/// long REPLYs take no memory.
#[derive(Debug, Default)]
pub(super) struct Votes(BTreeMap<NodeId, ReplyVote>);

/// The result of a command according to one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResultSummary {
    Known(Digest),
    Forgotten,
    IncarnationEnded(u64),
}

impl From<&Outcome> for ResultSummary {
    fn from(outcome: &Outcome) -> Self {
        match outcome {
            Outcome::Answered(answer) => Self::Known(result_digest(answer)),
            Outcome::Forgotten => Self::Forgotten,
            Outcome::IncarnationEnded { newest } => Self::IncarnationEnded(*newest),
        }
    }
}

#[derive(Debug)]
struct ReplyVote {
    result: ResultSummary,
    /// The signed REPLY that carried this vote, or `None` if it is larger than `MAX_KEPT_BYTES`.
    reply: Option<Arc<Signed<Reply>>>,
}

impl Votes {
    /// Records a replica's result, and returns how many replicas have reported the same result.
    ///
    /// The result replaces that replica's previous one, except that `Outcome::Forgotten` never replaces an answer.
    pub(super) fn insert(&mut self, reply: &Arc<Signed<Reply>>, result: &Outcome) -> usize {
        let result = ResultSummary::from(result);
        let before = self.0.get(&reply.body.replica).map(|vote| vote.result);
        if result == ResultSummary::Forgotten && matches!(before, Some(ResultSummary::Known(_))) {
            return 0;
        }
        let kept = (reply_size(&reply.body) <= MAX_KEPT_BYTES).then(|| Arc::clone(reply));
        self.0.insert(reply.body.replica, ReplyVote { result, reply: kept });
        self.0.values().filter(|other| other.result == result).count()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has_voted(&self, replica: NodeId) -> bool {
        self.0.contains_key(&replica)
    }

    /// The replicas whose answer contradicts the answer of `weak` others, with their REPLYs if these are kept.
    /// A replica that has forgotten the answer does not contradict it.
    pub(super) fn dissenters(&self, weak: usize) -> impl Iterator<Item = (NodeId, Option<&Signed<Reply>>)> {
        let answers = || self.0.iter().filter(|(_, vote)| matches!(vote.result, ResultSummary::Known(_)));
        let is_backed = move |result| answers().filter(|(_, vote)| vote.result == result).count() >= weak;
        let is_settled = answers().any(|(_, vote)| is_backed(vote.result));
        let dissenting = answers().filter(move |(_, vote)| is_settled && !is_backed(vote.result));
        dissenting.map(|(replica, vote)| (*replica, vote.reply.as_deref()))
    }
}

/// The highest view that each replica has claimed to be in.
#[derive(Debug, Default)]
pub(super) struct ReportedViews(BTreeMap<NodeId, View>);

impl ReportedViews {
    pub(super) fn insert(&mut self, replica: NodeId, view: View) {
        let known = self.0.entry(replica).or_default();
        *known = view.max(*known);
    }

    /// Returns the highest view that at least `weak` replicas report having reached, or `None` if fewer have replied.
    ///
    /// `weak` is f + 1, so at least one honest replica has reached that view.
    pub(super) fn confirmed(&self, weak: usize) -> Option<View> {
        let mut views: Vec<View> = self.0.values().copied().collect();
        views.sort_unstable_by(|a, b| b.cmp(a));
        views.get(weak - 1).copied()
    }
}
