//! What a link reports to a protocol.

use std::time::Duration;

/// The stream on which a message is sent. The number is a position in `Wire::LANES`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// The message is a request, sent on a stream that its sender has opened. The number selects the RPC.
    Request(usize),
    /// The response direction of the RPC with the given number.
    ///
    /// The message travels on a stream that its receiver has opened.
    Response(usize),
}

impl Lane {
    /// The position in `Wire::LANES`.
    pub const fn number(self) -> usize {
        match self {
            Self::Request(number) | Self::Response(number) => number,
        }
    }
}

/// An observation of the link to one peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkEvent {
    /// More bytes of an incomplete message have arrived. Nothing about the message is checked yet, except for its sender.
    Arriving {
        /// The lane of the message.
        lane: Lane,
        /// How many bytes of the message have arrived since the previous report, or since the message began.
        bytes: usize,
    },
    /// A message for the peer still waits on this host, although the peer is connected.
    Queued {
        /// The lane of the message.
        lane: Lane,
    },
    /// The link has new measurements, which apply until the next such event.
    RoundTrip(RoundTrip),
}

/// The round trips of a link's own heartbeats during the last few seconds. A Byzantine peer can forge both values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoundTrip {
    /// The shortest round trip, which shows the distance to the peer.
    pub shortest: Duration,
    /// The longest round trip, which includes the waits in queues and for the processors of both hosts.
    pub longest: Duration,
}
