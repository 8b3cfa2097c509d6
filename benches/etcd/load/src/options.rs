//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Parser, ValueEnum};

/// A workload, or a step that prepares the cluster for one.
#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum Command {
    /// Writes the keys that the reading workloads expect. Measures nothing.
    Fill,
    /// Deletes the keys of the writing workloads, revokes all leases, and compacts. Measures nothing.
    Reset,
    /// Adds the users `root` and `app` with --password, and enables authentication. Measures nothing.
    EnableAuth,
    /// A linearizable read of one key.
    Get,
    /// A serializable read of one key.
    GetSerializable,
    /// A read of --range keys.
    Range,
    /// A read up to the end of the store, with --range as its limit.
    Page,
    /// A read of --range keys without their values.
    KeysOnly,
    /// A count of --range keys.
    Count,
    /// A read of --range keys, with the latest change first.
    Sorted,
    /// A put of one key.
    Put,
    /// A put of the caller's own key, if its revision is unchanged.
    CompareAndSwap,
    /// A transaction of 100 puts.
    Txn,
    /// A deletion of --range keys. Needs --calls, because it writes all keys beforehand.
    Delete,
    /// A grant of a lease.
    Grant,
    /// A renewal of one of at least --leases leases, on a stream that is open already.
    KeepAlive,
    /// A question for the remaining time of one of --leases leases.
    TimeToLive,
    /// Locking and unlocking the caller's own lock.
    Lock,
    /// Locking and unlocking a lock that all callers share.
    LockContended,
    /// Opening a stream with one watch.
    WatchOpen,
    /// A put of one of --watches keys, each of which has a watch.
    WatchKeys,
    /// A put that all --watches watches receive.
    WatchPrefix,
    /// Opening a watch of one key, and reading its share of --changes past changes.
    ResumeKey,
    /// Opening a watch of all keys, and reading --changes past changes.
    ResumePrefix,
    /// A question for the status of a node.
    Status,
    /// A question for the members.
    MemberList,
    /// A download of a snapshot.
    Snapshot,
    /// A login as --user.
    Login,
}

/// Runs a workload, and prints its calls per second, latency and processor time as JSON.
#[derive(Parser)]
pub(crate) struct Options {
    pub(crate) command: Command,
    /// The servers, as host:port, separated by commas.
    #[arg(long, required = true, value_delimiter = ',')]
    pub(crate) endpoints: Vec<String>,
    /// Connects with TLS, and verifies the servers with this CA certificate.
    #[arg(long)]
    pub(crate) cacert: Option<PathBuf>,
    /// Logs in as this user.
    #[arg(long)]
    pub(crate) user: Option<String>,
    /// The password of every user.
    #[arg(long, default_value = "")]
    pub(crate) password: String,
    /// The processes whose processor time is reported, separated by commas.
    #[arg(long, value_delimiter = ',')]
    pub(crate) server_pids: Vec<libc::pid_t>,

    /// The number of calls that are in progress at a time.
    #[arg(long, default_value_t = 64, value_parser = positive)]
    pub(crate) callers: usize,
    /// Starts no call after this many seconds.
    #[arg(long, value_parser = seconds)]
    pub(crate) seconds: Option<Duration>,
    /// Stops after this many calls.
    #[arg(long, value_parser = positive)]
    pub(crate) calls: Option<usize>,
    /// First runs for a fifth of --seconds or --calls, without measuring.
    #[arg(long)]
    pub(crate) warm_up: bool,
    /// The number of the first call, which selects the first key.
    #[arg(long, default_value_t = 0)]
    pub(crate) first: usize,
    /// Compacts the store once in this many puts, transactions or deletions.
    #[arg(long, value_parser = positive)]
    pub(crate) compact_every: Option<usize>,

    /// The number of keys, which the calls use in turn.
    #[arg(long, default_value_t = 10_000, value_parser = positive)]
    pub(crate) keys: usize,
    /// The size of a value, in bytes.
    #[arg(long, default_value_t = 256)]
    pub(crate) value_size: usize,
    /// The number of keys that a call reads or deletes.
    #[arg(long, default_value_t = 1, value_parser = positive)]
    pub(crate) range: usize,
    /// The number of leases that are granted beforehand.
    #[arg(long, default_value_t = 1, value_parser = positive)]
    pub(crate) leases: usize,
    /// The number of watches that are opened beforehand.
    #[arg(long, default_value_t = 1, value_parser = positive)]
    pub(crate) watches: usize,
    /// The number of changes that are made beforehand.
    #[arg(long, default_value_t = 1, value_parser = positive)]
    pub(crate) changes: usize,
}

fn positive(text: &str) -> Result<usize> {
    let number = text.parse()?;
    ensure!(number > 0, "must be greater than 0");
    Ok(number)
}

fn seconds(text: &str) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}
