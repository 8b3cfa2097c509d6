//! Counters of messages that were sent, received and lost.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use consensusctl_telemetry::LinkCounters;

/// Atomic counters of the messages that links have sent, received and dropped.
#[derive(Debug, Default)]
pub(crate) struct TransportCounters {
    messages_sent: AtomicU64,
    bytes_sent: AtomicU64,
    messages_received: AtomicU64,
    bytes_received: AtomicU64,
    dropped_by_fault: AtomicU64,
    dropped_by_full_queue: AtomicU64,
    dropped_unconnected: AtomicU64,
    refused: AtomicU64,
    connected: AtomicU64,
}

impl TransportCounters {
    pub(crate) fn sent(&self, bytes: usize) {
        self.messages_sent.fetch_add(1, Relaxed);
        self.bytes_sent.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn received(&self, bytes: usize) {
        self.messages_received.fetch_add(1, Relaxed);
        self.bytes_received.fetch_add(bytes as u64, Relaxed);
    }

    pub(crate) fn dropped_by_fault(&self) {
        self.dropped_by_fault.fetch_add(1, Relaxed);
    }

    pub(crate) fn dropped_by_full_queue(&self) {
        self.dropped_by_full_queue.fetch_add(1, Relaxed);
    }

    pub(crate) fn dropped_unconnected(&self, messages: u64) {
        self.dropped_unconnected.fetch_add(messages, Relaxed);
    }

    pub(crate) fn refused(&self) {
        self.refused.fetch_add(1, Relaxed);
    }

    pub(crate) fn connected(&self) {
        self.connected.fetch_add(1, Relaxed);
    }

    pub(crate) fn read(&self) -> LinkCounters {
        LinkCounters {
            messages_sent: self.messages_sent.load(Relaxed),
            bytes_sent: self.bytes_sent.load(Relaxed),
            messages_received: self.messages_received.load(Relaxed),
            bytes_received: self.bytes_received.load(Relaxed),
            dropped_by_fault: self.dropped_by_fault.load(Relaxed),
            dropped_by_full_queue: self.dropped_by_full_queue.load(Relaxed),
            dropped_unconnected: self.dropped_unconnected.load(Relaxed),
            refused: self.refused.load(Relaxed),
            connected: self.connected.load(Relaxed),
        }
    }
}
