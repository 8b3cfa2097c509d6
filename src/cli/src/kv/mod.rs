//! `kv put`, `kv get`, `kv del`, `kv watch`, `kv txn`, `kv lease`, `kv lock`, `kv compact`, `kv alarm`: the store, from
//! the shell.
//!
//! Keys and values are bytes, taken from the command line as they are. A value is printed as it is, followed by a
//! newline. In JSON, `key` and `value` hold text; bytes that are not UTF-8 are in `key_base64` and `value_base64`
//! instead.

mod alarm;
pub(crate) mod connect;
pub(crate) mod failure;
mod lease;
pub(crate) mod lock;
pub(crate) mod pages;
mod print;
pub(crate) mod span;
mod txn_text;
mod watch;

use std::ffi::{OsStr, OsString};
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::time::Duration;

use alarm::AlarmCommand;
use bytes::Bytes;
use clap::{Args, Subcommand};
use connect::ConnectArgs;
use consensusctl_client::proto::Reason;
use consensusctl_client::{Client, Consistency, Error, Options};
use consensusctl_cluster::Connector;
use consensusctl_kv::{CompactionRequest, DeleteRangeRequest, KeyRange, KvError, PutRequest, RangeRequest};
use failure::KvFailure;
use lease::LeaseCommand;
use span::span;

use crate::shell::parse::positive_duration;
use crate::{CliError, CliResult, Output};

/// The maximum number of bytes that a command reads from standard input.
///
/// This is enough for the largest request, even if every byte is escaped.
const MAX_INPUT: u64 = 10 << 20;

/// The warning printed for a serializable read on a BFT cluster, because such a read trusts a single replica.
const SERIALIZABLE_READ_NOTE: &str =
    "note: a serializable read trusts a single replica, whose answer may be stale or false";

#[derive(Args, Clone, Debug)]
#[command(
    after_help = "Exit codes: 0 done; 1 refused, or no such key; 2 wrong usage; 4 the outcome is unknown; \
                        5 no node could be reached."
)]
pub(crate) struct KvArgs {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    /// How long to try before giving up
    #[arg(long, global = true, value_name = "TIME", default_value = "5s", value_parser = positive_duration)]
    timeout: Duration,
    #[command(subcommand)]
    command: KvCommand,
}

#[derive(Subcommand, Clone, Debug)]
enum KvCommand {
    /// Write a key
    #[command(
        after_help = "Examples:\n  consensusctl kv put colour blue\n  consensusctl kv put offset -- -3\n  \
                            consensusctl kv put photo < photo.jpg\n  date | consensusctl kv put now"
    )]
    Put {
        /// The key to write
        key: OsString,
        /// The value to write [default: standard input]
        value: Option<OsString>,
        /// Delete the key when this lease ends
        #[arg(long, value_name = "LEASE", value_parser = lease::lease_id)]
        lease: Option<i64>,
    },
    /// Print the value of a key, or all keys and values with a prefix
    #[command(
        after_help = "Examples:\n  consensusctl kv get colour\n  consensusctl kv get --prefix users/\n  \
                            consensusctl kv get colour --revision 7\n  \
                            consensusctl kv get --prefix '' --keys-only --limit 100\n\n\
                            Keys with a prefix are read page by page, all as of one revision, so there may be any \
                            number of them. The result of a single request is limited to 60 MiB, or the quota."
    )]
    Get {
        /// The key to read, or with --prefix the prefix
        key: OsString,
        /// Print all keys that begin with KEY, in order, with their values
        #[arg(long)]
        prefix: bool,
        /// Read from a single node, whose data may be stale; works without a leader
        #[arg(long)]
        serializable: bool,
        /// Read the keys as of this revision
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
        revision: Option<i64>,
        /// Print at most this many keys
        #[arg(long, value_name = "N", requires = "prefix", value_parser = clap::value_parser!(i64).range(1..))]
        limit: Option<i64>,
        /// Print the keys without their values
        #[arg(long, requires = "prefix")]
        keys_only: bool,
        /// Print only the number of keys
        #[arg(long, requires = "prefix", conflicts_with_all = ["limit", "keys_only"])]
        count_only: bool,
    },
    /// Delete a key, or all keys with a prefix, and print how many were deleted
    #[command(after_help = "Examples:\n  consensusctl kv del colour\n  consensusctl kv del --prefix users/")]
    Del {
        /// The key to delete, or with --prefix the prefix
        key: OsString,
        /// Delete all keys that begin with KEY
        #[arg(long)]
        prefix: bool,
    },
    /// Print changes to a key, or to all keys with a prefix, as they happen
    #[command(
        after_help = "Examples:\n  consensusctl kv watch colour\n  consensusctl kv watch --prefix users/ --prev\n  \
                            consensusctl kv watch --prefix '' --revision 7 --limit 100\n\n\
                            Each line begins with the revision of the change, followed by `put KEY VALUE` or `del KEY`. \
                            The watch survives the failure of nodes. To continue later, pass the next revision with \
                            --revision."
    )]
    Watch {
        /// The key to watch, or with --prefix the prefix
        key: OsString,
        /// Watch all keys that begin with KEY
        #[arg(long)]
        prefix: bool,
        /// Start at this revision
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
        revision: Option<i64>,
        /// Print the previous value before each change, as `was KEY VALUE`
        #[arg(long)]
        prev: bool,
        /// Stop after this many changes
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        limit: Option<u64>,
    },
    /// Execute a transaction from standard input: compare, then run one of two lists of operations, atomically
    #[command(after_help = txn_text::HELP)]
    Txn,
    /// Manage leases: the keys of a lease are deleted when it expires or is revoked
    #[command(
        subcommand,
        after_help = "Example:\n  lease=$(consensusctl kv lease grant 60s)\n  \
                            consensusctl kv put --lease $lease workers/a 10.0.0.1\n  \
                            consensusctl kv lease keep-alive $lease"
    )]
    Lease(LeaseCommand),
    /// Discard old versions of keys, so that they no longer take up memory
    #[command(after_help = "Example:\n  consensusctl kv compact\n\n\
                            Keys keep their current values. Earlier revisions can no longer be read, and watches can no \
                            longer begin there.")]
    Compact {
        /// The oldest revision to keep [default: the current one]
        #[arg(value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
        revision: Option<i64>,
    },
    /// List or disarm alarms, such as the one that makes a full store refuse writes
    #[command(
        subcommand,
        after_help = "The store raises an alarm when it reaches its quota (quota_bytes in the configuration). To write \
                      again:\n  consensusctl kv del --prefix old/\n  consensusctl kv compact\n  \
                      consensusctl kv alarm disarm"
    )]
    Alarm(AlarmCommand),
    /// Run a program while holding a lock
    #[command(after_help = "Example:\n  consensusctl kv lock backup -- ./backup.sh\n\n\
                            The lock is compatible with etcd's. The exit code is that of the program. The program gets the lock's key in \
                            ETCD_LOCK_KEY, and a fencing token in ETCD_LOCK_REV. The program and all processes that descend from it \
                            are ended before the lock is released, and killed if the lock is lost or this command is \
                            killed. Signals are passed on to it; Ctrl-Z does not suspend it. \
                            Without a program, this command prints the lock's key and holds the lock until you \
                            interrupt it.\n\n\
                            If someone else holds the lock, this command waits until it is free, no matter how long: \
                            --timeout does not limit this.")]
    Lock {
        /// The name of the lock
        name: OsString,
        /// The TTL of the lock's lease: how long the lock lasts if this command is killed or loses its connection
        #[arg(long, value_name = "TIME", default_value = "10s", value_parser = positive_duration)]
        ttl: Duration,
        /// The program and its arguments
        #[arg(last = true, value_name = "COMMAND")]
        program: Vec<OsString>,
    },
}

impl KvArgs {
    /// Runs the command on the cluster that `connector` leads to.
    pub(crate) async fn run(self, connector: &Connector, out: &mut Output) -> CliResult {
        failure::explained(self.attempt(connector, out).await, connector).await
    }

    async fn attempt(self, connector: &Connector, out: &mut Output) -> Result<(), KvFailure> {
        match self.command {
            KvCommand::Put { key, value, lease } => {
                let value = value_of(value, std::io::stdin())?;
                let lease = lease.unwrap_or_default();
                let put = PutRequest { key: bytes(key), value, lease, ..Default::default() };
                let answer = once(connector, self.timeout, async |client| client.put(put).await).await?;
                print::put(out, &answer)?;
            }
            KvCommand::Get { key, prefix, serializable, revision, limit, keys_only, count_only } => {
                let consistency =
                    if serializable { Consistency::Serializable } else { Consistency::Linearizable };
                let name = String::from_utf8_lossy(key.as_bytes()).into_owned();
                let (key, range_end) = span(bytes(key), prefix);
                let revision = revision.unwrap_or(0);
                let limit = limit.unwrap_or(0);
                let range = RangeRequest {
                    key,
                    range_end,
                    limit,
                    revision,
                    keys_only,
                    count_only,
                    ..Default::default()
                };
                if serializable && connector.counts_votes() {
                    out.note(SERIALIZABLE_READ_NOTE);
                }
                if prefix && !count_only {
                    let mut listing = print::Listing::new(out, keys_only, limit);
                    let read = async |client: &Client| {
                        let get = async |range| client.get(range, consistency).await;
                        pages::each_page(range, get, |page| listing.add(&page)).await
                    };
                    once(connector, self.timeout, read).await.map_err(KvFailure::of_read)??;
                    return Ok(listing.finish()?);
                }
                let get = async |client: &Client| client.get(range, consistency).await;
                let found = once(connector, self.timeout, get).await.map_err(KvFailure::of_read)?;
                if count_only {
                    return Ok(print::count(out, &found)?);
                }
                let kv = found.kvs.first();
                let kv = kv.ok_or_else(|| CliError::failed(format!("key not found: {name:?}")))?;
                print::one(out, kv, found.revision)?;
            }
            KvCommand::Del { key, prefix } => {
                if prefix && out.asks {
                    out.confirm(&keys_with(connector, self.timeout, &key).await)?;
                }
                let (key, range_end) = span(bytes(key), prefix);
                let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
                let answer =
                    once(connector, self.timeout, async |client| client.delete(delete).await).await?;
                print::deleted(out, &answer)?;
            }
            KvCommand::Watch { key, prefix, revision, prev, limit } => {
                let (key, range_end) = span(bytes(key), prefix);
                let client = connect(connector, self.timeout).await?;
                // This fails if the cluster does not respond, while the watch itself would wait.
                let now = client.revision().await.map_err(|error| KvFailure::from(error).of_read())?;
                let watch = client.watch(&KeyRange { key, range_end }, revision.unwrap_or(now + 1));
                watch::print_changes(watch, prev, limit, out).await?;
            }
            KvCommand::Txn => {
                // Parse before connecting, so that mistakes are reported even without a cluster.
                let txn = txn_text::parse(&transaction()?)?;
                let answer = once(connector, self.timeout, async |client| client.txn(txn).await).await?;
                print::txn(out, &answer)?;
            }
            KvCommand::Lease(command) => {
                let client = connect(connector, self.timeout).await?;
                let reads = matches!(command, lease::LeaseCommand::List | lease::LeaseCommand::Show { .. });
                lease::run(command, &client, out)
                    .await
                    .map_err(|it| if reads { it.of_read() } else { it })?;
                client.close().await;
            }
            KvCommand::Compact { revision } => {
                let kept = revision.map_or("the current revision".to_owned(), |it| format!("revision {it}"));
                out.confirm(&[format!("the history of all keys before {kept}")])?;
                let compact = async |client: &Client| compact(client, revision).await;
                let revision = once(connector, self.timeout, compact).await?;
                print::compacted(out, revision)?;
            }
            KvCommand::Alarm(command) => {
                let client = connect(connector, self.timeout).await?;
                alarm::run(command, &client, out).await?;
                client.close().await;
            }
            KvCommand::Lock { name, ttl, program } => {
                let client = connect(connector, self.timeout).await?;
                lock::run(&client, name.as_bytes(), ttl, program, out).await?;
                client.close().await;
            }
        }
        Ok(())
    }
}

/// Lists the first few keys with `prefix`, for the prompt that confirms a deletion.
///
/// Falls back to a general description if the read fails, because a user may be allowed to delete keys but not to read
/// them.
async fn keys_with(connector: &Connector, timeout: Duration, prefix: &OsStr) -> Vec<String> {
    const MAX_SHOWN_KEYS: i64 = 10;
    let (key, range_end) = span(bytes(prefix.to_owned()), true);
    let range = RangeRequest { key, range_end, limit: MAX_SHOWN_KEYS, keys_only: true, ..Default::default() };
    let get = async |client: &Client| client.get(range, Consistency::Linearizable).await;
    let Ok(found) = once(connector, timeout, get).await else {
        return vec![format!("all keys that begin with `{}`", prefix.display())];
    };
    let more = found.more.then(|| format!("and more, {} keys in all", found.count));
    found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).chain(more).collect()
}

/// Compacts at a revision, or at the current revision. Returns the revision.
async fn compact(client: &Client, revision: Option<i64>) -> Result<i64, Error> {
    let (at, is_current) = match revision {
        Some(revision) => (revision, false),
        None => (client.revision().await?, true),
    };
    match client.compact(CompactionRequest { revision: at }).await {
        // The current revision may already be the oldest.
        Err(Error::Refused { reason: Some(Reason::Store(KvError::Compacted)), .. }) if is_current => Ok(at),
        compacted => compacted.map(|_| at),
    }
}

/// Connects, makes one call, and returns its result.
async fn once<T>(
    connector: &Connector,
    timeout: Duration,
    call: impl AsyncFnOnce(&Client) -> Result<T, Error>,
) -> Result<T, KvFailure> {
    let client = connect(connector, timeout).await?;
    let answer = call(&client).await;
    client.close().await;
    Ok(answer?)
}

async fn connect(connector: &Connector, timeout: Duration) -> Result<Client, KvFailure> {
    let options = Options { timeout, ..Default::default() };
    connector.connect(options).await.map_err(|error| match error {
        // An invalid address. With a reason, the cluster has refused the user.
        Error::Refused { reason: None, message, .. } => CliError::usage(message).into(),
        other => other.into(),
    })
}

fn bytes(word: OsString) -> Bytes {
    word.into_vec().into()
}

/// The value of a put: the argument as it is, or without an argument all of `stdin`.
fn value_of(word: Option<OsString>, stdin: impl Read) -> CliResult<Bytes> {
    match word {
        Some(word) => Ok(bytes(word)),
        None => read_all("the value", stdin),
    }
}

/// Reads `what` from standard input, and refuses input that is too long to send.
fn read_all(what: &str, stdin: impl Read) -> CliResult<Bytes> {
    let mut content = Vec::new();
    let read = stdin.take(MAX_INPUT + 1).read_to_end(&mut content);
    read.map_err(|error| CliError::usage(format!("cannot read {what} from standard input: {error}")))?;
    if content.len() as u64 > MAX_INPUT {
        return Err(CliError::usage("standard input is larger than 10 MiB, which no cluster accepts"));
    }
    Ok(content.into())
}

/// Reads the text of a transaction from standard input.
fn transaction() -> CliResult<String> {
    let text = read_all("the transaction", std::io::stdin())?;
    String::from_utf8(text.into()).map_err(|_| {
        CliError::usage("the transaction is not UTF-8 text; write other bytes as \\xNN, in quotes")
    })
}

#[cfg(test)]
mod tests;
