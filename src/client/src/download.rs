//! [`Download`]: the whole state of a node, for backups.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::Digest;
use consensusctl_core::machine::MAX_PIECE_BYTES;
use rand::seq::SliceRandom as _;
use tokio::time::{Instant, timeout};
use tonic::{Request, Streaming};

use crate::Error;
use crate::etcd::endpoint::{Endpoint, MAX_BRIEF_ANSWER_BYTES, text_of};
use crate::proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use crate::proto::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use crate::proto::set_state;

/// How long to wait for the next bytes of a download.
///
/// The limit is generous because the sending node may be busy.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The minimum rate of a download under BFT, in bytes per second. Without a minimum, a Byzantine replica could keep a
/// download going forever.
const MIN_RATE: u32 = 16 << 10;

/// The nodes from which a snapshot of the store can be downloaded, to be tried one after another.
#[derive(Debug)]
pub struct Sources {
    first: Option<Download>,
    /// The replicas that have not been tried yet, and the digest that the downloaded snapshot must have.
    others: Option<(VecDeque<Endpoint>, Digest)>,
}

impl Sources {
    /// A single source: a node that is trusted.
    pub(crate) const fn trusted(download: Download) -> Self {
        Self { first: Some(download), others: None }
    }

    /// Creates the sources for downloading a snapshot from a BFT cluster. The `endpoints` are tried in random order.
    ///
    /// `digest` is the state digest on which enough replicas have agreed.
    pub(crate) fn agreed(mut endpoints: Vec<Endpoint>, digest: Digest) -> Self {
        // Otherwise, a slow first replica would hold up every download.
        endpoints.shuffle(&mut rand::rng());
        Self { first: None, others: Some((endpoints.into(), digest)) }
    }

    /// Returns the snapshot digest on which f + 1 replicas agree, or `None` if the cluster does not run a BFT protocol.
    pub fn agreed_digest(&self) -> Option<Digest> {
        self.others.as_ref().map(|(_, digest)| *digest)
    }

    /// Starts downloading the snapshot from the next node. Returns `None` once all nodes have been tried.
    pub async fn next(&mut self) -> Option<Result<Download, Error>> {
        if let Some(first) = self.first.take() {
            return Some(Ok(first));
        }
        let (endpoints, digest) = self.others.as_mut()?;
        let endpoint = endpoints.pop_front()?;
        let client = MaintenanceClient::new(endpoint.connection());
        let mut client = client.max_decoding_message_size(MAX_PIECE_BYTES + MAX_BRIEF_ANSWER_BYTES);
        let mut request = Request::new(SnapshotRequest {});
        set_state(request.metadata_mut(), digest);
        Some(match timeout(STALL_TIMEOUT, client.snapshot(request)).await {
            Ok(Ok(responses)) => {
                Ok(Download { expected: Some(*digest), ..Download::new(responses.into_inner()) })
            }
            Ok(Err(status)) => Err(endpoint.refusal(&status)),
            Err(_) => Err(Error::Unreachable { message: format!("{} does not answer", endpoint.name()) }),
        })
    }
}

/// A download of a snapshot from one node.
#[derive(Debug)]
pub struct Download {
    responses: Streaming<SnapshotResponse>,
    /// The digest that the downloaded snapshot's state must have. Set only under BFT.
    pub expected: Option<Digest>,
    /// How long to wait for more data before the download counts as stalled.
    time_left: Duration,
}

impl Download {
    pub(crate) const fn new(responses: Streaming<SnapshotResponse>) -> Self {
        Self { responses, expected: None, time_left: STALL_TIMEOUT }
    }

    /// The next bytes, and how many follow them; `None` at the end.
    ///
    /// # Errors
    /// If the connection was lost, or too little arrives for too long.
    pub async fn next(&mut self) -> Result<Option<(Bytes, u64)>, Error> {
        let failed = |why| Error::Unreachable { message: format!("the download was cut off: {why}") };
        let began = Instant::now();
        let part = match timeout(self.time_left, self.responses.message()).await {
            Ok(Ok(part)) => part.map(|part| (part.blob, part.remaining_bytes)),
            Ok(Err(status)) => return Err(failed(text_of(&status))),
            Err(_) => return Err(failed(format!("too little has arrived for {STALL_TIMEOUT:?}"))),
        };
        if let Some((bytes, _)) = part.as_ref().filter(|_| self.expected.is_some()) {
            self.time_left = time_left_after(self.time_left, began.elapsed(), bytes.len());
        }
        Ok(part)
    }
}

/// Returns the timeout for the next chunk of a download. The time `waited` is subtracted from `time_left`, and the
/// received `bytes` earn time back at [`MIN_RATE`].
fn time_left_after(time_left: Duration, waited: Duration, bytes: usize) -> Duration {
    (time_left.saturating_sub(waited) + Duration::from_secs(bytes as u64) / MIN_RATE).min(STALL_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trickle_does_not_keep_a_download_going() {
        let after_a_minute = |bytes| {
            (0..60).fold(STALL_TIMEOUT, |left, _| time_left_after(left, Duration::from_secs(1), bytes))
        };
        assert_eq!(after_a_minute(MIN_RATE as usize), STALL_TIMEOUT);
        assert!(after_a_minute(100) < Duration::from_secs(1));
    }
}
