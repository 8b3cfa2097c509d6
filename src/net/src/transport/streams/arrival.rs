//! Reads one message, and reports the progress if the message arrives slowly.
//!
//! TLS and HTTP/2 deliver only whole records and frames, and TCP delivers nothing behind a lost packet. On a narrow
//! link, either gap can exceed an election timeout. So packets that reach the socket count as progress, too.

use bytes::Bytes;
use consensusctl_core::transport::{Lane, LinkEvent, TRANSFER_REPORT_INTERVAL};
use tokio::time::timeout;
use tonic::Status;

use crate::MessageReader;
use crate::socket::{Segments, SocketStatistics};
use crate::transport::endpoint::FRAME_BYTES;
use crate::transport::faults::filter::LinkContext;

/// Fewer new bytes on a socket are a ping or a heartbeat, because bulk data fills its packets (RFC 9293 §3.7.1).
const FULL_PACKET_BYTES: usize = 536;

/// Reads a message of `length` bytes from a stream of the connection whose socket is `socket`.
pub(super) async fn read_message(
    reader: &mut MessageReader,
    length: usize,
    link: &LinkContext,
    lane: Lane,
    socket: &SocketStatistics,
) -> Result<Bytes, Status> {
    if link.events.is_none() || reader.has_buffered(length) {
        return reader.read(length).await;
    }
    let mut message = Vec::with_capacity(length);
    let mut progress = Progress { length, ..Progress::default() };
    loop {
        if let Ok(result) = timeout(TRANSFER_REPORT_INTERVAL, reader.fill(&mut message, length)).await {
            return result.map(|()| message.into());
        }
        if let Some(bytes) = progress.advance(message.len(), socket.read()) {
            link.report(LinkEvent::Arriving { lane, bytes });
        }
    }
}

/// How much of an incomplete message has arrived.
#[derive(Default)]
struct Progress {
    length: usize,
    /// The bytes that HTTP/2 had delivered at the previous look.
    delivered: usize,
    /// The bytes that were reported. The socket also carries other lanes, so its bytes count for at most one frame.
    reported: usize,
    /// The counts of the socket at the previous look.
    segments: Option<Segments>,
}

impl Progress {
    /// Returns the number of bytes to report, which is 0 for packets behind a lost one; `None` if nothing has arrived.
    fn advance(&mut self, delivered: usize, segments: Option<Segments>) -> Option<usize> {
        let earlier = std::mem::replace(&mut self.segments, segments);
        let arrived = if std::mem::replace(&mut self.delivered, delivered) < delivered {
            delivered.max(self.reported)
        } else {
            let (before, now) =
                earlier.zip(segments).filter(|(before, now)| before.received != now.received)?;
            let on_socket = now.received_bytes.saturating_sub(before.received_bytes) as usize;
            if (1..FULL_PACKET_BYTES).contains(&on_socket) {
                return None;
            }
            (self.reported + on_socket).min(delivered + FRAME_BYTES).min(self.length)
        };
        Some(arrived - std::mem::replace(&mut self.reported, arrived))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_count_before_their_frame_is_complete_but_no_byte_counts_twice() {
        let mut progress = Progress { length: 100_000, ..Progress::default() };
        for (case, delivered, received, received_bytes, expected) in [
            ("the first frame", 1000, 1, 1000, Some(1000)),
            ("silence", 1000, 1, 1000, None),
            ("a part of a frame", 1000, 2, 2000, Some(1000)),
            ("a packet behind a lost one", 1000, 3, 2000, Some(0)),
            ("the rest of the frame", 4000, 4, 4000, Some(2000)),
            ("a ping", 4000, 5, 4040, None),
            ("bulk data on another lane", 4000, 90, 90_000, Some(FRAME_BYTES)),
        ] {
            let segments = Segments { received, received_bytes, ..Segments::default() };
            assert_eq!(progress.advance(delivered, Some(segments)), expected, "{case}");
        }
    }
}
