//! Makes the same calls to etcd, to a node and to a gateway: all answers must be equal, including codes and messages,
//! except for the differences listed in docs/reference/etcd-api.md.
//!
//! Calls are random; a failure prints their seed.
//! `COMPARE_WITH_ETCD_SEEDS=100 cargo test --test interop compare_with_etcd` runs more seeds.

mod json;
mod services;
mod users;

use std::fmt::Debug;

use bytes::Bytes;
use consensusctl_client::proto::pb::etcdserverpb::compare::TargetUnion;
use consensusctl_client::proto::pb::etcdserverpb::kv_client::KvClient;
use consensusctl_client::proto::pb::etcdserverpb::lease_client::LeaseClient;
use consensusctl_client::proto::pb::etcdserverpb::range_request::SortTarget;
use consensusctl_client::proto::pb::etcdserverpb::request_op::Request as Op;
use consensusctl_client::proto::pb::etcdserverpb::response_op::Response as Done;
use consensusctl_client::proto::pb::etcdserverpb::watch_client::WatchClient;
use consensusctl_client::proto::pb::etcdserverpb::watch_request::RequestUnion;
use consensusctl_client::proto::pb::etcdserverpb::{
    CompactionRequest, CompactionResponse, Compare, DeleteRangeRequest, DeleteRangeResponse,
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader,
    TxnRequest, TxnResponse, WatchCreateRequest, WatchProgressRequest, WatchRequest,
};
use consensusctl_client::proto::pb::mvccpb::{Event, KeyValue};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tonic::transport::{Channel, Endpoint};

use crate::support::{Etcd, Gateway, Lab, Mode, TIMEOUT};

/// The number of calls per seed.
const CALLS: usize = 600;

/// The number of watches per seed.
const WATCHES: usize = 60;

/// The maximum depth of nested transactions here. Both systems limit the depth, but at different values.
const DEPTH: usize = 3;

/// A call of the services KV and Lease.
#[derive(Clone, Debug)]
enum Call {
    Range(RangeRequest),
    Put(PutRequest),
    Delete(DeleteRangeRequest),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    Grant(LeaseGrantRequest),
    Revoke(LeaseRevokeRequest),
    KeepAlive(LeaseKeepAliveRequest),
    TimeToLive(LeaseTimeToLiveRequest),
    Leases(LeaseLeasesRequest),
}

/// An answer, without fields that always differ, such as the ids in its header and the term.
#[derive(Debug, PartialEq)]
enum Outcome {
    Range(RangeResponse),
    Put(PutResponse),
    Delete(DeleteRangeResponse),
    Txn(TxnResponse),
    Compact(CompactionResponse),
    Grant(LeaseGrantResponse),
    Revoke(LeaseRevokeResponse),
    KeepAlive(LeaseKeepAliveResponse),
    TimeToLive(LeaseTimeToLiveResponse),
    Leases(LeaseLeasesResponse),
    Refused(tonic::Code, String),
}

/// Generates random calls, with few different keys and values, so that calls often affect the same ones.
struct Generator {
    rng: ChaCha8Rng,
    /// The store's revision.
    revision: i64,
}

impl Generator {
    fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_range(0..100) < percent
    }

    fn below(&mut self, count: usize) -> usize {
        self.rng.random_range(0..count)
    }

    fn of<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())].clone()
    }

    fn key(&mut self) -> Bytes {
        if self.chance(2) {
            return self
                .of(&[vec![], vec![0], vec![0xff], vec![0xff, 0xff], b"\xffa".to_vec(), vec![b'k'; 300]])
                .into();
        }
        let depth = 1 + self.below(3);
        (0..depth).map(|_| self.of(b"abc")).collect()
    }

    fn range_end(&mut self, key: &[u8]) -> Bytes {
        match self.below(8) {
            0..=2 => Bytes::new(),
            3 => Bytes::from_static(&[0]),
            4 => self.key(),
            // All keys that begin with this one, and a few more.
            5 => [key, b"\xff"].concat().into(),
            6 => [key, b"\0"].concat().into(),
            _ => key
                .iter()
                .rev()
                .skip(1)
                .rev()
                .copied()
                .chain(key.last().map(|last| last.wrapping_add(1)))
                .collect(),
        }
    }

    fn value(&mut self) -> Bytes {
        let value = match self.below(200) {
            0 => vec![b'v'; 1 << 20],
            // Above the size limit of a request.
            1 => vec![b'v'; (3 << 20) / 2],
            2 => vec![b'v'; (3 << 20) / 2 + 1024],
            3 => vec![0, 0xff, 0xc3],
            4..20 => Vec::new(),
            other => format!("{}", other % 5).into_bytes(),
        };
        value.into()
    }

    /// A revision: current, recent, old, invalid or in the future.
    fn some_revision(&mut self) -> i64 {
        match self.below(12) {
            0 => -1,
            1 => 1,
            2 => self.revision + 1,
            3 => self.revision + 1000,
            4 => self.revision,
            5 => i64::MAX,
            6 => i64::MIN,
            _ => self.rng.random_range(0..=self.revision),
        }
    }

    fn bound(&mut self) -> i64 {
        if self.chance(85) { 0 } else { self.some_revision() }
    }

    fn range(&mut self) -> RangeRequest {
        let key = self.key();
        RangeRequest {
            range_end: self.range_end(&key),
            key,
            limit: self.of(&[0, 0, 0, 1, 2, 5, 100, -1, i64::MAX]),
            revision: if self.chance(70) { 0 } else { self.some_revision() },
            sort_order: self.of(&[0, 0, 0, 1, 2]),
            sort_target: self.of(&[0, 0, 1, 2, 3, 4]),
            serializable: self.chance(20),
            keys_only: self.chance(15),
            count_only: self.chance(15),
            min_mod_revision: self.bound(),
            max_mod_revision: self.bound(),
            min_create_revision: self.bound(),
            max_create_revision: self.bound(),
        }
    }

    /// A read whose result has only one possible order.
    fn range_in_txn(&mut self) -> RangeRequest {
        RangeRequest { sort_target: SortTarget::Key.into(), ..self.range() }
    }

    fn put(&mut self) -> PutRequest {
        let ignore_value = self.chance(8);
        PutRequest {
            key: self.key(),
            value: if ignore_value && self.chance(80) { Bytes::new() } else { self.value() },
            lease: if self.chance(75) { 0 } else { self.lease() },
            prev_kv: self.chance(30),
            ignore_value,
            ignore_lease: self.chance(5),
        }
    }

    fn lease(&mut self) -> i64 {
        self.of(&[1, 1, 2, 2, 3, 4, -1, i64::MAX])
    }

    /// An operation on leases. The leases last longer than the test, because the time of their end would differ.
    fn lease_call(&mut self) -> Call {
        let id = self.lease();
        match self.below(10) {
            0..5 => {
                let ttl = self.of(&[1000, 5000, 9_000_000_000, 9_000_000_001, i64::MAX]);
                Call::Grant(LeaseGrantRequest { ttl, id })
            }
            5 => Call::Revoke(LeaseRevokeRequest { id }),
            6 => Call::KeepAlive(LeaseKeepAliveRequest { id }),
            7..9 => Call::TimeToLive(LeaseTimeToLiveRequest { id, keys: self.chance(70) }),
            _ => Call::Leases(LeaseLeasesRequest {}),
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        let key = self.key();
        let range_end = if self.chance(60) { Bytes::new() } else { self.range_end(&key) };
        DeleteRangeRequest { key, range_end, prev_kv: self.chance(40) }
    }

    fn compare(&mut self) -> Compare {
        let key = self.key();
        let number = if self.chance(60) { self.rng.random_range(0..4) } else { self.some_revision() };
        let union = match self.below(6) {
            0 => Some(TargetUnion::Version(number)),
            1 => Some(TargetUnion::CreateRevision(number)),
            2 => Some(TargetUnion::ModRevision(number)),
            // Small values, because a gateway limits the size of reads, and etcd does not.
            3 => Some(TargetUnion::Value(self.of(&["", "0", "1", "2", "3", "10"]).into())),
            4 => Some(TargetUnion::Lease(if self.chance(50) { number } else { self.lease() })),
            _ => None,
        };
        let fitting = match &union {
            Some(TargetUnion::Version(_)) | None => 0,
            Some(TargetUnion::CreateRevision(_)) => 1,
            Some(TargetUnion::ModRevision(_)) => 2,
            Some(TargetUnion::Value(_)) => 3,
            Some(TargetUnion::Lease(_)) => 4,
        };
        Compare {
            result: self.of(&[0, 0, 1, 2, 3]),
            target: fitting,
            range_end: if self.chance(70) { Bytes::new() } else { self.range_end(&key) },
            key,
            target_union: union,
        }
    }

    fn ops(&mut self, depth: usize) -> Vec<RequestOp> {
        let most = if self.chance(1) { 140 } else { 4 };
        let count = self.below(most);
        (0..count).map(|_| RequestOp { request: Some(self.op(depth)) }).collect()
    }

    fn op(&mut self, depth: usize) -> Op {
        match self.below(20) {
            0..8 => Op::RequestRange(self.range_in_txn()),
            8..13 => Op::RequestPut(self.put()),
            13..16 => {
                let delete = self.delete();
                // Bound the range: etcd does not notice if an open-ended deletion overlaps with puts of the
                // transaction.
                let range_end =
                    if *delete.range_end == [0] { Bytes::from_static(b"d") } else { delete.range_end };
                Op::RequestDeleteRange(DeleteRangeRequest { range_end, ..delete })
            }
            _ if depth > 0 => Op::RequestTxn(self.txn(depth - 1)),
            _ => Op::RequestRange(self.range_in_txn()),
        }
    }

    fn txn(&mut self, depth: usize) -> TxnRequest {
        let compares = self.below(3);
        TxnRequest {
            compare: (0..compares).map(|_| self.compare()).collect(),
            success: self.ops(depth),
            failure: self.ops(depth),
        }
    }

    fn call(&mut self) -> Call {
        match self.below(46) {
            0..12 => Call::Range(self.range()),
            12..24 => Call::Put(self.put()),
            40..46 => self.lease_call(),
            24..28 => Call::Delete(self.delete()),
            // An empty operation. It is the only error in the call, because etcd may report any of several errors.
            28 => {
                Call::Txn(TxnRequest { success: vec![RequestOp { request: None }], ..TxnRequest::default() })
            }
            29..39 => Call::Txn(self.txn(DEPTH)),
            39 => {
                Call::Compact(CompactionRequest { revision: self.some_revision(), physical: self.chance(50) })
            }
            _ => unreachable!("the number is below 46"),
        }
    }
}

/// Removes fields from a header that always differ. The revision stays.
fn normalize(header: &mut Option<ResponseHeader>) {
    if let Some(header) = header {
        *header = ResponseHeader { revision: header.revision, ..ResponseHeader::default() };
    }
}

/// etcd returns keys with equal sort values in any order, and a limit may cut off any of them. This sorts such keys,
/// and removes what may differ at the limit.
fn settle_ties(range: &mut RangeResponse, target: SortTarget) {
    type Rank<'a> = (i64, &'a [u8]);
    fn rank(kv: &KeyValue, target: SortTarget) -> Rank<'_> {
        match target {
            SortTarget::Key => (0, &kv.key),
            SortTarget::Version => (kv.version, &[]),
            SortTarget::Create => (kv.create_revision, &[]),
            SortTarget::Mod => (kv.mod_revision, &[]),
            SortTarget::Value => (0, &kv.value),
        }
    }
    let last = range.kvs.last().cloned();
    for tied in range.kvs.chunk_by_mut(|one, other| rank(one, target) == rank(other, target)) {
        tied.sort_by(|one, other| one.key.cmp(&other.key));
        let at_the_limit =
            range.more && last.as_ref().is_some_and(|last| rank(last, target) == rank(&tied[0], target));
        if at_the_limit && target != SortTarget::Key {
            for kv in tied {
                let KeyValue { version, create_revision, mod_revision, value, .. } = kv.clone();
                *kv = KeyValue::default();
                match target {
                    SortTarget::Key => {}
                    SortTarget::Version => kv.version = version,
                    SortTarget::Create => kv.create_revision = create_revision,
                    SortTarget::Mod => kv.mod_revision = mod_revision,
                    SortTarget::Value => kv.value = value,
                }
            }
        }
    }
}

fn normalize_txn(txn: &mut TxnResponse) {
    normalize(&mut txn.header);
    for response in &mut txn.responses {
        match response.response.as_mut() {
            Some(Done::ResponseRange(range)) => normalize(&mut range.header),
            Some(Done::ResponsePut(put)) => normalize(&mut put.header),
            Some(Done::ResponseDeleteRange(delete)) => normalize(&mut delete.header),
            Some(Done::ResponseTxn(txn)) => normalize_txn(txn),
            None => {}
        }
    }
}

fn answer<T>(
    called: Result<tonic::Response<T>, tonic::Status>,
    header: impl Fn(&mut T),
    wrap: impl Fn(T) -> Outcome,
) -> Outcome {
    match called {
        Ok(response) => {
            let mut response = response.into_inner();
            header(&mut response);
            wrap(response)
        }
        Err(status) => Outcome::Refused(status.code(), status.message().to_owned()),
    }
}

/// The clients of one server.
struct Clients {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
}

async fn ask(Clients { kv: client, lease }: &mut Clients, call: &Call) -> Outcome {
    match call.clone() {
        Call::Range(request) => {
            let target = request.sort_target();
            let settle = |it: &mut RangeResponse| {
                normalize(&mut it.header);
                settle_ties(it, target);
            };
            answer(client.range(request).await, settle, Outcome::Range)
        }
        Call::Put(request) => answer(client.put(request).await, |it| normalize(&mut it.header), Outcome::Put),
        Call::Delete(request) => {
            answer(client.delete_range(request).await, |it| normalize(&mut it.header), Outcome::Delete)
        }
        Call::Txn(request) => answer(client.txn(request).await, normalize_txn, Outcome::Txn),
        Call::Compact(request) => {
            answer(client.compact(request).await, |it| normalize(&mut it.header), Outcome::Compact)
        }
        Call::Grant(request) => {
            answer(lease.lease_grant(request).await, |it| normalize(&mut it.header), Outcome::Grant)
        }
        Call::Revoke(request) => {
            answer(lease.lease_revoke(request).await, |it| normalize(&mut it.header), Outcome::Revoke)
        }
        Call::KeepAlive(request) => {
            let mut responses =
                lease.lease_keep_alive(tokio_stream::iter([request])).await.unwrap().into_inner();
            let response = responses.message().await.map(|response| tonic::Response::new(response.unwrap()));
            answer(response, |it| normalize(&mut it.header), Outcome::KeepAlive)
        }
        Call::TimeToLive(request) => {
            let settle = |it: &mut LeaseTimeToLiveResponse| {
                normalize(&mut it.header);
                it.keys.sort();
                // Some time has passed.
                it.ttl = if it.ttl > it.granted_ttl - 1000 { it.granted_ttl } else { it.ttl };
            };
            answer(lease.lease_time_to_live(request).await, settle, Outcome::TimeToLive)
        }
        Call::Leases(request) => {
            let settle = |it: &mut LeaseLeasesResponse| {
                normalize(&mut it.header);
                it.leases.sort_by_key(|lease| lease.id);
            };
            answer(lease.lease_leases(request).await, settle, Outcome::Leases)
        }
    }
}

impl Outcome {
    /// The revision in the header.
    fn revision(&self) -> Option<i64> {
        let header = match self {
            Self::Range(it) => &it.header,
            Self::Put(it) => &it.header,
            Self::Delete(it) => &it.header,
            Self::Txn(it) => &it.header,
            Self::Compact(it) => &it.header,
            Self::Grant(it) => &it.header,
            Self::Revoke(it) => &it.header,
            Self::KeepAlive(it) => &it.header,
            Self::TimeToLive(it) => &it.header,
            Self::Leases(it) => &it.header,
            Self::Refused(..) => return None,
        };
        header.as_ref().map(|header| header.revision)
    }
}

/// The beginning of a value's debug output, for messages: values may have megabytes.
fn shown(what: &impl Debug) -> String {
    let text = format!("{what:?}").replace(&"v".repeat(512 << 10), "…");
    text.chars().take(3000).collect()
}

async fn clients_of(address: &str) -> Clients {
    let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().timeout(TIMEOUT).connect_lazy();
    let limit = 64 << 20;
    let lease = LeaseClient::new(channel.clone());
    let mut client = KvClient::new(channel).max_decoding_message_size(limit).max_encoding_message_size(limit);
    let ready = async {
        let read = RangeRequest { key: Bytes::from_static(b"a"), ..RangeRequest::default() };
        while client.range(read.clone()).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, ready).await.unwrap_or_else(|_| panic!("{address} does not serve"));
    Clients { kv: client, lease }
}

async fn compare(seed: u64, etcd_address: &str, ours: &[(&str, &str)]) {
    let mut etcd = clients_of(etcd_address).await;
    let mut clients = Vec::new();
    for (name, address) in ours {
        clients.push((*name, clients_of(address).await));
    }
    let mut generator = Generator { rng: ChaCha8Rng::seed_from_u64(seed), revision: 1 };
    let mut refused = 0;
    for number in 0..CALLS {
        let call = generator.call();
        let expected = ask(&mut etcd, &call).await;
        for (name, client) in &mut clients {
            let answer = ask(client, &call).await;
            assert!(
                answer == expected,
                "seed {seed}, call {number} to the {name}: {}\netcd answers {}\nthe {name} {}",
                shown(&call),
                shown(&expected),
                shown(&answer)
            );
        }
        refused += usize::from(matches!(expected, Outcome::Refused(..)));
        generator.revision = expected.revision().unwrap_or(generator.revision);
    }
    println!(
        "seed {seed}: {CALLS} calls ({refused} refused) had equal answers; revision {}",
        generator.revision
    );
    assert!(generator.revision > 1 && refused > 0, "the calls had no effect");
    compare_watches(&mut generator, etcd_address, ours).await;
}

/// What a watch is told: whether it was created and why not, where it was compacted, and the events.
#[derive(Debug, Default, PartialEq)]
struct Told {
    created: bool,
    cancelled: bool,
    compacted: i64,
    reason: String,
    events: Vec<Event>,
}

/// Watches until the watch has reported as much as `expected`, or has ended. Without `expected`, watches until nothing
/// is left to report.
async fn watch(address: &str, create: &WatchCreateRequest, expected: Option<&Told>) -> Told {
    let channel = Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy();
    let (requests, stream) = tokio::sync::mpsc::channel(2);
    let send = |union| requests.try_send(WatchRequest { request_union: Some(union) }).unwrap();
    send(RequestUnion::CreateRequest(create.clone()));
    if expected.is_none() {
        send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }
    let mut client = WatchClient::new(channel).max_decoding_message_size(64 << 20);
    let mut responses =
        client.watch(tokio_stream::wrappers::ReceiverStream::new(stream)).await.unwrap().into_inner();
    let mut told = Told::default();
    let lacks =
        |told: &Told, expected: &Told| expected.cancelled || told.events.len() < expected.events.len();
    while !told.created || !told.cancelled && expected.is_none_or(|expected| lacks(&told, expected)) {
        let response = tokio::time::timeout(TIMEOUT, responses.message()).await;
        let response = response.unwrap_or_else(|_| panic!("{create:?} at {address}: only {told:?}"));
        let response = response.unwrap().unwrap();
        // A watch that is behind may report its own progress earlier.
        let is_progress = response.watch_id == -1 && !response.created && !response.canceled;
        told.created |= response.created;
        told.cancelled |= response.canceled;
        told.compacted = told.compacted.max(response.compact_revision);
        // etcd 3.4 gives no reason for a compaction, apart from its revision.
        if told.compacted == 0 {
            told.reason += &response.cancel_reason;
        }
        told.events.extend(response.events);
        if is_progress {
            break;
        }
    }
    told
}

/// Makes random watches of what the calls have done.
async fn compare_watches(generator: &mut Generator, etcd: &str, ours: &[(&str, &str)]) {
    let mut events = 0;
    for _ in 0..WATCHES {
        let key = generator.key();
        let filters = generator.of(&[vec![], vec![], vec![], vec![0], vec![1], vec![0, 1], vec![7]]);
        let create = WatchCreateRequest {
            range_end: generator.range_end(&key),
            key,
            start_revision: 1 + generator.below(generator.revision as usize) as i64,
            prev_kv: generator.chance(50),
            watch_id: generator.of(&[0, 5, -7]),
            filters,
            ..WatchCreateRequest::default()
        };
        let mut told = Vec::new();
        for (name, address) in ours {
            told.push((name, watch(address, &create, None).await));
        }
        let expected = watch(etcd, &create, Some(&told[0].1)).await;
        for (name, told) in told {
            let expected = shown(&expected);
            let told = shown(&told);
            assert!(told == expected, "{create:?}\netcd tells {expected}\nthe {name} {told}");
        }
        events += expected.events.len();
    }
    println!("{WATCHES} watches were told the same: {events} events");
}

#[test]
fn every_answer_is_equal_to_etcds_with_even_seeds() {
    compare_with_every_second_seed(0);
}

#[test]
fn every_answer_is_equal_to_etcds_with_odd_seeds() {
    compare_with_every_second_seed(1);
}

/// Compares the answers for every second seed. A comparison mostly waits for disks, so two tests share the seeds.
fn compare_with_every_second_seed(first: u64) {
    let seeds = std::env::var("COMPARE_WITH_ETCD_SEEDS").map_or(4, |text| text.parse().unwrap());
    for seed in (first..seeds).step_by(2) {
        beside_etcd(|etcd, ours| {
            tokio::runtime::Runtime::new().unwrap().block_on(compare(seed, etcd, ours));
        });
    }
}

/// Runs a test with the address of an etcd, and the names and addresses of a node and a gateway.
fn beside_etcd(test: impl Fn(&str, &[(&str, &str)])) {
    let Some(etcd) = Etcd::start() else { return };
    let node = Lab::up(1, Mode::InProcess);
    let lying = consensusctl_protocols::pbft();
    let replicas = Lab::of(lying.name, 4, Mode::InProcess);
    replicas.start().ok();
    let gateway = Gateway::start(&replicas, &["--timeout", "30s"]);
    let ours = [("node", &*format!("127.0.0.1:{}", node.ports[0])), ("gateway", &*gateway.address)];
    test(&etcd.address, &ours);
}
