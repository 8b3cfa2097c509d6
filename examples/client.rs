//! Uses the client library: a put, a get, a compare-and-swap and a watch.
//!
//! ```console
//! $ consensusctl cluster up
//! $ cargo run --example client 127.0.0.1:5001 127.0.0.1:5002 127.0.0.1:5003
//! ```
//!
//! This client trusts the node that answers. For a BFT cluster, give it the address of a gateway (`consensusctl gateway`).

#![expect(clippy::print_stdout, reason = "an example tells what it does")]

use std::error::Error;

use consensusctl_client::{Client, Consistency, Options};
use consensusctl_kv::{
    Compare, CompareResult, CompareTarget, KeyRange, PutRequest, RangeRequest, TxnOp, TxnRequest,
};

const KEY: &str = "example/colour";

fn put(value: &'static str) -> PutRequest {
    PutRequest { key: KEY.into(), value: value.into(), ..PutRequest::default() }
}

/// Writes `value` if the key was last changed at `revision`. Returns whether the value was written.
async fn swap(client: &Client, revision: i64, value: &'static str) -> Result<bool, Box<dyn Error>> {
    let result = CompareResult::Equal;
    let target = CompareTarget::Mod(revision);
    let unchanged = Compare { key: KEY.into(), range_end: "".into(), result, target };
    let txn =
        TxnRequest { compare: vec![unchanged], success: vec![TxnOp::Put(put(value))], failure: Vec::new() };
    Ok(client.txn(txn).await?.succeeded)
}

async fn demonstrate(endpoints: &[String]) -> Result<(), Box<dyn Error>> {
    // The client finds a node that works, and retries in a session, so that no write is applied twice.
    let client = Client::connect(endpoints, Options::default()).await?;
    let revision = client.put(put("green")).await?.revision;
    let get = RangeRequest { key: KEY.into(), ..RangeRequest::default() };
    for kv in client.get(get, Consistency::Linearizable).await?.kvs {
        println!("get: {:?} at revision {}", kv.value, kv.mod_revision);
    }

    let swaps = [swap(&client, revision, "blue").await?, swap(&client, revision, "red").await?];
    println!("two swaps from revision {revision} succeed: {swaps:?}");
    assert_eq!(swaps, [true, false]);

    // A watch can begin in the past.
    let mut watch = client.watch(&KeyRange { key: KEY.into(), range_end: "".into() }, revision);
    let mut values = Vec::new();
    while values.len() < 2 {
        values.extend(watch.next().await?.changes.iter().map(|change| change.kv.value.clone()));
    }
    println!("watch: {values:?}");
    assert_eq!(values, ["green", "blue"]);
    client.close().await;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoints: Vec<_> = std::env::args().skip(1).collect();
    demonstrate(&if endpoints.is_empty() { vec!["127.0.0.1:5001".to_owned()] } else { endpoints }).await
}

#[tokio::test]
async fn the_example_works() -> Result<(), Box<dyn Error>> {
    let data = tempfile::tempdir()?;
    let port = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let addresses = [port.local_addr()?.to_string()];
    let config =
        consensusctl_node::NodeConfig::bootstrap::<consensusctl_raft::Raft>(&addresses, data.path())?
            .remove(0);
    let clients = config.clients;
    let limits = consensusctl_server::StoreLimits::default();
    let node = (consensusctl_protocols::RAFT.start)(config, limits)?;
    tokio::spawn(consensusctl_server::serve(&node, clients, port, std::future::pending()));
    demonstrate(&addresses).await
}
