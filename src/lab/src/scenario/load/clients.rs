//! The clients of the load. Each is a loop of steps.

use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::{Consistency, Error};
use consensusctl_kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest, TxnOp, TxnRequest,
};
use consensusctl_scenario::Writer;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::RecordingClient;

/// How many keys the writers share. Few keys mean many conflicts.
const SHARED_KEYS: u32 = 8;
const SHARED_PREFIX: &str = "shared/";
/// The counter's key.
pub(super) const COUNTER: &str = "counter";
/// The key that `LedgerWriter` updates whenever it adds a row, so that the key's version counts the rows.
pub(super) const TALLY: &str = "tally";
/// The prefix of the keys of the ledger's rows.
pub(super) const LEDGER_PREFIX: &str = "ledger/";
/// The length to which written values are padded, in bytes.
///
/// With this length, a few hundred writes fill the log in scenarios that configure a small log.
const VALUE_BYTES: usize = 96;
/// The longest pause between two compactions.
const COMPACTION_PAUSE: Duration = Duration::from_millis(400);

/// How many rows a client adds to the ledger. It then overwrites a few other keys, so that the store stops growing.
const MAX_LEDGER_ROWS: u64 = 2000;
/// The maximum number of revisions that a compaction keeps.
const KEPT_REVISIONS: i64 = 20;

/// A test client that keeps sending requests to the cluster during a scenario.
pub(super) trait LoadClient: Send {
    /// Sends one or two requests. The journal records the results, so an error only ends the step.
    fn step(&mut self, rng: &mut ChaCha8Rng) -> impl Future<Output = Result<(), Error>> + Send;
}

/// Runs the steps of `client` in a loop until `stopped` is set.
///
/// With an `interval`, the steps start that far apart on average. Without one, they are separated by at most a few
/// milliseconds.
pub(super) async fn run_client(
    mut client: impl LoadClient,
    mut rng: ChaCha8Rng,
    interval: Option<Duration>,
    mut stopped: watch::Receiver<bool>,
) {
    /// The longest random pause between two steps of a client if no request rate is set.
    ///
    /// The pauses leave most of a small machine's processor time to the nodes.
    const MAX_PAUSE: Duration = Duration::from_millis(4);
    while !*stopped.borrow() {
        let began = Instant::now();
        // Errors are normal during faults, and the journal records them.
        let _ = client.step(&mut rng).await;
        let (from, longest) = interval.map_or((Instant::now(), MAX_PAUSE), |interval| (began, 2 * interval));
        let _ = timeout_at(from + longest.mul_f64(rng.random()), stopped.changed()).await;
        // A step that fails at once, and is late already, would never let other tasks run.
        tokio::task::yield_now().await;
    }
}

/// Makes the puts of `writer`, until the writer is done or `stopped` is set.
pub(super) async fn run_writer(writer: Writer, caller: RecordingClient, mut stopped: watch::Receiver<bool>) {
    let mut attempted = 0;
    let mut acknowledged = 0;
    while !writer.is_done(attempted, acknowledged) && !*stopped.borrow() {
        let (key, value) = writer.put(caller.id(), attempted);
        let answer = caller.put(put(caller.key(&key), value.into())).await;
        attempted += 1;
        acknowledged += u64::from(answer.is_ok());
        if writer.is_exhausted(attempted, acknowledged) {
            caller.journal().report_exhausted_writer();
        }
        let _ = timeout(writer.pause, stopped.changed()).await;
    }
}

/// Parses a value as a decimal number.
pub(super) fn number_in(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

pub(crate) fn one(key: impl Into<Bytes>) -> RangeRequest {
    RangeRequest { key: key.into(), ..RangeRequest::default() }
}

pub(crate) fn put(key: Bytes, value: Bytes) -> PutRequest {
    PutRequest { key, value, ..PutRequest::default() }
}

fn unchanged(key: Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal,
        target: CompareTarget::Mod(revision),
        key,
        range_end: Bytes::new(),
    }
}

/// Puts, deletes, swaps and reads keys that it shares with other writers.
pub(super) struct SharedKeyWriter {
    caller: RecordingClient,
    written: u64,
    /// The run's seed, which is part of each value, so that different runs write different values.
    run: u64,
}

impl SharedKeyWriter {
    pub(super) fn new(caller: RecordingClient, run: u64) -> Self {
        Self { caller, written: 0, run }
    }

    /// A value that is never written twice.
    fn value(&mut self) -> Bytes {
        self.written += 1;
        format!("{:.<VALUE_BYTES$}", format!("{}.{} of {}", self.caller.id(), self.written, self.run)).into()
    }

    fn any_key(&self, rng: &mut ChaCha8Rng) -> Bytes {
        self.caller.key(&format!("{SHARED_PREFIX}{}", rng.random_range(0..SHARED_KEYS)))
    }

    async fn write(&mut self, key: Bytes, rng: &mut ChaCha8Rng) -> Result<(), Error> {
        if rng.random_ratio(1, 6) {
            let delete = DeleteRangeRequest { key, prev_kv: true, ..DeleteRangeRequest::default() };
            return self.caller.delete(delete).await.map(drop);
        }
        let prev_kv = rng.random();
        let put = PutRequest { prev_kv, ..put(key, self.value()) };
        self.caller.put(put).await.map(drop)
    }

    async fn swap(&mut self, key: Bytes) -> Result<(), Error> {
        let found = self.caller.get(one(key.clone()), Consistency::Linearizable).await?;
        let revision = found.kvs.first().map_or(0, |kv| kv.mod_revision);
        let txn = TxnRequest {
            compare: vec![unchanged(key.clone(), revision)],
            success: vec![TxnOp::Put(put(key.clone(), self.value())), TxnOp::Range(one(key.clone()))],
            failure: vec![TxnOp::Range(one(key))],
        };
        self.caller.txn(txn).await.map(drop)
    }
}

impl LoadClient for SharedKeyWriter {
    async fn step(&mut self, rng: &mut ChaCha8Rng) -> Result<(), Error> {
        let key = self.any_key(rng);
        match rng.random_range(0..10) {
            0..6 => self.write(key, rng).await,
            6..9 => self.swap(key).await,
            _ => self.caller.get(one(key), Consistency::Linearizable).await.map(drop),
        }
    }
}

/// Puts and deletes the shared keys, and never reads. So at a node that does not answer, the call that hangs is a write.
pub(super) struct BlindWriter(pub(super) SharedKeyWriter);

impl LoadClient for BlindWriter {
    async fn step(&mut self, rng: &mut ChaCha8Rng) -> Result<(), Error> {
        let key = self.0.any_key(rng);
        self.0.write(key, rng).await
    }
}

/// A test client that adds new keys, called rows, under `LEDGER_PREFIX`. Each transaction also writes the key `TALLY`,
/// whose version must therefore equal the number of rows.
pub(super) struct LedgerWriter {
    pub(super) caller: RecordingClient,
    pub(super) rows: u64,
}

impl LoadClient for LedgerWriter {
    async fn step(&mut self, rng: &mut ChaCha8Rng) -> Result<(), Error> {
        self.rows += 1;
        let is_full = self.rows > MAX_LEDGER_ROWS;
        let (row, tally) = if is_full {
            (format!("overflow/{}", self.rows % 8), "overflow/tally")
        } else {
            (format!("{LEDGER_PREFIX}{}.{:06}", self.caller.id(), self.rows), TALLY)
        };
        let key = self.caller.key(&row);
        let value = Bytes::from(format!("{:.<VALUE_BYTES$}", rng.random::<u64>()));
        let success = vec![
            TxnOp::Put(put(key.clone(), value.clone())),
            TxnOp::Put(put(self.caller.key(tally), key.clone())),
        ];
        self.caller.txn(TxnRequest { success, ..TxnRequest::default() }).await?;
        if !is_full {
            self.caller.journal().observations().rows.insert(row.into(), value);
        }
        Ok(())
    }
}

/// A test client that increments a shared counter by compare-and-swap.
pub(super) struct CounterClient {
    pub(super) caller: RecordingClient,
}

impl LoadClient for CounterClient {
    async fn step(&mut self, _: &mut ChaCha8Rng) -> Result<(), Error> {
        let key = self.caller.key(COUNTER);
        let found = self.caller.get(one(key.clone()), Consistency::Linearizable).await?;
        let found = found.kvs.first();
        let next = found.and_then(|kv| number_in(&kv.value)).unwrap_or(0) + 1;
        let txn = TxnRequest {
            compare: vec![unchanged(key.clone(), found.map_or(0, |kv| kv.mod_revision))],
            success: vec![TxnOp::Put(put(key.clone(), next.to_string().into()))],
            failure: vec![TxnOp::Range(one(key))],
        };
        let answer = self.caller.txn(txn).await;
        let mut observations = self.caller.journal().observations();
        match answer {
            Ok(answer) if answer.succeeded => observations.increments += 1,
            Err(Error::Unknown { .. }) => observations.unknown_increments += 1,
            _ => {}
        }
        Ok(())
    }
}

/// Reads the writers' keys with linearizable reads.
pub(super) struct LinearizableReader {
    pub(super) caller: RecordingClient,
}

impl LoadClient for LinearizableReader {
    async fn step(&mut self, _: &mut ChaCha8Rng) -> Result<(), Error> {
        self.caller.get(self.caller.journal().range(SHARED_PREFIX), Consistency::Linearizable).await.map(drop)
    }
}

/// Reads the writers' keys from single nodes, with serializable reads.
pub(super) struct SerializableReader {
    /// One client for each node. The clients share an id, since only one call is made at a time.
    pub(super) callers: Vec<RecordingClient>,
}

impl LoadClient for SerializableReader {
    async fn step(&mut self, rng: &mut ChaCha8Rng) -> Result<(), Error> {
        let caller = &self.callers[rng.random_range(0..self.callers.len())];
        caller.get(caller.journal().range(SHARED_PREFIX), Consistency::Serializable).await.map(drop)
    }
}

/// Compacts the history up to a recent revision.
pub(super) struct Compactor {
    pub(super) caller: RecordingClient,
}

impl LoadClient for Compactor {
    async fn step(&mut self, rng: &mut ChaCha8Rng) -> Result<(), Error> {
        sleep(COMPACTION_PAUSE.mul_f64(rng.random())).await;
        let now = self.caller.get(one(self.caller.key(COUNTER)), Consistency::Linearizable).await?.revision;
        let revision = (now - rng.random_range(0..KEPT_REVISIONS)).max(1);
        self.caller.compact(revision).await?;
        self.caller.journal().observations().compacted = Some(revision);
        Ok(())
    }
}
