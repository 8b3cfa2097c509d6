//! [`ReadAgreement`]: reads a range of keys from replicas that may lie, without ordering the read.
//!
//! The client first orders a barrier that returns the store's revision. Replicas then read the range at that revision,
//! beside their executors, and return a [`ReadSummary`] of the result. This is the digest reply of PBFT (TOCS §5.1.1).
//! `docs/explanation/pbft.md` has the argument.
//!
//! # Invariants
//!
//! 1. A result is accepted only if f + 1 different replicas have given its summary.
//! 2. No replica is asked for more bytes than f + 1 have announced.
//! 3. An error that depends on the moment, such as a denial or a compaction, is only returned from an ordered read.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use consensusctl_core::machine::Hasher;
use consensusctl_core::{Decode, Digest, Encode, probe};

use crate::{Command, KvError, Op, RangeRequest, RangeResponse, Reply, Response};

/// The domain separator for a replica's signature of a [`ReadSummary`].
const DOMAIN: &[u8] = b"consensusctl summary 1";

/// The domain separator for hashing the result of a read.
const RESULT_DOMAIN: u8 = 253;

/// A replica's answer to a range read: either the whole result, or its length and digest.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ReadSummary {
    /// The complete encoded result of the read, sent if it fits the size limit.
    Whole(Bytes),
    /// The length of the encoded reply in bytes, and its digest.
    Digest(u64, Digest),
}

impl ReadSummary {
    /// The size limit for a result that a replica returns whole, in bytes, unless the client asks for more.
    pub const MAX_WHOLE_BYTES: usize = 16 << 10;

    /// Summarizes a replica's reply so that it can be compared with those of other replicas.
    ///
    /// The summary is the encoded reply if that has at most `limit` bytes, and its digest otherwise. The store's
    /// current revision is left out, because it differs between replicas.
    pub fn of(mut reply: Reply, limit: usize) -> Self {
        if let Ok(Response::Range(range)) = &mut reply {
            range.revision = 0;
        }
        let bytes = reply.to_bytes();
        if bytes.len() <= limit { Self::Whole(bytes) } else { Self::digest_of(&bytes) }
    }

    /// The bytes that a replica signs when it answers a read. `range` is the encoded request, and `summary` is the
    /// encoded answer. The client chooses a new `nonce` for each read.
    pub fn statement(cluster_id: u64, nonce: u64, range: &Bytes, summary: &Bytes) -> Vec<u8> {
        let numbers = [cluster_id, nonce, range.len() as u64].map(u64::to_le_bytes);
        [DOMAIN, numbers.as_flattened(), range, summary].concat()
    }

    fn digest_of(bytes: &[u8]) -> Self {
        Self::Digest(bytes.len() as u64, Hasher::new(RESULT_DOMAIN).bytes(bytes).finish())
    }
}

/// The next action of a BFT client that is collecting the replicas' answers to a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadStep {
    /// Request a [`ReadSummary`] from each listed replica, and wait for answers. With an empty list, only wait.
    ///
    /// The second field is the size in bytes up to which a replica should include the full read result.
    Ask(Vec<usize>, usize),
    /// Return this reply to the caller.
    Done(Reply),
    /// Fall back to sending the read through consensus, like a write.
    Order,
}

/// The state of a range read whose result is accepted only once enough replicas agree on it.
///
/// Replicas are identified by their indices in the list of voters.
#[derive(Clone, Debug)]
pub struct ReadAgreement {
    request: RangeRequest,
    /// The store's revision when the read began, obtained through consensus.
    revision: i64,
    votes: usize,
    small: usize,
    /// The replicas that have not been asked yet in the current phase of the read.
    ///
    /// The first phase asks for the result's length and digest. Once enough replicas agree on these, the second phase
    /// asks for the result itself.
    unasked: VecDeque<usize>,
    /// For each replica that has yet to answer, the size limit that it was given, in bytes.
    asked: BTreeMap<usize, usize>,
    /// The replicas' summaries, in the order of their arrival.
    summaries: Vec<(usize, ReadSummary)>,
    agreed: Option<(u64, Digest)>,
}

impl ReadAgreement {
    /// Returns the command's range request if it should be served by a [`ReadAgreement`]. That costs a second round
    /// trip, so only reads of a key range qualify, and only outside a session.
    pub fn range_of(command: &Command) -> Option<&RangeRequest> {
        match command {
            Command { session: None, op: Op::Range(range) } if !range.range_end.is_empty() => Some(range),
            _ => None,
        }
    }

    /// Begins a read, and returns it with its first step.
    ///
    /// `revision` is the store's current revision, obtained through consensus. `replicas` are asked in the given order,
    /// and `votes` of them must agree. Replicas return a result of up to `small` bytes whole, and otherwise its digest.
    pub fn start(
        mut request: RangeRequest,
        revision: i64,
        replicas: &[usize],
        votes: usize,
        small: usize,
    ) -> (Self, ReadStep) {
        let is_future = request.revision > revision;
        request.revision = if request.revision > 0 { request.revision } else { revision };
        let unasked = replicas.iter().copied().collect();
        let mut read = Self {
            request,
            revision,
            votes,
            small,
            unasked,
            asked: BTreeMap::new(),
            summaries: Vec::new(),
            agreed: None,
        };
        let step = if is_future { ReadStep::Order } else { read.ask(votes) };
        (read, step)
    }

    /// Returns the range request that each replica must execute as a linearizable read.
    pub fn request(&self) -> &RangeRequest {
        &self.request
    }

    /// Handles a replica's answer to a [`ReadStep::Ask`] with the size limit `limit`. `answer` is `None` if the call
    /// has failed, or if a summary lacks its signature.
    pub fn on_answer(&mut self, replica: usize, limit: usize, answer: Option<ReadSummary>) -> ReadStep {
        if self.asked.get(&replica) != Some(&limit) {
            return self.ask(0);
        }
        self.asked.remove(&replica);
        match (self.agreed, answer) {
            (None, Some(summary)) => self.on_summary(replica, summary),
            (Some((length, digest)), Some(ReadSummary::Whole(bytes)))
                if ReadSummary::digest_of(&bytes) == ReadSummary::Digest(length, digest) =>
            {
                self.accept(bytes)
            }
            _ => {
                probe!(Bft, "a replica does not deliver the result that it has announced", if self.agreed.is_some());
                self.summaries.retain(|(other, _)| *other != replica);
                self.on_late()
            }
        }
    }

    fn on_summary(&mut self, replica: usize, summary: ReadSummary) -> ReadStep {
        self.summaries.push((replica, summary.clone()));
        let agreeing = self.summaries.iter().filter(|(_, other)| *other == summary).count();
        if agreeing < self.votes {
            return if agreeing < self.summaries.len() { self.on_late() } else { self.ask(0) };
        }
        self.summaries.retain(|(_, other)| *other == summary);
        match summary {
            ReadSummary::Whole(bytes) => self.accept(bytes),
            ReadSummary::Digest(length, digest) => {
                (self.agreed, self.unasked) = (Some((length, digest)), self.trusted().collect());
                self.asked.clear();
                self.ask(1)
            }
        }
    }

    /// Asks more replicas, because the answers so far are late or unusable.
    ///
    /// If the replicas have not yet agreed on a summary of the result, such as its digest, all remaining replicas are
    /// asked for one. Otherwise, one more replica is asked for the full result.
    pub fn on_late(&mut self) -> ReadStep {
        self.ask(if self.agreed.is_some() { 1 } else { usize::MAX })
    }

    fn ask(&mut self, count: usize) -> ReadStep {
        let limit = self.agreed.map_or(self.small, |(length, _)| length as usize);
        let replicas: Vec<_> = self.unasked.drain(..count.min(self.unasked.len())).collect();
        self.asked.extend(replicas.iter().map(|replica| (*replica, limit)));
        if self.asked.is_empty() { ReadStep::Order } else { ReadStep::Ask(replicas, limit) }
    }

    fn accept(&mut self, bytes: Bytes) -> ReadStep {
        self.summaries.retain(|(replica, _)| !self.asked.contains_key(replica));
        match Reply::from_bytes(bytes) {
            Ok(Ok(Response::Range(range))) => {
                probe!(Bft, "a client reads a range beside the executors");
                ReadStep::Done(Ok(Response::Range(RangeResponse { revision: self.revision, ..range })))
            }
            Ok(Err(KvError::ResultTooLarge)) => ReadStep::Done(Err(KvError::ResultTooLarge)),
            _ => ReadStep::Order,
        }
    }

    /// Returns the replicas that answered correctly and in time, fastest first. Call this after the read has finished.
    pub fn trusted(&self) -> impl Iterator<Item = usize> {
        self.summaries.iter().map(|(replica, _)| *replica)
    }
}

/// The command with which a client of the store opens an incarnation: see the engine's `QuorumCalls::new`.
pub fn opening_read() -> Bytes {
    let range = RangeRequest { key: Bytes::from_static(b"\0"), count_only: true, ..RangeRequest::default() };
    Command { session: None, op: Op::Range(range) }.to_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[expect(clippy::unnecessary_wraps, reason = "a reply may be an error")]
    fn reply(count: i64) -> Reply {
        Ok(Response::Range(RangeResponse { revision: 7, count, ..RangeResponse::default() }))
    }

    fn start(revision: i64, small: usize) -> (ReadAgreement, ReadStep) {
        ReadAgreement::start(RangeRequest { revision, ..RangeRequest::default() }, 7, &[3, 2, 1, 0], 2, small)
    }

    #[test]
    fn a_liar_is_outvoted_and_asked_last_the_next_time() {
        let (mut read, first) = start(0, 99);
        assert_eq!((first, read.request().revision), (ReadStep::Ask(vec![3, 2], 99), 7));
        let mut answer =
            |replica, count| read.on_answer(replica, 99, Some(ReadSummary::of(reply(count), 99)));
        assert_eq!(answer(3, 666), ReadStep::Ask(vec![], 99));
        assert_eq!(answer(3, 666), ReadStep::Ask(vec![], 99));
        assert_eq!(answer(2, 1), ReadStep::Ask(vec![1, 0], 99));
        assert_eq!(answer(0, 1), ReadStep::Done(reply(1)));
        assert_eq!(read.trusted().collect::<Vec<_>>(), [2, 0]);
    }

    #[test]
    fn a_wrong_or_late_result_is_fetched_from_another_replica() {
        for is_late in [false, true] {
            let (mut read, _) = start(0, 0);
            read.on_answer(2, 0, Some(ReadSummary::of(reply(1), 0)));
            let ReadStep::Ask(asked, length) = read.on_answer(3, 0, Some(ReadSummary::of(reply(1), 0)))
            else {
                panic!("only the digest is known")
            };
            assert_eq!(asked, [2]);
            let lie = Some(ReadSummary::of(reply(2), length));
            let next = if is_late { read.on_late() } else { read.on_answer(2, length, lie) };
            assert_eq!(next, ReadStep::Ask(vec![3], length));
            assert_eq!(
                read.on_answer(3, length, Some(ReadSummary::of(reply(1), length))),
                ReadStep::Done(reply(1))
            );
            assert_eq!(read.trusted().collect::<Vec<_>>(), [3]);
        }
    }

    #[test]
    fn errors_and_future_revisions_are_left_to_an_ordered_read() {
        assert_eq!(start(8, 99).1, ReadStep::Order);
        for answer in [None, Some(ReadSummary::of(Err(KvError::Compacted), 99))] {
            let (mut read, _) = start(0, 99);
            let mut steps = (0..4).rev().map(|replica| read.on_answer(replica, 99, answer.clone()));
            assert_eq!(steps.find(|step| !matches!(step, ReadStep::Ask(..))), Some(ReadStep::Order));
        }
    }

    #[test]
    fn a_read_of_one_key_is_not_worth_a_second_round_trip() {
        for (end, qualifies) in [("", false), ("z", true)] {
            let range = RangeRequest { range_end: end.into(), ..RangeRequest::default() };
            let command = Command { session: None, op: Op::Range(range.clone()) };
            assert_eq!(ReadAgreement::range_of(&command), qualifies.then_some(&range));
        }
    }

    #[test]
    fn a_result_that_is_too_large_is_not_read_again() {
        let limit = ReadSummary::MAX_WHOLE_BYTES;
        let (mut read, _) = start(7, limit);
        let summary = Some(ReadSummary::of(Err(KvError::ResultTooLarge), limit));
        read.on_answer(3, limit, summary.clone());
        assert_eq!(read.on_answer(2, limit, summary), ReadStep::Done(Err(KvError::ResultTooLarge)));
    }

    #[test]
    fn a_signed_summary_fits_no_other_read() {
        let [signed, others @ ..] = [(1, 2, "a", "b"), (9, 2, "a", "b"), (1, 9, "a", "b"), (1, 2, "ab", "")]
            .map(|(cluster, nonce, range, summary)| {
                ReadSummary::statement(cluster, nonce, &range.into(), &summary.into())
            });
        assert!(!others.contains(&signed));
    }
}
