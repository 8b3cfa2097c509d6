//! [`BenchTarget`] and [`Caller`]: the cluster under load, and the connections to it.

use std::collections::BTreeSet;

use bytes::Bytes;
use consensusctl_client::{Client, Consistency, Error, NodeClient, NodeWatch, Options, Watch, WatchEnd};
use consensusctl_cluster::Connector;
use consensusctl_kv::{
    Change, Compare, CompareResult, CompareTarget, KeyRange, Op, PutRequest, RangeRequest, TxnOp, TxnRequest,
};

use crate::{Api, CALL_TIMEOUT, Load, Operation};

/// The options of the library's clients. Their retries are part of what is measured. With protocols whose clients trust
/// a single node they use no session, like etcd's clients.
const OPTIONS: Options =
    Options { timeout: CALL_TIMEOUT, attempt_timeout: CALL_TIMEOUT, sessions: false, ..Options::DEFAULT };

/// The cluster to measure.
#[derive(Clone, Debug)]
pub struct BenchTarget {
    /// The running nodes, as `host:port`.
    pub endpoints: Vec<String>,
    /// How the library's clients connect.
    pub connector: Connector,
    /// The nodes' processes on this machine, as far as they are known.
    pub processes: BTreeSet<u32>,
}

/// A connection, which all clones share.
#[derive(Clone, Debug)]
pub enum Caller {
    /// To the etcd API of one node.
    Node(NodeClient),
    /// A client of the library, which works as the protocol requires.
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
    /// Makes the call with this number. Calls use the load's keys in turn.
    pub(crate) async fn call(&self, load: &Load, number: u64, value: Bytes) -> Result<(), Error> {
        if let (Self::Library(client), 2..) = (self, load.batch) {
            return put_batch(client, load, number, value).await;
        }
        match load.operation {
            Operation::Put => self.put(number % load.keys, value).await,
            Operation::Get => self.get(number % load.keys, load.consistency()).await,
            Operation::Mixed if number.is_multiple_of(2) => self.put(number / 2 % load.keys, value).await,
            Operation::Mixed => self.get(number / 2 % load.keys, load.consistency()).await,
            Operation::Txn => self.txn(number % load.keys, value).await,
        }
    }

    async fn txn(&self, key: u64, value: Bytes) -> Result<(), Error> {
        let put = PutRequest { key: name(key), value, ..PutRequest::default() };
        let exists = Compare {
            result: CompareResult::Greater,
            target: CompareTarget::Version(0),
            key: put.key.clone(),
            range_end: Bytes::new(),
        };
        let (success, failure) = (vec![TxnOp::Put(put.clone())], vec![TxnOp::Put(put)]);
        let txn = TxnRequest { compare: vec![exists], success, failure };
        match self {
            Self::Node(node) => node.txn(txn).await.map(drop),
            Self::Library(client) => client.txn(txn).await.map(drop),
        }
    }

    pub(crate) async fn put(&self, key: u64, value: Bytes) -> Result<(), Error> {
        let put = PutRequest { key: name(key), value, ..PutRequest::default() };
        match self {
            Self::Node(node) => node.put(put).await.map(drop),
            Self::Library(client) => client.put(put).await.map(drop),
        }
    }

    /// Watches all keys of the load from now on.
    pub(crate) async fn watch(&self) -> Result<BenchWatch, Error> {
        match self {
            Self::Node(node) => Ok(BenchWatch::Node(Box::new(node.watch(&names()).await?))),
            Self::Library(client) => {
                let next = client.revision().await? + 1;
                Ok(BenchWatch::Library(client.watch(&names(), next)))
            }
        }
    }

    async fn get(&self, key: u64, consistency: Consistency) -> Result<(), Error> {
        let range = RangeRequest { key: name(key), ..RangeRequest::default() };
        match self {
            Self::Node(node) => node.get(range, consistency).await.map(drop),
            Self::Library(client) => client.get(range, consistency).await.map(drop),
        }
    }
}

/// Writes the keys of the batch with this number. Fails if any of the writes does.
async fn put_batch(client: &Client, load: &Load, number: u64, value: Bytes) -> Result<(), Error> {
    let put = |key| {
        Op::Put(PutRequest { key: name(key % load.keys), value: value.clone(), ..PutRequest::default() })
    };
    let puts = (number * load.batch as u64..).take(load.batch).map(put).collect();
    for reply in client.execute_all(puts).await {
        reply?.map_err(|error| Error::refused("the cluster", error))?;
    }
    Ok(())
}

/// A watch of all keys of the load.
#[derive(Debug)]
pub(crate) enum BenchWatch {
    /// At one node.
    Node(Box<NodeWatch>),
    /// By a client of the library.
    Library(Watch),
}

impl BenchWatch {
    /// The next changes. There may be none.
    pub(crate) async fn next(&mut self) -> Result<Vec<Change>, Error> {
        match self {
            Self::Node(watch) => watch.next().await,
            Self::Library(watch) => match watch.next().await {
                Ok(changes) => Ok(changes.changes),
                Err(WatchEnd::Refused(error)) => Err(error),
                Err(end) => Err(Error::Unreachable { message: end.to_string() }),
            },
        }
    }
}

/// What the names of the load's keys begin with, to keep them apart from all others.
const PREFIX: &str = "bench/";

fn name(key: u64) -> Bytes {
    format!("{PREFIX}{key:08}").into()
}

/// All keys of the load. `0` comes right after `/`.
fn names() -> KeyRange {
    KeyRange { key: PREFIX.into(), range_end: "bench0".into() }
}
