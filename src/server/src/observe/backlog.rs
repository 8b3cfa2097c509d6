//! [`Backlog`]: notices streams whose clients have stopped reading.
//!
//! The HTTP library asks a stream for its next response only once the client has room for the previous response. So a
//! stream waits for its client from each response until the next poll.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use consensusctl_telemetry::StalledStreams;
use tokio::time::Instant;

/// The value of [`StreamState::waiting_since_ms`] while the stream does not wait for its client.
const NOT_WAITING: u64 = u64::MAX;

/// The open streams of a server.
#[derive(Debug)]
pub(crate) struct Backlog {
    origin: Instant,
    next_number: AtomicU64,
    streams: Mutex<BTreeMap<u64, Arc<StreamState>>>,
}

#[derive(Debug)]
struct StreamState {
    method: String,
    client: Option<SocketAddr>,
    waiting_since_ms: AtomicU64,
}

/// A stream's entry in the [`Backlog`]. Dropping the entry removes it.
pub(crate) struct TrackedStream {
    backlog: Arc<Backlog>,
    number: u64,
    state: Arc<StreamState>,
}

impl Default for Backlog {
    fn default() -> Self {
        Self { origin: Instant::now(), next_number: AtomicU64::new(0), streams: Mutex::default() }
    }
}

impl Backlog {
    pub(crate) fn track(self: &Arc<Self>, method: &str, client: Option<SocketAddr>) -> TrackedStream {
        let state =
            Arc::new(StreamState { method: method.to_owned(), client, waiting_since_ms: NOT_WAITING.into() });
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        self.streams().insert(number, Arc::clone(&state));
        TrackedStream { backlog: Arc::clone(self), number, state }
    }

    /// Describes the streams that have stalled, if there are any.
    pub(crate) fn stalled(&self) -> Option<StalledStreams> {
        let now_ms = self.now_ms();
        let streams = self.streams();
        let waited_ms =
            |stream: &StreamState| now_ms.saturating_sub(stream.waiting_since_ms.load(Ordering::Relaxed));
        let stalled =
            streams.values().filter(|it| u128::from(waited_ms(it)) >= StalledStreams::TIMEOUT.as_millis());
        let first = stalled.clone().max_by_key(|stream| waited_ms(stream))?;
        Some(StalledStreams {
            count: stalled.count() as u64,
            longest_ms: waited_ms(first),
            method: first.method.clone(),
            client: first.client.map_or("a local socket".to_owned(), |client| client.to_string()),
        })
    }

    fn now_ms(&self) -> u64 {
        self.origin.elapsed().as_millis() as u64
    }

    fn streams(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<StreamState>>> {
        self.streams.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl TrackedStream {
    /// Notes that the HTTP library has asked for the next response.
    pub(crate) fn on_polled(&self) {
        self.state.waiting_since_ms.store(NOT_WAITING, Ordering::Relaxed);
    }

    /// Notes that the stream has handed a response to the HTTP library.
    pub(crate) fn on_response(&self) {
        self.state.waiting_since_ms.store(self.backlog.now_ms(), Ordering::Relaxed);
    }
}

impl Drop for TrackedStream {
    fn drop(&mut self) {
        self.backlog.streams().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_stream_with_an_unread_response_stalls() {
        let backlog = Arc::new(Backlog::default());
        let [_quiet, read, unread] = ["quiet", "read", "unread"].map(|method| backlog.track(method, None));
        read.on_response();
        read.on_polled();
        unread.on_response();
        assert_eq!(backlog.stalled(), None);
        tokio::time::advance(StalledStreams::TIMEOUT).await;
        assert_eq!(backlog.stalled().map(|it| (it.count, it.method)), Some((1, "unread".to_owned())));
        drop(unread);
        assert_eq!(backlog.stalled(), None);
    }
}
