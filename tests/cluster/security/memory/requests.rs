//! Clients send more large requests at once than the memory for calls can hold.

use std::time::Duration;

use consensusctl_client::proto::pb::etcdserverpb::PutRequest;
use consensusctl_client::proto::pb::etcdserverpb::kv_client::KvClient;
use futures_util::future::join_all;
use tonic::transport::Channel;

use super::results::one_node;
use crate::support::Gateway;

/// The size of all puts together.
const TOTAL_BYTES: usize = 50_000_000;

const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Repeats a put while the server refuses it for lack of memory. Returns the put's revision.
async fn put_until_admitted(mut client: KvClient<Channel>, put: PutRequest) -> i64 {
    loop {
        match client.put(put.clone()).await {
            Ok(response) => return response.get_ref().header.unwrap().revision,
            Err(error) => assert_eq!(error.message(), "etcdserver: too many requests", "{error}"),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Sends `puts` at once, spread over `connections`. Each must take effect once.
async fn put_at_once(address: &str, puts: usize, connections: usize) {
    println!("{puts} puts over {connections} connections to {address}");
    let clients = join_all((0..connections).map(|_| KvClient::connect(format!("http://{address}")))).await;
    let put = PutRequest { key: "k".into(), value: vec![7; TOTAL_BYTES / puts].into(), ..Default::default() };
    let callers = clients.iter().flatten().cycle().take(puts);
    let mut revisions = join_all(callers.map(|client| put_until_admitted(client.clone(), put.clone()))).await;
    revisions.sort_unstable();
    assert_eq!(revisions[puts - 1] - revisions[0], puts as i64 - 1);
}

#[test]
fn large_requests_that_exceed_the_memory_together_lose_no_connection() {
    for protocol in ["raft", "pbft"] {
        let lab = one_node(protocol, 32);
        let gateway = Gateway::start(&lab, &["--call-memory-bytes", "33554432", "--timeout", "60s"]);
        let runtime = tokio::runtime::Runtime::new().unwrap();
        for address in [&lab.address(1), &gateway.address] {
            for (puts, connections) in [(100, 1), (100, 100), (500, 250), (2500, 100), (4000, 100)] {
                runtime.block_on(put_at_once(address, puts, connections));
            }
        }
    }
}
