//! The requests of clients. About half are plain puts, reads and compare-and-swaps, which show best whether a history is
//! linearizable. The others come from the [`Generator`] of the store's own tests.

use std::sync::Arc;

use bytes::Bytes;
use consensusctl_check::Consistency;
use consensusctl_core::NodeId;
use consensusctl_core::simulation::Rng;
use consensusctl_kv::{
    Access, Alarm, AlarmKind, AlarmOp, AuthOp, Compare, CompareResult, CompareTarget, Generator, KeyRange,
    LeaseOp, Op, Permission, PutRequest, ROOT, RangeRequest, Response, SessionTag, TxnOp, TxnOpResponse,
    TxnRequest,
};

use super::settings::{LARGE_VALUE_BYTES, SteadyMix, WorkloadSettings};

/// How many keys a transaction writes to fill the store. So many keys still fit within the small request size limit of
/// simulated nodes.
pub(super) const BULK_KEYS: usize = 50;

/// How many plain puts in a thousand have a large value, in a run with such values. More would slow the run down.
const LARGE_VALUE_PER_MILLE: u64 = 100;

/// How often all clients together put a hot key: well above the 64 versions in a chunk of a key's history.
const HOT_KEY_PUTS: usize = 90;

/// A generator of random requests for one simulated client.
#[derive(Debug)]
pub(super) struct Requests {
    client: usize,
    generator: Generator,
    /// The weights of: puts, reads, serializable reads, compare-and-swaps, any operation on keys, bulk puts, compactions,
    /// leases, users, alarms, the end of alarms, rare requests.
    weights: [u32; 12],
    /// A stack of operations that the client sends before it draws random ones.
    planned: Vec<Op>,
    written: u64,
    has_large_values: bool,
    /// The last key that the client read, with its revision and value.
    seen: Option<(Bytes, i64, Bytes)>,
}

impl Requests {
    /// Creates the request generator for the simulated client with index `client`, out of `clients` in total. Client 0
    /// acts as the administrator.
    pub(super) fn new(client: usize, clients: usize, settings: &WorkloadSettings, rng: &mut Rng) -> Self {
        let generator = Generator {
            keys: Arc::clone(&settings.keys),
            revision: 1,
            leases: Vec::new(),
            new_leases: vec![(client as i64 + 1) << 32],
            padding: *rng.pick(&[0, 20, 100, 400]),
        };
        let of_admin =
            |is_used: bool, admin, others| u32::from(is_used) * if client == 0 { admin } else { others };
        let is_large = settings.keys.len() > BULK_KEYS;
        let users = of_admin(settings.has_users, 80, 8);
        let alarms = of_admin(settings.has_alarms, 6, 0);
        let weights = match settings.steady_mix {
            Some(SteadyMix { puts, reads, swaps }) => [puts, reads, 0, swaps, 0, 0, 0, 0, 0, 0, 0, 0],
            None => {
                [44, 20, 10, 16, 90, 3 * u32::from(is_large), 1, 6, users, alarms, of_admin(true, 8, 0), 1]
            }
        };
        let mut requests = Self {
            client,
            generator,
            weights,
            planned: Vec::new(),
            written: 0,
            has_large_values: settings.has_large_values(),
            seen: None,
        };
        let share =
            (client * BULK_KEYS..settings.keys.len()).step_by(clients * BULK_KEYS).filter(|_| is_large);
        requests.planned = share.map(|first| requests.bulk_put(first)).collect();
        if settings.has_users && client == 0 {
            requests.planned.splice(..0, enable_auth(rng));
        }
        if settings.has_hot_key {
            for _ in 0..HOT_KEY_PUTS.div_ceil(clients) {
                let key = settings.keys[0].clone();
                let value = requests.value(rng);
                requests.planned.push(Op::Put(PutRequest { key, value, ..PutRequest::default() }));
            }
        }
        requests
    }

    /// Limits the requests to plain puts, or else to linearizable reads.
    pub(super) fn restrict(&mut self, to_puts: bool) {
        self.weights = [0; 12];
        self.weights[usize::from(!to_puts)] = 1;
        self.planned.clear();
    }

    pub(super) fn next(&mut self, rng: &mut Rng) -> (Op, Consistency) {
        if let Some(planned) = self.planned.pop() {
            return (planned, Consistency::Linearizable);
        }
        let kind = rng.weighted(&self.weights);
        let generator = &mut self.generator;
        let op = match kind {
            Some(0) => {
                let key = generator.key(rng);
                Op::Put(PutRequest {
                    key,
                    value: self.value_of_any_size(rng),
                    prev_kv: rng.chance(500),
                    ..Default::default()
                })
            }
            Some(1 | 2) => Op::Range(RangeRequest { key: generator.key(rng), ..RangeRequest::default() }),
            Some(3) => Op::Txn(self.compare_and_swap(rng)),
            Some(4) => generator.key_op(rng),
            Some(5) => self.bulk_put(rng.below(self.generator.keys.len() as u64) as usize),
            Some(6) => generator.compaction(rng),
            Some(7) => Op::Lease(self.lease_op(rng)),
            // This also repairs what random changes have removed.
            Some(8) if self.client == 0 && rng.chance(50) => {
                self.planned = enable_auth(rng);
                Op::Auth(AuthOp::Status)
            }
            Some(8) => Op::Auth(generator.auth_op(rng)),
            Some(9) if rng.chance(100) => Generator::setting_change(rng),
            Some(9) => Op::Alarm(Generator::alarm_op(rng)),
            Some(10) => {
                let kind = *rng.pick(&[AlarmKind::NoSpace, AlarmKind::Corrupt]);
                Op::Alarm(AlarmOp::Disarm(Alarm { kind, member: NodeId::ZERO }))
            }
            _ if rng.chance(100) => Op::PinSnapshot,
            _ if rng.chance(500) => self.put_and_list(rng),
            _ => Op::Range(RangeRequest::only_revision()),
        };
        let is_serializable = kind == Some(2) || (op.is_read_only() && kind != Some(1) && rng.chance(200));
        (op, if is_serializable { Consistency::Serializable } else { Consistency::Linearizable })
    }

    /// Makes `op` the next request.
    pub(super) fn put_back(&mut self, op: Op) {
        self.planned.push(op);
    }

    /// A unique value.
    fn value(&mut self, rng: &mut Rng) -> Bytes {
        self.written += 1;
        format!(
            "{}-{}{}",
            self.client,
            self.written,
            ".".repeat(rng.below(self.generator.padding + 1) as usize)
        )
        .into()
    }

    /// A unique value, which is sometimes large.
    fn value_of_any_size(&mut self, rng: &mut Rng) -> Bytes {
        let value = self.value(rng);
        if !self.has_large_values || !rng.chance(LARGE_VALUE_PER_MILLE) {
            return value;
        }
        let mut padded = value.to_vec();
        padded.resize(LARGE_VALUE_BYTES, b'.');
        padded.into()
    }

    fn bulk_put(&self, first: usize) -> Op {
        let put = |key: &Bytes| TxnOp::Put(PutRequest { key: key.clone(), ..PutRequest::default() });
        let success = self.generator.keys[first..].iter().take(BULK_KEYS).map(put).collect();
        Op::Txn(TxnRequest { compare: Vec::new(), success, failure: Vec::new() })
    }

    /// A transaction that writes a key and then reads a range. If the result is too large, the store must roll the
    /// write back.
    fn put_and_list(&mut self, rng: &mut Rng) -> Op {
        let put =
            PutRequest { key: self.generator.key(rng), value: self.value(rng), ..PutRequest::default() };
        let KeyRange { key, range_end } = KeyRange::ALL;
        let list = RangeRequest { key, range_end, limit: 100, ..RangeRequest::default() };
        Op::Txn(TxnRequest { success: vec![TxnOp::Put(put), TxnOp::Range(list)], ..TxnRequest::default() })
    }

    /// Generates a random lease operation.
    ///
    /// Each grant uses a new lease id. Reusing an id would be ambiguous, because the recorded history does not show
    /// when a lease ends.
    fn lease_op(&mut self, rng: &mut Rng) -> LeaseOp {
        let op = self.generator.lease_op(rng);
        if let LeaseOp::Grant { id, .. } = op {
            let leases = self.generator.leases.last().copied().into_iter().chain([id]).collect();
            self.generator.leases = leases;
            self.generator.new_leases = vec![id + 1];
        }
        op
    }

    /// Writes a key if it has not changed since this client last saw it.
    fn compare_and_swap(&mut self, rng: &mut Rng) -> TxnRequest {
        let (key, revision, value) =
            self.seen.clone().unwrap_or_else(|| (self.generator.key(rng), 0, Bytes::new()));
        let by_value = !value.is_empty() && rng.chance(300);
        let target = if by_value { CompareTarget::Value(value) } else { CompareTarget::Mod(revision) };
        let compare =
            Compare { result: CompareResult::Equal, target, key: key.clone(), range_end: Bytes::new() };
        let value = self.value(rng);
        let read = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        TxnRequest {
            compare: vec![compare],
            success: vec![TxnOp::Put(PutRequest { key, value, ..PutRequest::default() })],
            failure: vec![TxnOp::Range(read)],
        }
    }

    /// Records the revision of `response` and the first key-value pair that it read, so that later requests can refer
    /// to them.
    pub(super) fn learn(&mut self, response: &Response) {
        self.generator.revision = self.generator.revision.max(response.revision());
        let kvs = match response {
            Response::Range(range) => &range.kvs,
            Response::Txn(txn) => match txn.responses.first() {
                Some(TxnOpResponse::Range(range)) => &range.kvs,
                _ => return,
            },
            _ => return,
        };
        if let Some(kv) = kvs.first() {
            self.seen = Some((kv.key.clone(), kv.mod_revision, kv.value.clone()));
        }
    }

    pub(super) fn describe(op: &Op, tag: Option<SessionTag>) -> String {
        match tag {
            Some(tag) => format!("{op} (session {}, number {})", tag.session, tag.sequence),
            None => op.to_string(),
        }
    }
}

/// Returns the operations that set up auth, with the first to execute at the end of the list.
///
/// They enable auth, create the users, and grant each user a role with access to a random key range.
fn enable_auth(rng: &mut Rng) -> Vec<Op> {
    let add =
        |name: &str| AuthOp::AddUser { name: name.to_owned(), password: Some(Generator::password(1).0) };
    let grant = |user: &str, role: &str| AuthOp::GrantRole { user: user.to_owned(), role: role.to_owned() };
    let mut steps = vec![add(ROOT), grant(ROOT, ROOT), AuthOp::Enable];
    for (user, role) in Generator::USERS.into_iter().zip(Generator::ROLES) {
        let (key, range_end) = *rng.pick(&[("a", "c"), ("b", "\0"), ("ba", "k0020"), ("a\0", "z")]);
        let permission = Permission {
            keys: KeyRange { key: key.into(), range_end: range_end.into() },
            access: Access::ReadWrite,
        };
        let permit = AuthOp::GrantPermission { role: role.to_owned(), permission };
        steps.extend([add(user), AuthOp::AddRole(role.to_owned()), grant(user, role), permit]);
    }
    steps.into_iter().rev().map(Op::Auth).collect()
}
