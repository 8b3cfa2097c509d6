//! [`LargeRevision`]: sends a revision straight from a node's store.
//!
//! One revision can delete everything in the store, and any number of watches can ask for it. So a stream keeps only its
//! place in the revision, and reads each part when the client is ready for it.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::mvccpb::Event;
use consensusctl_client::proto::to_event;
use consensusctl_kv::{RevisionPart, WatchLimits, WatchRequest};
use tonic::Status;

use super::encoding::{PART_BYTES, append_event, begin_message, event_bytes};
use crate::api::flow::Flow;
use crate::upstream::node::NodeUpstream;

/// How many bytes of changes are measured in one read of the store. They are not copied.
const MEASURED_BYTES: usize = 1 << 20;

/// The largest message that protobuf's libraries decode, in bytes.
const MAX_MESSAGE_BYTES: usize = i32::MAX as usize;

/// A revision that is being sent to one watch.
pub(super) struct LargeRevision {
    replica: Arc<NodeUpstream>,
    flow: Flow,
    request: WatchRequest,
    revision: i64,
    /// The fields of each message, apart from its events.
    head: pb::WatchResponse,
    /// The write at which the next part begins, by its position in the revision.
    position: u32,
    /// How many bytes of that write's event have been sent.
    offset: usize,
    /// How many bytes of the current message have not been sent; 0 between messages.
    unsent_bytes: usize,
    /// The position at which the next fragment begins; `None` in the last message.
    next_fragment: Option<u32>,
}

impl LargeRevision {
    pub(super) fn new(
        replica: Arc<NodeUpstream>,
        flow: Flow,
        request: WatchRequest,
        revision: i64,
        head: pb::WatchResponse,
    ) -> Self {
        Self {
            replica,
            flow,
            request,
            revision,
            head,
            position: 0,
            offset: 0,
            unsent_bytes: 0,
            next_fragment: None,
        }
    }

    /// Returns the next part, which may be empty, and what is left after it.
    pub(super) async fn next_part(mut self: Box<Self>) -> Result<(Bytes, Option<Box<Self>>), Status> {
        let mut part = BytesMut::new();
        if self.unsent_bytes == 0 {
            (self.unsent_bytes, self.next_fragment) = self.measure().await?;
            if self.unsent_bytes == 0 {
                return Ok((Bytes::new(), None));
            }
            self.head.fragment = self.next_fragment.is_some();
            begin_message(&mut part, &self.head, self.unsent_bytes);
        }
        let head_bytes = part.len();
        let (events, mut next) = self.read(self.position, PART_BYTES).await?;
        for (position, event) in events {
            let is_due = Some(position) != self.next_fragment && part.len() - head_bytes < PART_BYTES;
            if is_due {
                self.offset = append_event(&mut part, event, self.offset);
            }
            if !is_due || self.offset > 0 {
                next = Some(position);
                break;
            }
        }
        self.unsent_bytes = self.unsent_bytes.checked_sub(part.len() - head_bytes).ok_or_else(overtaken)?;
        let next = match self.unsent_bytes {
            0 => self.next_fragment,
            // A compaction has removed previous values since the message was measured.
            _ if next.is_none() || next == self.next_fragment => return Err(overtaken()),
            _ => next,
        };
        let rest = next.map(|position| {
            self.position = position;
            self
        });
        Ok((part.freeze(), rest))
    }

    /// Returns the size of the events in the next message, and where the fragment after it begins.
    async fn measure(&self) -> Result<(usize, Option<u32>), Status> {
        let most = if self.request.fragment { WatchLimits::default().fragment_bytes } else { usize::MAX };
        let mut bytes = 0;
        let mut next = Some(self.position);
        while let Some(from) = next {
            let events;
            (events, next) = self.read(from, MEASURED_BYTES).await?;
            for (position, event) in events {
                let more = event_bytes(&event);
                if bytes > 0 && bytes + more > most {
                    return Ok((bytes, Some(position)));
                }
                bytes += more;
            }
        }
        if bytes > MAX_MESSAGE_BYTES {
            let revision = self.revision;
            let text = format!("revision {revision} does not fit into one message: watch with fragments");
            return Err(Status::resource_exhausted(text));
        }
        Ok((bytes, None))
    }

    /// Returns the watch's events from `position` on with their positions, and where the next read begins.
    async fn read(
        &self,
        position: u32,
        max_bytes: usize,
    ) -> Result<(Vec<(u32, Event)>, Option<u32>), Status> {
        let keys = self.request.keys.clone();
        let part = self.replica.revision_part(&self.flow, keys, self.revision, position, max_bytes).await?;
        let RevisionPart { changes, next } = part.map_err(|_| overtaken())?;
        let selected = changes.iter().filter(|(_, change)| self.request.selects(change));
        let events = selected.map(|(position, change)| (*position, to_event(change, self.request.prev_kv)));
        Ok((events.collect(), next))
    }
}

/// The error after which a client opens another stream, where it learns of the compaction.
fn overtaken() -> Status {
    Status::unavailable("the store was compacted while a revision was being sent: watch again")
}
