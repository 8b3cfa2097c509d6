//! A state machine gets a command of a later version.

use std::path::Path;

use consensusctl_core::transport::Wire;
use consensusctl_core::{
    Decode, DecodeError, Encode, Reader, RejectReason, SimpleStateMachine, StateMachine, UnknownCommand,
};
use consensusctl_engine::OpenError;
use consensusctl_node::{Node, NodeConfig, NodeError, StartError};
use consensusctl_pbft::Pbft;
use consensusctl_raft::Raft;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::support::TIMEOUT;

/// Defines a version of a counter, which differs from the others in the encoding of its command.
macro_rules! counter {
    ($name:ident, $command:ty) => {
        #[derive(Clone, Debug, Default, Encode, Decode)]
        struct $name(u64);

        impl SimpleStateMachine for $name {
            type Command = $command;
            type Query = ();
            type Reply = u64;

            fn apply(&mut self, _: $command) -> u64 {
                self.0 += 1;
                self.0
            }

            fn query(&self, (): &()) -> u64 {
                self.0
            }
        }
    };
}

counter!(Old, u8);
counter!(New, u64);
counter!(Faulty, Unreadable);

/// A command that cannot be decoded, because its decoder expects more bytes than its encoder writes.
#[derive(Debug, Encode)]
struct Unreadable(u8);

impl Decode for Unreadable {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        u64::decode(reader).map(|_| Self(0))
    }
}

async fn members<P: Wire>(count: usize, dir: &Path) -> Vec<(NodeConfig, TcpListener)> {
    let mut ports = Vec::new();
    for _ in 0..count {
        ports.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
    }
    let addresses: Vec<_> = ports.iter().map(|port| port.local_addr().unwrap().to_string()).collect();
    let configs = NodeConfig::bootstrap::<P>(&addresses, dir).unwrap();
    configs.into_iter().map(|config| NodeConfig { request_timeout: TIMEOUT, ..config }).zip(ports).collect()
}

fn start<P: Wire, M: StateMachine>((config, port): (NodeConfig, TcpListener)) -> Node<M> {
    let mut node = Node::start::<P>(config).unwrap();
    node.listen(port);
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn a_raft_node_stops() {
    let data = tempfile::tempdir().unwrap();
    let mut members = members::<Raft>(3, data.path()).await;
    let old = start::<Raft, Old>(members.remove(0));
    let new: Vec<_> = members.into_iter().map(start::<Raft, New>).collect();
    assert_eq!(new[0].handle().execute(&0).await.unwrap().reply, Ok(1));
    let failure = timeout(TIMEOUT, old.failed()).await.unwrap();
    assert!(failure.to_string().contains("cannot decode a command at index"), "{failure}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_raft_node_replays_its_log_only_with_the_new_version() {
    let data = tempfile::tempdir().unwrap();
    let (mut config, _) = members::<Raft>(1, data.path()).await.remove(0);
    // The log then records each commit.
    config.options.insert("max_append_bytes".to_owned(), 1.into());
    for count in 1..=3 {
        let node = Node::<New>::start::<Raft>(config.clone()).unwrap();
        node.handle().execute(&0).await.unwrap();
        assert_eq!(node.handle().execute(&0).await.unwrap().reply, Ok(2 * count));
        node.stop().await;
        let error = Node::<Old>::start::<Raft>(config.clone()).unwrap_err();
        assert!(matches!(error, StartError::Open(OpenError::Undecodable(_))), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_proposes_nothing_that_it_cannot_decode_itself() {
    let data = tempfile::tempdir().unwrap();
    let node = start::<Raft, Faulty>(members::<Raft>(1, data.path()).await.remove(0));
    let error = node.handle().execute(&Unreadable(0)).await.unwrap_err();
    assert!(matches!(error, NodeError::Rejected(rejection) if rejection.reason == RejectReason::TooLarge));
    assert_eq!(node.handle().read(()).await.unwrap().reply, Ok(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn pbft_replicas_answer_with_an_error_and_continue() {
    let data = tempfile::tempdir().unwrap();
    let mut members = members::<Pbft>(4, data.path()).await;
    let new = start::<Pbft, New>(members.remove(3));
    let old: Vec<_> = members.into_iter().map(start::<Pbft, Old>).collect();
    // The new replica's own execution races with the replies of the others.
    let reply = new.handle().execute(&0).await.unwrap().reply;
    assert!(matches!(reply, Ok(1) | Err(UnknownCommand)), "{reply:?}");
    assert_eq!(old[0].handle().execute(&0).await.unwrap().reply, Ok(1));
}
