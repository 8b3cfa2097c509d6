//! What a leader knows about each follower, and how it sends entries to it.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::transport::ResendTimer;
use consensusctl_core::{DataId, Index, SnapshotMeta, Time};

use super::resend::SMALL_BYTES;
use crate::options::Options;

/// What a leader knows about a follower.
#[derive(Debug)]
pub(crate) struct Progress {
    /// The id of the follower's data directory, which changes if it loses data; `None` until the follower responds.
    pub(crate) data: Option<DataId>,
    /// How far the follower has caught up, if it does not vote yet.
    pub(crate) catch_up: CatchUp,
    /// The highest index that is durable on the follower.
    pub(crate) match_index: Index,
    /// The next entry to send.
    pub(crate) next_index: Index,
    pub(crate) mode: Mode,
    /// Whether the follower's disk is full. The follower then gets entries only with heartbeats.
    pub(crate) full: bool,
    /// The timer of the last entry that was sent, if that entry was large and the disk was full.
    pub(crate) offer: Option<ResendTimer>,
    /// Whether entries are being read from disk for the follower.
    pub(crate) is_reading: bool,
    /// Whether the follower was sent a snapshot in this term.
    pub(crate) has_needed_snapshot: bool,
    /// The last index and the size in bytes of each unanswered message with entries.
    inflight: VecDeque<(Index, usize)>,
    inflight_bytes: usize,
    /// When the follower last responded to any message.
    pub(crate) last_heard: Time,
    /// The highest heartbeat round that the follower has echoed, which confirms the leadership for linearizable reads.
    pub(crate) round: u64,
    /// The highest commit index that was sent to the follower.
    pub(crate) commit_sent: Index,
}

/// How entries are sent to a follower.
#[derive(Debug)]
pub(crate) enum Mode {
    /// The leader sends one message at a time, until the position where the logs match is known.
    Probe {
        /// Whether the probing message is in flight.
        waiting: bool,
    },
    /// The leader sends messages in a row, without waiting for responses.
    Replicate,
    /// The entries that the follower needs are gone, so the leader sends the snapshot.
    Snapshot(Sending),
}

/// A snapshot that is being sent to a follower.
#[derive(Debug)]
pub(crate) struct Sending {
    pub(crate) meta: SnapshotMeta,
    /// The number of the first piece that the follower has not confirmed as stored.
    pub(crate) next: u32,
    /// The number of the first piece that was not yet requested from the engine.
    pub(crate) asked: u32,
    /// The number of snapshot pieces that were requested from the engine and have not been read yet.
    pub(crate) reading: u32,
    /// When to resend unconfirmed pieces.
    pub(crate) timer: ResendTimer,
    /// When the leader's disk last delivered a piece.
    pub(crate) read_at: Time,
    /// The number of retries since a piece was last confirmed.
    pub(crate) retries: u32,
}

impl Progress {
    /// The progress of a follower when a new leader starts with a log that ends at `last_index`.
    pub(crate) fn new(last_index: Index, now: Time) -> Self {
        Self {
            data: None,
            catch_up: CatchUp::default(),
            match_index: Index::ZERO,
            next_index: last_index.next(),
            mode: Mode::Probe { waiting: false },
            full: false,
            offer: None,
            is_reading: false,
            has_needed_snapshot: false,
            inflight: VecDeque::new(),
            inflight_bytes: 0,
            last_heard: now,
            round: 0,
            commit_sent: Index::ZERO,
        }
    }

    /// Whether another message with entries may be sent now.
    pub(crate) fn has_room(&self, options: &Options) -> bool {
        match self.mode {
            Mode::Probe { waiting } => !waiting && !self.full,
            Mode::Replicate => {
                self.inflight.len() < options.max_inflight_messages
                    && self.inflight_bytes < options.max_inflight_bytes
            }
            Mode::Snapshot(_) => false,
        }
    }

    /// The maximum number of entries in a message. A follower whose disk was full gets a single entry, to find out
    /// whether it has space again.
    pub(crate) fn most_entries(&self, options: &Options) -> usize {
        if self.full { 1 } else { options.max_append_entries }
    }

    /// Records that entries up to `last` were sent.
    pub(crate) fn on_sent(&mut self, now: Time, last: Index, bytes: usize) {
        let is_large = bytes > SMALL_BYTES;
        if self.full && is_large {
            self.offer.get_or_insert_default().back_off(now);
        } else {
            self.offer = None;
        }
        match &mut self.mode {
            Mode::Probe { waiting } => {
                *waiting = true;
                self.clear_inflight();
                // The answer to a heartbeat may end the probing while the follower still writes these entries.
                // A small probe is then simply sent again, which is faster if the probe was lost.
                if is_large {
                    self.inflight.push_back((last, bytes));
                    self.inflight_bytes = bytes;
                }
            }
            Mode::Replicate => {
                self.inflight.push_back((last, bytes));
                self.inflight_bytes += bytes;
                self.next_index = last.next();
            }
            Mode::Snapshot(_) => {}
        }
    }

    /// Records that the follower has everything up to `index`. `base` is where the leader's log begins.
    pub(crate) fn on_matched(&mut self, index: Index, base: Index) {
        let progressed = index > self.match_index;
        self.match_index = self.match_index.max(index);
        self.next_index = self.next_index.max(self.match_index.next());
        while let Some((last, bytes)) = self.inflight.front()
            && *last <= index
        {
            self.inflight_bytes -= bytes;
            self.inflight.pop_front();
        }
        self.full &= !progressed;
        match self.mode {
            // A late answer to an earlier message says nothing about the probe.
            Mode::Probe { .. } if !self.full && index == self.match_index => {
                if let Some((last, _)) = self.inflight.back() {
                    self.next_index = last.next();
                }
                self.mode = Mode::Replicate;
            }
            Mode::Snapshot(_) if self.match_index >= base => {
                self.next_index = self.match_index.next();
                self.mode = Mode::Replicate;
            }
            _ => {}
        }
    }

    /// Switches to [`Mode::Probe`], to search from `next_index` for the position where the logs match. With `waiting`,
    /// no entries are sent for now, as if a message were in flight.
    pub(crate) fn become_probe(&mut self, next_index: Index, waiting: bool) {
        self.next_index = next_index.max(self.match_index.next());
        self.clear_inflight();
        self.mode = Mode::Probe { waiting };
    }

    /// Starts sending the snapshot `meta`.
    pub(crate) fn become_snapshot(&mut self, meta: SnapshotMeta, now: Time) {
        self.clear_inflight();
        self.has_needed_snapshot = true;
        let timer = ResendTimer::start(now);
        self.mode =
            Mode::Snapshot(Sending { meta, next: 0, asked: 0, reading: 0, timer, read_at: now, retries: 0 });
    }

    pub(crate) fn sending(&self) -> Option<&Sending> {
        match &self.mode {
            Mode::Snapshot(sending) => Some(sending),
            Mode::Probe { .. } | Mode::Replicate => None,
        }
    }

    fn clear_inflight(&mut self) {
        self.inflight.clear();
        self.inflight_bytes = 0;
    }

    /// What the leader is doing for the follower, for `status`.
    pub(crate) fn state(&self) -> &'static str {
        match self.mode {
            _ if self.full => "disk full",
            Mode::Probe { .. } => "probing",
            Mode::Replicate => "replicating",
            Mode::Snapshot(_) => "sending snapshot",
        }
    }
}

/// How far a new member has caught up (Diss. §4.2.1). The leader replicates its log in rounds: each round ends when the
/// member has everything that was in the log when the round began.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    /// The index at which the current round of catching up ends, and when the round began.
    round: Option<(Index, Time)>,
    /// Whether the new member has caught up: its last round of replication took less than an election timeout.
    pub(crate) done: bool,
}

impl CatchUp {
    /// Updates a new member's catch-up progress: it has replicated the leader's log up to `matched`, and that log ends
    /// at `last`.
    ///
    /// The member counts as caught up if it completes a round of replication in less than `patience`.
    pub(crate) fn advance(&mut self, matched: Index, last: Index, now: Time, patience: Duration) {
        match self.round {
            Some((end, began)) if matched < end => self.done &= now.since(began) < patience,
            Some((_, began)) => {
                self.done = now.since(began) < patience;
                self.round = Some((last, now));
            }
            None => self.round = Some((last, now)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_in_flight_until_they_are_confirmed_or_given_up() {
        let options = Options { max_inflight_bytes: 100, ..Options::default() };
        let mut peer = Progress::new(Index::ZERO, Time::ZERO);
        peer.on_matched(Index::ZERO, Index::ZERO);
        peer.on_sent(Time::ZERO, Index(1), 60);
        peer.on_sent(Time::ZERO, Index(2), 40);
        assert!(!peer.has_room(&options));
        peer.on_matched(Index(1), Index::ZERO);
        assert!(peer.has_room(&options));
        peer.on_sent(Time::ZERO, Index(3), 60);
        assert!(!peer.has_room(&options));
        peer.become_probe(Index(2), false);
        peer.on_matched(Index::ZERO, Index::ZERO);
        assert_eq!(peer.state(), "probing", "a late answer ends no probe");
        peer.on_matched(Index(1), Index::ZERO);
        assert!(peer.has_room(&options));
    }

    #[test]
    fn a_member_has_caught_up_while_its_rounds_are_short() {
        let mut catch_up = CatchUp::default();
        for (case, seconds, matched, last, done) in [
            ("the first round begins", 0, 0, 10, false),
            ("the first round goes on", 1, 9, 15, false),
            ("a long round ends", 3, 10, 20, false),
            ("a short round ends", 5, 20, 30, true),
            ("the next round is still short", 7, 25, 30, true),
            ("the round has become long", 8, 29, 30, false),
        ] {
            let now = Time::ZERO + Duration::from_secs(seconds);
            catch_up.advance(Index(matched), Index(last), now, Duration::from_secs(3));
            assert_eq!(catch_up.done, done, "{case}");
        }
    }
}
