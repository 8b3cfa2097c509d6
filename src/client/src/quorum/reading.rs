//! Reads a range from several replicas, as a [`ReadAgreement`] decides.

use std::time::Duration;

use consensusctl_core::{Decode as _, Encode as _, Signature};
use consensusctl_kv::{RangeRequest, ReadAgreement, ReadStep, ReadSummary, Reply};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Request;

use super::current::{MemberEndpoints, MemberSet};
use crate::login::Login;
use crate::proto::ResultLimit;
use crate::proto::pb::session::session_service_client::SessionServiceClient;
use crate::proto::pb::session::{SummarizeRequest, SummarizeResponse};

/// How long to wait for an answer before more replicas are asked.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// The expected transfer rate of a result, in bytes per second.
///
/// Once f + 1 replicas agree on a result's size, the client waits long enough for a transfer at this rate. Retrying
/// earlier would only add to the load.
const EXPECTED_RATE: u32 = 16 << 20;

/// The transfer rate below which a read is given up, in bytes per second. It is low enough to leave time for asking
/// other replicas.
const SLOWEST_RATE: u32 = EXPECTED_RATE / 4;

/// On average, one in this many reads asks all replicas instead of only the preferred ones. Otherwise, a slow replica
/// that never quite times out would stay preferred forever.
const ASK_ALL_EVERY: u32 = 32;

/// The most bytes that an answer has besides the result.
const FRAMING_BYTES: usize = 128;

impl MemberEndpoints {
    /// Reads `range` as of `revision` directly from the replicas, and returns the reply on which enough of them agree.
    ///
    /// Returns `None` if the read has to go through consensus instead, for example because `deadline` has passed.
    pub(super) async fn read(
        &self,
        login: &Login,
        range: RangeRequest,
        size: ResultLimit,
        revision: i64,
        deadline: Instant,
    ) -> Option<Reply> {
        let voters = self.now();
        let order = voters.preferred().clone();
        let (mut read, mut step) =
            ReadAgreement::start(range, revision, &order, voters.votes, ReadSummary::MAX_WHOLE_BYTES);
        let range = read.request().to_bytes();
        let nonce = rand::random();
        let mut answers = FuturesUnordered::new();
        if let ReadStep::Ask(replicas, _) = &mut step
            && rand::random_ratio(1, ASK_ALL_EVERY)
            && let ReadStep::Ask(others, _) = read.on_late()
        {
            replicas.extend(others);
        }
        let ask = |replica, limit: usize| {
            let request = SummarizeRequest { range: range.clone(), limit: limit as u64, nonce };
            let summary = self.summarize((&voters, replica), login, request, size);
            async move { (replica, limit, summary.await) }
        };
        // The replica that was last asked for a large result, and those that were slow to deliver it.
        let mut source = None;
        let mut slow = Vec::new();
        while let ReadStep::Ask(replicas, limit) = step {
            source = replicas.first().copied().filter(|_| limit > ReadSummary::MAX_WHOLE_BYTES).or(source);
            answers.extend(replicas.into_iter().map(|replica| ask(replica, limit)));
            let time_at = |rate| Duration::from_secs(limit as u64) / rate;
            let next = async {
                let answer = timeout(ANSWER_TIMEOUT, answers.next()).await;
                let (Err(_), Some(source)) = (&answer, source) else { return answer };
                // At once, because the caller may give up.
                voters.preferred().sort_by_key(|replica| *replica == source);
                slow.push(source);
                timeout(time_at(EXPECTED_RATE), answers.next()).await
            };
            step = match timeout_at(deadline + time_at(SLOWEST_RATE), next).await.ok()? {
                Ok(answer) => answer.map(|(replica, limit, it)| read.on_answer(replica, limit, it))?,
                Err(_) => read.on_late(),
            };
        }
        let ReadStep::Done(reply) = step else { return None };
        voters.preferred().sort_by_key(|replica| {
            (slow.contains(replica), read.trusted().position(|it| it == *replica).unwrap_or(usize::MAX))
        });
        self.still_believes(&voters).await.then_some(reply)
    }

    /// Asks one voter for its summary of a read's result. Returns `None` if the call fails or the answer is invalid.
    ///
    /// The voter's signature is not checked if `request.limit` exceeds `ReadSummary::MAX_WHOLE_BYTES`, because such a
    /// request fetches a large result whose digest the replicas have already agreed on.
    async fn summarize(
        &self,
        (voters, replica): (&MemberSet, usize),
        login: &Login,
        request: SummarizeRequest,
        size: ResultLimit,
    ) -> Option<ReadSummary> {
        let connection = voters.any_node.endpoints()[replica].connection_as(login);
        let limit = request.limit as usize;
        let mut client =
            SessionServiceClient::new(connection).max_decoding_message_size(limit + FRAMING_BYTES);
        let SummarizeResponse { summary, signature } =
            client.summarize(size.mark(Request::new(request.clone()))).await.ok()?.into_inner();
        if limit <= ReadSummary::MAX_WHOLE_BYTES {
            let statement = ReadSummary::statement(self.cluster_id, request.nonce, &request.range, &summary);
            voters.keys[replica]?.verify(&statement, &Signature::from_bytes(signature).ok()?).then_some(())?;
        }
        ReadSummary::from_bytes(summary).ok()
    }
}
