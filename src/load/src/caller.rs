//! [`BenchTarget`] and [`Caller`]: the cluster under load, and the connections to it.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use consensusctl_client::{Client, Consistency, Error, NodeClient, NodeWatch, Options, Watch, WatchEnd};
use consensusctl_cluster::Connector;
use consensusctl_kv::{
    Change, CompactionRequest, Compare, CompareResult, CompareTarget, KeyRange, Op, PutRequest, RangeRequest,
    RangeResponse, Response, TxnOp, TxnRequest, TxnResponse, WatchRequest,
};

use crate::{Api, CALL_TIMEOUT, Load};

/// The client library's options for benchmarks.
///
/// Measured latencies include the library's retries. Sessions are turned off to match etcd's clients, but this affects
/// only protocols whose clients trust a single node.
pub(crate) const OPTIONS: Options =
    Options { timeout: CALL_TIMEOUT, attempt_timeout: CALL_TIMEOUT, sessions: false, ..Options::DEFAULT };

/// The cluster to measure.
#[derive(Clone, Debug)]
pub struct BenchTarget {
    /// The running nodes, as `host:port`.
    pub endpoints: Vec<String>,
    /// The connection settings for benchmark callers that use this project's client library.
    pub connector: Connector,
    /// The nodes' processes on this machine, as far as they are known.
    pub processes: BTreeSet<u32>,
}

/// A connection to the cluster under test. Clones share the connection.
#[derive(Clone, Debug)]
pub enum Caller {
    /// A connection to the etcd API of one node.
    Node(NodeClient),
    /// A `Client` from the client library, which contacts the nodes in the way that the cluster's protocol requires.
    Library(Client),
}

impl BenchTarget {
    /// Opens the connections that the load asks for, spread evenly over the nodes. Must be called within a tokio
    /// runtime.
    pub async fn connect(&self, load: &Load) -> Result<Vec<Caller>, Error> {
        let mut callers = Vec::new();
        for endpoint in self.endpoints.iter().cycle().take(load.connections()) {
            callers.push(match load.api {
                Api::Etcd => Caller::Node(NodeClient::new(
                    endpoint,
                    self.connector.access().store.as_ref(),
                    CALL_TIMEOUT,
                )?),
                Api::Client => Caller::Library(self.connector.connect(OPTIONS).await?),
            });
        }
        Ok(callers)
    }
}

impl Caller {
    /// Executes a put, a read or a transaction.
    pub(crate) async fn execute(&self, op: Op, how: Consistency) -> Result<Response, Error> {
        match (self, op) {
            (Self::Node(node), Op::Put(put)) => node.put(put).await.map(Response::Put),
            (Self::Library(client), Op::Put(put)) => client.put(put).await.map(Response::Put),
            (_, Op::Range(range)) => self.range(range, how).await.map(Response::Range),
            (_, Op::Txn(txn)) => self.txn(txn).await.map(Response::Txn),
            (_, op) => unreachable!("no load has the operation {op:?}"),
        }
    }

    pub(crate) async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Error> {
        match self {
            Self::Node(node) => node.txn(txn).await,
            Self::Library(client) => client.txn(txn).await,
        }
    }

    /// Watches these keys from now on.
    pub(crate) async fn watch(&self, keys: Range<u64>) -> Result<BenchWatch, Error> {
        match self {
            Self::Node(node) => {
                let request = WatchRequest { keys: names(keys), ..WatchRequest::default() };
                Ok(BenchWatch::Node(Box::new(node.watch(&request).await?)))
            }
            Self::Library(client) => {
                let next = client.revision().await? + 1;
                Ok(BenchWatch::Library(client.watch(&names(keys), next)))
            }
        }
    }

    pub(crate) async fn get(&self, key: u64, consistency: Consistency) -> Result<RangeResponse, Error> {
        self.range(RangeRequest { key: name(key), ..RangeRequest::default() }, consistency).await
    }

    pub(crate) async fn range(&self, range: RangeRequest, how: Consistency) -> Result<RangeResponse, Error> {
        match self {
            Self::Node(node) => node.get(range, how).await,
            Self::Library(client) => client.get(range, how).await,
        }
    }

    pub(crate) async fn revision(&self) -> Result<i64, Error> {
        Ok(self.get(0, Consistency::Linearizable).await?.revision)
    }

    pub(crate) async fn compact(&self, revision: i64) -> Result<(), Error> {
        match self {
            Self::Node(node) => node.compact(CompactionRequest { revision }).await.map(drop),
            Self::Library(client) => client.compact(CompactionRequest { revision }).await.map(drop),
        }
    }
}

/// Writes the keys of the batch with this number. Fails if any of the writes does.
pub(crate) async fn put_batch(client: &Client, load: &Load, number: u64, value: Bytes) -> Result<(), Error> {
    let put = |key| {
        Op::Put(PutRequest { key: name(key % load.keys), value: value.clone(), ..PutRequest::default() })
    };
    let puts = (number * load.batch as u64..).take(load.batch).map(put).collect();
    for reply in client.execute_all(puts).await {
        reply?.map_err(|error| Error::refused("the cluster", error))?;
    }
    Ok(())
}

/// A watch on keys that the benchmark writes.
#[derive(Debug)]
pub(crate) enum BenchWatch {
    /// A watch at one node.
    Node(Box<NodeWatch>),
    /// A watch that was opened through this project's own client library.
    Library(Watch),
}

impl BenchWatch {
    /// The next changes. There may be none.
    pub(crate) async fn next(&mut self) -> Result<Vec<Change>, Error> {
        match self {
            Self::Node(watch) => Ok(watch.next().await?.changes),
            Self::Library(watch) => match watch.next().await {
                Ok(changes) => Ok(changes.changes),
                Err(WatchEnd::Refused(error)) => Err(error),
                Err(end) => Err(Error::Unreachable { message: end.to_string() }),
            },
        }
    }
}

/// What the names of the load's keys begin with, to keep them apart from all others.
pub(crate) const PREFIX: &str = "bench/";

pub(crate) fn name(key: u64) -> Bytes {
    name_under(PREFIX, key)
}

pub(crate) fn name_under(prefix: &str, key: u64) -> Bytes {
    format!("{prefix}{key:08}").into()
}

/// A transaction that checks whether a key exists, and writes the key in either case.
pub(crate) fn check_and_put(put: PutRequest) -> Op {
    let result = CompareResult::Greater;
    let target = CompareTarget::Version(0);
    let exists = Compare { result, target, key: put.key.clone(), range_end: Bytes::new() };
    let success = vec![TxnOp::Put(put.clone())];
    let failure = vec![TxnOp::Put(put)];
    Op::Txn(TxnRequest { compare: vec![exists], success, failure })
}

pub(crate) fn names(keys: Range<u64>) -> KeyRange {
    KeyRange { key: name(keys.start), range_end: name(keys.end) }
}

pub(crate) fn compare(key: u64, result: CompareResult, target: CompareTarget) -> Compare {
    Compare { result, target, key: name(key), range_end: Bytes::new() }
}
