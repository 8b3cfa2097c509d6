//! PBFT in the simulator: its settings, descriptions for traces, and the invariants over all honest replicas.
//!
//! The invariant checker tracks the records that honest replicas write and sync, the messages that they send, and the
//! slots that they execute. It computes the thresholds itself, so a quorum is judged by what is on the voters' disks,
//! and not by what a replica has counted. It knows only the ids of the Byzantine replicas.
//!
//! | invariant | guarantee | where |
//! |---|---|---|
//! | `agreement` | no two honest replicas commit different batches at a sequence number | `execution` |
//! | `validity` | only commands that a client sent are executed | `execution` |
//! | `at-most-once` | a request is executed once: it gets the same answer each time, on all replicas | `execution` |
//! | `one-certificate` | no two prepared certificates for one view and sequence number have different digests | `certificates` |
//! | `quorums-are-real` | prepared and committed slots have votes from enough different replicas, and the honest ones among them have their statements on disk | `certificates` |
//! | `committed-survives` | what prepared at a quorum is in every VIEW-CHANGE and kept by every NEW-VIEW | `certificates` |
//! | `newest-prepared-kept` | of several certificates for one sequence number, a NEW-VIEW keeps the one from the highest view | `certificates` |
//! | `wrong-state-unused` | a replica that knows that its state differs from a stable checkpoint executes nothing on it | `promises` |
//! | `stable-is-backed` | a stable checkpoint has a quorum, and the honest replicas in it did sign it | `certificates` |
//! | `promises-kept` | no message contradicts an earlier one, even after a restart, and the disk has what the message promises | `promises` |
//! | `no-honest-accused` | no replica holds evidence against an honest one, even if that one had a memory error | `accusations` |
//! | `contradictions-convict` | a replica that receives two contradictory votes from another one holds evidence against it from then on, even after a restart | `accusations` |
//! | `evidence-is-bounded` | no replica keeps more than two pieces of evidence of each kind against another one | `accusations` |
//! | `repeats-are-rare` | a replica is not sent messages again and again that it has or does not use | `resends` |
//! | `votes-are-bounded` | no replica keeps more than a few VIEW-CHANGEs and CHECKPOINTs of another one | `defences` |
//! | `queues-bounded` | no replica keeps more requests than allowed, in total or for one client | `defences` |
//! | `slow-primaries-left` | no replica stays with a primary that it knows to be slower than allowed | `defences` |
//! | `convicted-primaries-left` | no replica stays with a primary that it has convicted, as long as at most f replicas are convicted | `shadow` |
//! | `requests-time-out` | a replica that can judge the primary leaves it if it ignores one request until the timer expires, whatever else is executed in the meantime | `defences` |
//! | `timers-are-reset` | once a view has served requests in time for a while, the timers have their initial values again | `defences` |
//! | `views-left-for-a-reason` | a replica asks for another view only because of its primary, because f + 1 others did, or because a single one did a long time ago; slow execution is no reason, nor is a request that was executed while the replica was down | `departures` |
//! | `former-orders-are-void` | no replica executes what former members have ordered after their last slot | `certificates` |
//! | `generations-survive` | after a restart, a replica knows all membership changes up to its last one | `certificates` |
//! | `spent-keys-are-unused` | a replica that has lost data does not vote again before the next membership change | `promises` |
//! | `views-monotonic` | views never go back, even after a restart | `promises` |
//!
//! `shadow` also judges each single step of a replica: its reads, what it releases, recovers, serves and fetches, and
//! its part in a view change. `tests/cli/rules/invariants.md` lists the invariants of these steps.
//!
//! With more than f Byzantine replicas, only agreement, validity and the clients' view are checked: the others depend
//! on the fault model.

mod accusations;
mod certificates;
mod defences;
mod departures;
mod execution;
mod invariants;
mod lies;
mod promises;
mod resends;
mod shadow;
mod voter_sets;

use consensusctl_core::simulation::{Lie, LieSetup, Rng, Simulated};
use consensusctl_core::{ClientSetup, Index, NodeId, Outcome, RequestId, VotingClient};
use invariants::PbftInvariants;
use voter_sets::Thresholds;

use crate::Pbft;
use crate::adversary::TOLERATED;
use crate::client::Client;
use crate::describe;
use crate::message::{Evidence, Message, REQUEST_SPAN, Signed, statement_size};
use crate::options::Options;
use crate::state::record::Record;
use crate::state::slot_help::SLOTS_AT_ONCE;

/// The checks' own bound on the size of a record, in bytes: a full batch, or a NEW-VIEW with full windows.
fn largest_record(options: &Options, nodes: usize) -> usize {
    const STATEMENT_BYTES: usize = 160;
    const REQUEST_OVERHEAD: usize = STATEMENT_BYTES + 16;
    let quorum = Thresholds::of(nodes).quorum;
    // For the checkpoint and for each slot, a NEW-VIEW has one statement, and a certificate in each VIEW-CHANGE.
    let statements = (1 + options.window as usize) * (1 + quorum * quorum) + quorum;
    let commands = options.max_batch_bytes.max(options.max_request_bytes);
    (statements * STATEMENT_BYTES).max(commands + options.max_batch_requests * REQUEST_OVERHEAD)
}

impl Simulated for Pbft {
    type InvariantChecker = PbftInvariants;

    // Small clusters are more frequent, because the cost of a slot grows with the square of the number of replicas.
    const SIZES: &'static [usize] = &[
        4, 4, 4, 4, 4, 4, 4, 4, 4, 4, 4, 4, 4, 4, 4, 4, 4, 4, 4, 4, 5, 5, 5, 5, 5, 6, 6, 6, 7, 7, 7, 7, 7, 7,
        8, 9, 10, 11, 12, 13,
    ];

    const TOLERATED_ATTACKS: &'static [&'static str] = TOLERATED;

    const ATTACKS_ON_HISTORY: &'static [&'static str] = &["forge-members", "stale-members"];

    const ATTACKS_ON_TRANSFERS: &'static [&'static str] = &["lying-state"];

    const ACCOMPLICE: Option<&'static str> = Some("accomplice");

    fn voting_client(
        setup: ClientSetup,
        options: &Options,
    ) -> Option<Box<dyn VotingClient<Protocol = Self>>> {
        Some(Box::new(Client::with_options(setup, options)))
    }

    fn lies(setup: &LieSetup<'_, Self>, from: NodeId, message: &Message) -> Vec<Lie<Message>> {
        lies::lies_about(setup, from, message)
    }

    fn outcomes(message: &Message) -> Option<(Index, Vec<(RequestId, Outcome)>)> {
        let Message::Reply(Signed { body, .. }) = message else { return None };
        let id = |counter| RequestId { origin: body.client, incarnation: body.incarnation, counter };
        let outcomes = body.results.iter().map(|(counter, outcome)| (id(*counter), outcome.clone()));
        Some((body.view.config_index().into(), outcomes.collect()))
    }

    fn newest_proven(checker: &Self::Checker) -> Index {
        checker.configurations().latest().configuration.index
    }

    const ONLY_LEADER_HELPS: bool = false;

    // A NEW-VIEW with full windows takes 80 KiB with seven replicas, 160 KiB with ten, and 270 KiB with thirteen.
    fn segments_kib(nodes: usize) -> &'static [u64] {
        match nodes {
            0..8 => &[96, 128, 256],
            8..11 => &[192, 256],
            _ => &[320, 512],
        }
    }

    /// Scales down the request rate for large clusters, because the number of messages per slot is quadratic in the
    /// number of replicas.
    fn rate(usual: u64, nodes: usize) -> u64 {
        const USUAL_UP_TO: usize = 5;
        usual * (USUAL_UP_TO * USUAL_UP_TO) as u64 / nodes.max(USUAL_UP_TO).pow(2) as u64
    }

    // Here a checkpoint is taken every few slots, and each one is work for the snapshot store.
    const SLOW_PIECE_US: u64 = 20_000;

    // Lease holders and barriers do not wait for answers, and cause twelve commands a second on four replicas. The
    // cluster needs twice that, because it must also serve its clients and make up for views that order nothing.
    fn slowest_sync(options: &Options) -> u64 {
        const COMMANDS_PER_SECOND: u64 = 24;
        const SYNCS_PER_SLOT: u64 = 3;
        let commands_at_once = options.max_inflight_batches.max(1) * options.max_batch_requests as u64;
        1_000_000 * commands_at_once / (COMMANDS_PER_SECOND * SYNCS_PER_SLOT)
    }

    // Those that wait, and those that were sent.
    fn most_pending(options: &Options) -> Option<usize> {
        Some(options.max_pending_requests + REQUEST_SPAN as usize)
    }

    /// Returns an upper bound on the number of checkpoint states that a replica keeps in memory.
    ///
    /// The bound allows for the checkpoints within the window, the last two stable checkpoints, and one state for each
    /// peer that fetches a snapshot. It also allows for the checkpoints within the `SLOTS_AT_ONCE` slots that a lagging
    /// replica executes at once. Each slot of the window may be a null request, and so have a checkpoint.
    fn most_states(options: &Options, nodes: usize) -> Option<usize> {
        Some(
            nodes
                + 2
                + (options.window + (SLOTS_AT_ONCE as u64).div_ceil(options.checkpoint_interval)) as usize,
        )
    }

    /// Returns an upper bound on the size of a replica's log, in bytes.
    ///
    /// The bound covers the records since the last snapshot, those appended while the next snapshot is being saved, and
    /// those that are written a second time.
    fn most_logged(options: &Options, nodes: usize) -> Option<usize> {
        // Another part is written while a snapshot is made.
        Some(3 * (options.snapshot_log_bytes + largest_record(options, nodes)) + options.keep_log_bytes)
    }

    /// An upper bound on the messages sent for `calls` client calls within `time_us`. Each replica may send each peer
    /// six messages per call, plus its periodic STATUS.
    fn most_messages(nodes: u64, calls: u64, time_us: u64) -> Option<u64> {
        let statuses = time_us / 1000 / Options::default().status_interval_ms;
        Some(nodes * (nodes - 1) * (6 * calls + statuses))
    }

    const MOST_BYTES: Option<u64> = Some(3_000);

    // A NEW-VIEW holds the VIEW-CHANGEs of a quorum, and is sent again to those who missed it.
    fn election_bytes(options: &Options, nodes: usize) -> u64 {
        largest_record(options, nodes) as u64
    }

    // Byzantine replicas are replaced as primaries, and so are honest ones whose disk or network is slow.
    const MOST_ELECTIONS: Option<u64> = Some(16);

    // One for each of the three phases, and one or two for checkpoints.
    const SYNCS_PER_TEN_SLOTS: Option<u64> = Some(80);

    fn longest_view_change(options: &Options) -> u64 {
        options.max_timer_ms * 1000
    }

    // The backups replace such a primary.
    const RESIGNS_WITHOUT_QUORUM: bool = false;

    const NOTICES_ISOLATION: bool = true;

    fn small_options(rng: &mut Rng) -> Options {
        const KIB: usize = 1024;
        let checkpoint_interval = *rng.pick(&[2, 4, 8]);
        let window = checkpoint_interval * rng.between(2, 3);
        Options {
            checkpoint_interval,
            window,
            max_batch_requests: *rng.pick(&[1, 4, 64]),
            max_batch_bytes: *rng.pick(&[KIB, 8 * KIB]),
            max_inflight_batches: *rng.pick(&[0, 2, 8]).min(&window),
            max_request_bytes: 4 * KIB,
            max_pending_requests: *rng.pick(&[16, 1000]),
            max_pending_bytes: 64 * KIB,
            max_client_requests: *rng.pick(&[4, 100]),
            snapshot_log_bytes: *rng.pick(&[2, 8, 32, 128]) * KIB,
            keep_log_bytes: *rng.pick(&[0, 0, 16, 128]) * KIB,
            // Well below the time within which all clients must be served. With longer timers, a crashed primary, a
            // Byzantine replica, and two honest replicas whose timers differ would look like a failure, although they
            // are only slow.
            max_timer_ms: 5_000,
            max_undurable_bytes: 32 * KIB,
            ..Options::default()
        }
    }

    /// An upper bound on the bytes of log records that wait for the disk.
    ///
    /// The bound is `max_undurable_bytes` plus what a replica may write beyond that limit: two records of the largest
    /// size, small records such as certificates, and one copy of its evidence.
    fn most_undurable(&self, options: &Options, nodes: usize) -> Option<usize> {
        const SMALL_BYTES: usize = 1024;
        let small = SMALL_BYTES * (options.window as usize + nodes);
        let evidence: usize =
            self.replica().evidence().flat_map(Evidence::statements).map(statement_size).sum();
        Some(options.max_undurable_bytes + 2 * largest_record(options, nodes) + small + evidence)
    }

    fn describe(message: &Message) -> String {
        describe::message(message)
    }

    fn client_of(message: &Message) -> Option<NodeId> {
        if let Message::Request(request) = message { Some(request.body.client) } else { None }
    }

    fn describe_record(record: &Record) -> String {
        describe::record(record)
    }

    fn lasting_subject(record: &Record) -> Option<&'static str> {
        match record {
            Record::ViewChange(_) | Record::NewView(_) | Record::Members(_) | Record::MembersCopy(_) => {
                Some("view")
            }
            Record::Stable(_) => Some("stable checkpoint"),
            _ => None,
        }
    }

    fn leads(&self) -> bool {
        self.is_primary()
    }
}
