//! Raft in the simulator: its settings, descriptions for traces, and the invariants over all nodes (§5, Figure 3).
//!
//! For each node, the invariant checker tracks what must be on its disk (`durable`) and what has been written so far
//! (`written`). It uses only the records, not the replica's state. So a promise is checked against the disk, not
//! against what the replica believes. The rules within one server are checked by that server's `shadow`.

mod checker;
mod disk;
mod invariants;
mod lies;
mod overhead;
mod quorums;
mod shadow;

use consensusctl_core::NodeId;
use consensusctl_core::Role;
use consensusctl_core::simulation::{Lie, LieSetup, Rng, Simulated};
use invariants::RaftInvariants;

use crate::describe;
use crate::message::Message;
use crate::options::Options;
use crate::server::Raft;
use crate::storage::record::Record;

/// Roughly the size of a log entry that the simulator's clients cause, in bytes.
const TYPICAL_ENTRY_BYTES: usize = 256;

/// How many typical entries fit into one `AppendEntries`.
fn entries_per_message(options: &Options) -> usize {
    options.max_append_entries.min(options.max_append_bytes.div_ceil(TYPICAL_ENTRY_BYTES))
}

impl Simulated for Raft {
    type InvariantChecker = RaftInvariants;

    // Small clusters are more frequent. Even sizes tolerate no more faults than the next smaller odd size.
    const SIZES: &'static [usize] = &[1, 2, 2, 3, 3, 3, 3, 3, 4, 4, 5, 5, 5, 5, 6, 7, 8, 9];

    fn segments_kib(_nodes: usize) -> &'static [u64] {
        &[4, 8, 16, 24, 64, 128]
    }

    fn most_pending(options: &Options) -> Option<usize> {
        Some(options.max_pending_requests)
    }

    // The one that is being saved, and the next one.
    fn most_states(_: &Options, _: usize) -> Option<usize> {
        Some(2)
    }

    // The entries since the last snapshot, during the next one and in the tail, with the framing of their records.
    fn most_logged(options: &Options, _: usize) -> Option<usize> {
        Some(
            2 * (options.snapshot_log_bytes + options.keep_log_bytes)
                + 2 * options.max_append_bytes
                + options.max_request_bytes,
        )
    }

    /// Returns an upper bound on the number of messages in a fault-free run.
    ///
    /// Each call may cost ten messages per follower, which covers replication, commit notices, read confirmation and
    /// forwarding. Each heartbeat costs two: the request and its response.
    fn most_messages(nodes: u64, calls: u64, time_us: u64) -> Option<u64> {
        let heartbeats = time_us / 1000 / Options::default().heartbeat_interval_ms;
        Some((nodes - 1) * (10 * calls + 2 * heartbeats))
    }

    /// An upper bound on the number of links in use: the links between the leader and its followers.
    fn most_links(nodes: u64) -> u64 {
        nodes - 1
    }

    const MOST_BYTES: Option<u64> = Some(1_500);

    // A leader that cannot reach a quorum is replaced, and that may take several attempts.
    const MOST_ELECTIONS: Option<u64> = Some(6);

    // One for each slot, and a few for snapshots.
    const SYNCS_PER_TEN_SLOTS: Option<u64> = Some(15);

    // Check-quorum (Diss. §6.2).
    const RESIGNS_WITHOUT_QUORUM: bool = true;

    const NOTICES_ISOLATION: bool = true;

    // A follower takes one window of entries per sync. If that is less than the clients write, it never catches up.
    fn slowest_sync(options: &Options) -> u64 {
        let by_count = options.max_inflight_messages * entries_per_message(options);
        let by_size = options.max_inflight_bytes.div_ceil(TYPICAL_ENTRY_BYTES);
        5_000 * by_count.min(by_size) as u64
    }

    // A leader reads one message at a time, and each read that outlasts its time slice waits for the next slice.
    fn slowest_read(options: &Options) -> u64 {
        500 * entries_per_message(options) as u64
    }

    fn small_options(rng: &mut Rng) -> Options {
        const KIB: usize = 1024;
        let snapshot_log_bytes = *rng.pick(&[2, 8, 32, 128]) * KIB;
        let keep_log_bytes = *rng.pick(&[0, 1, 4, 16]) * KIB;
        Options {
            max_append_entries: *rng.pick(&[1, 4, 64]),
            max_append_bytes: *rng.pick(&[KIB, 8 * KIB]),
            max_inflight_messages: *rng.pick(&[1, 4, 64]),
            max_inflight_bytes: *rng.pick(&[2 * KIB, 64 * KIB]),
            max_request_bytes: 4 * KIB,
            max_pending_requests: *rng.pick(&[4, 1000]),
            max_pending_bytes: 64 * KIB,
            snapshot_log_bytes,
            keep_log_bytes,
            max_memory_log_bytes: 2 * keep_log_bytes + *rng.pick(&[8, 64]) * KIB,
            max_inflight_pieces: *rng.pick(&[1, 2, 4]),
            ..Options::default()
        }
    }

    fn lies(setup: &LieSetup<'_, Self>, from: NodeId, message: &Message) -> Vec<Lie<Message>> {
        let lies = lies::lies_about(message, setup.options).into_iter();
        lies.map(|(flaw, message)| Lie { flaw, from, message }).collect()
    }

    fn describe(message: &Message) -> String {
        describe::message(message)
    }

    fn describe_record(record: &Record) -> String {
        describe::record(record)
    }

    fn lasting_subject(record: &Record) -> Option<&'static str> {
        matches!(record, Record::HardState { .. }).then_some("term and vote")
    }

    fn leads(&self) -> bool {
        self.role() == Role::Leader
    }
}
