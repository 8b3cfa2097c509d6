//! State machines whose types or methods have mistakes, or only seem to.

#![expect(clippy::disallowed_types, reason = "users' types contain hash maps")]

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use consensusctl_core::machine::Restore as _;
use serde::de::DeserializeOwned;

use super::*;

/// Stores its commands, and answers with the one at a position. A position beyond the end panics.
#[derive(Clone, Serialize, Deserialize)]
struct List<T>(Vec<T>);

impl<T> Default for List<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Serialize + DeserializeOwned + Clone + Send + Sync + 'static> StateMachine for List<T> {
    type Command = T;
    type Query = usize;
    type Reply = T;

    fn apply(&mut self, item: T) -> T {
        self.0.push(item.clone());
        item
    }

    fn query(&self, position: usize) -> T {
        self.0[position].clone()
    }
}

impl Site {
    async fn join_all<M: StateMachine>(&self) -> Vec<Node<M>> {
        let mut nodes = Vec::new();
        for id in 1..self.addresses.len() as u64 {
            nodes.push(self.join(id).await.unwrap());
        }
        nodes
    }

    async fn restart_all<M: StateMachine>(&self, nodes: Vec<Node<M>>) -> Vec<Node<M>> {
        let ids: Vec<_> = nodes.iter().map(Node::id).collect();
        for node in nodes {
            node.stop().await;
        }
        let mut nodes = Vec::new();
        for id in ids {
            nodes.push(self.open(id).await.unwrap());
        }
        nodes
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_that_panics_fails_only_that_call() {
    for (protocol, size) in [(Protocol::Raft, 3), (Protocol::Pbft, 4)] {
        let mut site = Site::of::<List<u8>>(protocol, size);
        let nodes = site.join_all::<List<u8>>().await;
        let client = Client::<List<u8>>::open(site.cluster.add_client().await.unwrap()).unwrap();
        client.execute(&7).await.unwrap();
        assert_eq!(client.query(&1).await, Err(CallError::QueryPanicked));
        assert_eq!(nodes[0].query(&1).await, Err(CallError::QueryPanicked));
        assert_eq!(client.query(&0).await, Ok(7));

        for node in &site.restart_all(nodes).await {
            assert_eq!(node.query(&0).await, Ok(7));
        }
    }
}

/// A build of [`List`] whose query does not panic.
#[derive(Clone, Default, Serialize, Deserialize)]
struct MendedList(List<u8>);

impl StateMachine for MendedList {
    type Command = u8;
    type Query = usize;
    type Reply = u8;

    fn apply(&mut self, item: u8) -> u8 {
        self.0.apply(item)
    }

    fn query(&self, position: usize) -> u8 {
        self.0.0.get(position).copied().unwrap_or_default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_that_mends_a_query_replays_a_log_in_which_it_has_panicked() {
    let mut site = Site::of::<List<u8>>(Protocol::Pbft, 4);
    let nodes = site.join_all::<List<u8>>().await;
    let client = Client::<List<u8>>::open(site.cluster.add_client().await.unwrap()).unwrap();
    assert_eq!(client.query(&1).await, Err(CallError::QueryPanicked));
    client.execute(&7).await.unwrap();

    let mut mended = Vec::new();
    for node in nodes {
        let id = node.id();
        assert_eq!(node.query(&0).await, Ok(7));
        node.stop().await;
        let node = site.open::<MendedList>(id).await.unwrap();
        assert_eq!(node.query(&0).await, Ok(7));
        mended.push(node);
    }
    assert_eq!(client.query(&1).await, Ok(0));
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Peer {
    Known { address: IpAddr },
}

/// A snapshot on PBFT needs a quorum of equal digests, and a reply needs two equal copies.
#[tokio::test(flavor = "multi_thread")]
async fn pbft_replicates_hash_maps_and_addresses_in_tagged_enums() {
    type Routes = HashMap<IpAddr, Peer>;
    let addresses = (1..5).map(|host| IpAddr::from([10, 0, 0, host]));
    let routes: Routes = addresses.map(|address| (address, Peer::Known { address })).collect();
    let mut site = Site::of::<List<Routes>>(Protocol::Pbft, 4);
    let nodes = site.join_all::<List<Routes>>().await;
    let client = Client::<List<Routes>>::open(site.cluster.add_client().await.unwrap()).unwrap();
    assert_eq!(client.execute(&routes).await.as_ref(), Ok(&routes));
    while !(1..=4).all(|id| has_snapshot(&site.dir(id))) {
        nodes[0].execute(&Routes::new()).await.unwrap();
    }
    for node in &site.restart_all(nodes).await {
        assert_eq!(node.query(&0).await.as_ref(), Ok(&routes));
    }
}

/// Two builds of one state machine. The first lacks a `default`, so it cannot read back an account without holds.
macro_rules! accounts {
    ($name:ident, $($default:ident)?) => {
        #[derive(Clone, Serialize, Deserialize)]
        struct $name<const FIRST_HOLDS: usize> {
            commands: u64,
            #[serde(skip_serializing_if = "Vec::is_empty" $(, $default)?)]
            holds: Vec<u8>,
        }

        impl<const FIRST_HOLDS: usize> Default for $name<FIRST_HOLDS> {
            fn default() -> Self {
                Self { commands: 0, holds: vec![0; FIRST_HOLDS] }
            }
        }

        impl<const FIRST_HOLDS: usize> StateMachine for $name<FIRST_HOLDS> {
            /// Releases a hold.
            type Command = ();
            type Query = ();
            type Reply = u64;

            fn apply(&mut self, (): ()) -> u64 {
                self.holds.pop();
                self.commands += 1;
                self.commands
            }

            fn query(&self, (): ()) -> u64 {
                self.commands
            }
        }
    };
}

accounts!(Flawed,);
accounts!(Mended, default);

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_state_that_does_not_read_back_is_refused_at_the_start() {
    let site = Site::of::<Mended<0>>(Protocol::Raft, 1);
    let created = Cluster::create::<Flawed<0>>(site.dir(9), Protocol::Raft, &site.addresses);
    for error in [created.unwrap_err(), site.join::<Flawed<0>>(1).await.err().unwrap()] {
        assert!(matches!(&error, Error::Invalid(why) if why.contains("missing field `holds`")), "{error}");
    }
    assert!(!site.dir(9).exists());
    site.join::<Mended<0>>(1).await.expect("the invitation is unused");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_that_makes_a_state_unreadable_stops_the_node_and_a_mended_program_has_all_data() {
    let site = Site::of::<Flawed<3>>(Protocol::Raft, 1);
    let node = site.join::<Flawed<3>>(1).await.unwrap();
    assert_eq!(node.execute(&()).await, Ok(1));
    assert_eq!(node.execute(&()).await, Ok(2));
    assert!(matches!(node.execute(&()).await, Err(CallError::OutcomeUnknown(_))));
    let error = timeout(TIMEOUT, node.failed()).await.unwrap();
    assert!(error.to_string().contains("missing field `holds`"), "{error}");
    node.stop().await;

    assert_eq!(site.open::<Mended<3>>(1).await.unwrap().query(&()).await, Ok(3));
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum OldOrder {
    Pay { amount: u64 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum NewOrder {
    Pay { amount: u64, dry_run: bool },
}

const DRY_RUN: NewOrder = NewOrder::Pay { amount: 5, dry_run: true };

fn execute<T: Serialize + DeserializeOwned>(state: &mut State<Replicated>, command: &T) -> Outcome {
    apply(state, &proposal(NodeId(1), &Command::Apply(Call::new::<Sum>(command).unwrap())))
}

#[test]
fn a_command_with_an_unknown_field_is_refused_and_changes_nothing() {
    let mut state = state_of::<List<OldOrder>>(FaultModel::Crash);
    let before = state.digest();
    assert_eq!(execute(&mut state, &DRY_RUN), Outcome::Unsupported(1));
    assert_eq!(state.digest(), before);
}

#[test]
fn a_reply_with_an_unknown_field_is_unusable() {
    let reply = execute(&mut state_of::<List<NewOrder>>(FaultModel::Crash), &DRY_RUN);
    assert_eq!(reply.clone().into_reply(), Ok(DRY_RUN));
    let why = "`dry_run` is dropped when it is read".to_owned();
    assert_eq!(reply.into_reply::<OldOrder>(), Err(CallError::UnusableReply(why)));
}

#[test]
fn a_snapshot_with_an_unknown_field_is_not_restored() {
    let mut state = state_of::<List<NewOrder>>(FaultModel::Crash);
    execute(&mut state, &DRY_RUN);
    let snapshot = state.snapshot();
    let restore = |empty| {
        let mut restore =
            <Replicated as core::StateMachine>::restore(empty, snapshot.index(), snapshot.digest());
        for number in 0..snapshot.pieces() {
            restore.add(number, snapshot.piece(number).unwrap()).unwrap();
        }
        restore.finish()
    };
    assert_eq!(restore(state_of::<List<NewOrder>>(FaultModel::Crash)).unwrap().digest(), snapshot.digest());
    let error = restore(state_of::<List<OldOrder>>(FaultModel::Crash)).unwrap_err();
    assert!(error.to_string().ends_with("so its `VERSION` cannot be 1"), "{error}");
}

/// Callers have acted on those results, and other members may have them in their snapshots.
#[test]
fn commands_that_version_0_3_0_has_logged_keep_their_results() {
    fn replay<M: StateMachine>(command: &impl Serialize) -> Outcome {
        let call = Bytes::from(rmp_serde::to_vec_named(command).unwrap());
        let logged = Command::from_bytes([&b"\0\x01\0\0\0"[..], &call.to_bytes()].concat().into()).unwrap();
        apply(&mut state_of::<M>(FaultModel::Crash), &proposal(NodeId(1), &logged))
    }
    assert_eq!(replay::<List<OldOrder>>(&DRY_RUN).into_reply(), Ok(OldOrder::Pay { amount: 5 }));
    assert_eq!(replay::<List<Peer>>(&Peer::Known { address: [10, 0, 0, 1].into() }), Outcome::Unsupported(1));
}

/// A set whose order differs each time, and whose type does not say so.
#[derive(Clone, Default, Deserialize)]
struct Unordered(#[expect(dead_code, reason = "it only consumes the encoding")] [u8; 2]);

impl Serialize for Unordered {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        static CALLS: AtomicUsize = AtomicUsize::new(0);
        let mut items = [1_u8, 2];
        items.rotate_left(CALLS.fetch_add(1, Ordering::Relaxed) % 2);
        items.serialize(serializer)
    }
}

impl StateMachine for Unordered {
    type Command = ();
    type Query = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}

    fn query(&self, (): ()) {}
}

#[test]
fn a_state_without_a_canonical_encoding_is_refused() {
    let error = Replicated::new::<Unordered>(1).unwrap_err();
    assert!(error.to_string().contains("equal states are serialized in different orders"), "{error}");
}
