//! [`Generator`]: random requests, for the store's own tests and for the simulator's clients.

use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::simulation::Rng;
use consensusctl_core::{NodeId, Scheme, SecretKey};

use crate::{
    Access, Action, Alarm, AlarmKind, AlarmOp, AuthOp, CompactionRequest, Compare, CompareResult,
    CompareTarget, DeleteRangeRequest, KeyRange, LeaseOp, MAX_LEASE_TTL, Op, Password, Permission,
    PutRequest, ROOT, RangeRequest, SortOrder, SortTarget, TxnOp, TxnRequest,
};
use crate::{Setting, SettingChange};

/// The first of the keys `h0`, `h1`, … (in hexadecimal) that hash to bucket 0. The search is too slow for each start.
const COLLIDING_KEYS: &str = "\
    h4b8 he0b h15a7 h1931 h1c38 h1f07 h362f h61ff h6f71 h78d9 h7d88 h87bb h992f h997d h9f6c hba95 hd82e \
    hf933 h10770 h12a4b h15492 h17d90 h194cd h19907 h1ac43 h1b15f h1d1bd h1d5b7 h1e625 h1e6df h1f224 h1f6f8 \
    h204e3 h20c93 h2134b h2155c h22abe h23004 h2404e h27565 h291a4 h29ecc h2a051 h2acfc h2af6d h2b68c h3064d \
    h31845 h32137 h3422e h347f4 h34c2c h38f4c h3a123 h3a8b4 h3b247 h3bd28 h3bf1f h3c64b h3c656 h3cb64 h3d116 \
    h4074e h40b7e h40c5c h448d0 h47e8c h49dde h4a1a7 h4bd2d h4caf8 h4ef26 h4f981 h5106c h53ff9 h560b8 h57d73 \
    h58aca h5b7f8 h5bc20 h5bf70 h5c1c8 h5c95a h5e0d7 h61310 h61324 h618ba h61baf h6328a h6374c h650f8 h65d16 \
    h68afb h6a068 h6a95d h6ade8 h6c014 h6d59d h6f872 h6fb2a h70d0d h71fe4 h72b64 h736c8 h74abc h74f45 h76854 \
    h7746c h7b069 h7b4e6 h7b6ff h7c12b h7cc1e h7cf94 h7e4a3 h80144 h803d5 h805c6 h80f76 h81a50 h825c1 h828d1 \
    h86784 h86908 h87569 h87fb9 h8864b h89651 h8b8b5 h8d8c9 h8edfb h90e6a h915f2 h9206f h92f53 h93344";

/// The usual keys of requests. One key is a prefix of another, and one is the immediate successor of another.
const KEYS: [&[u8]; 6] = [b"a", b"a\0", b"b", b"ba", b"c", b"\xff"];

/// The maximum number of keys in a narrow random range. Most generated ranges are narrow, so that range deletions
/// rarely empty a large store.
const NARROW_RANGE_KEYS: u64 = 8;

/// Generates random requests for tests. The requests use all options, but few keys, revisions and names, so they often
/// conflict. Some requests are invalid.
#[derive(Clone, Debug)]
pub struct Generator {
    /// The keys in use, in ascending order. No write touches a key below `a`.
    pub keys: Arc<[Bytes]>,
    /// The revision around which the revisions in generated requests are randomly chosen.
    ///
    /// The choices include existing, compacted and future revisions.
    pub revision: i64,
    /// The ids of the leases that requests use.
    pub leases: Vec<i64>,
    /// The ids of the leases that requests grant; see also [`leases`](Self::leases).
    pub new_leases: Vec<i64>,
    /// The approximate size of the largest values, in bytes.
    pub padding: u64,
}

impl Default for Generator {
    /// Creates a generator whose settings suit a short test: a few dozen requests to an empty store.
    fn default() -> Self {
        let leases = vec![-1, 0, 1, 2];
        Self { keys: Self::keys_with([]), revision: 16, new_leases: leases.clone(), leases, padding: 0 }
    }
}

/// Generating operations on keys.
impl Generator {
    /// Returns the generator's built-in keys (`KEYS`) together with those in `more`, in ascending order.
    pub fn keys_with(more: impl IntoIterator<Item = Bytes>) -> Arc<[Bytes]> {
        let mut keys: Vec<Bytes> = KEYS.map(Bytes::from_static).into_iter().chain(more).collect();
        keys.sort();
        keys.into()
    }

    /// Keys that all hash to the same bucket of the Merkle tree, enough to fill several of its blocks. With random
    /// keys, so large a bucket would need a store of a million keys.
    pub fn colliding_keys() -> Vec<Bytes> {
        COLLIDING_KEYS.split(' ').map(Bytes::from).collect()
    }

    /// Picks a random key from the generator's key set.
    pub fn key(&self, rng: &mut Rng) -> Bytes {
        rng.pick(&self.keys).clone()
    }

    /// A key, or a range, which may be empty or have no end.
    pub fn key_range(&self, rng: &mut Rng) -> KeyRange {
        let count = self.keys.len() as u64;
        let first = rng.below(self.keys.len() as u64);
        let is_wide = rng.below(count.min(50 * NARROW_RANGE_KEYS)) < NARROW_RANGE_KEYS;
        let range_end = match rng.below(7) {
            0..4 => Bytes::new(),
            4 if is_wide => Bytes::from_static(b"\0"),
            _ if is_wide => self.key(rng),
            _ => self.keys[(first + rng.below(NARROW_RANGE_KEYS)).min(count - 1) as usize].clone(),
        };
        KeyRange { key: self.keys[first as usize].clone(), range_end }
    }

    /// Draws either a value that often equals other values, or a unique value.
    pub fn value(&self, rng: &mut Rng) -> Bytes {
        if rng.chance(400) {
            return several(rng, 2, |rng| rng.below(3) as u8).into();
        }
        format!("{:x}{}", rng.any() as u32, ".".repeat(rng.below(self.padding + 1) as usize)).into()
    }

    fn near_revision(&self, rng: &mut Rng) -> i64 {
        self.revision + 3
            - rng.below(*rng.clone().pick(&[22, 22, 22, 200]).min(&(self.revision as u64 + 6))) as i64
    }

    fn revision_or_none(&self, rng: &mut Rng, per_mille: u64) -> i64 {
        if rng.chance(per_mille) { self.near_revision(rng) } else { 0 }
    }

    fn lease_or_none(&self, rng: &mut Rng) -> i64 {
        if !self.leases.is_empty() && rng.chance(300) { *rng.pick(&self.leases) } else { 0 }
    }

    /// Generates a range request with random keys and options.
    pub fn range(&self, rng: &mut Rng) -> RangeRequest {
        use SortTarget::{Create, Key, Mod, Value, Version};
        let KeyRange { key, range_end } = self.key_range(rng);
        RangeRequest {
            key: or_empty(key, rng),
            range_end,
            limit: rng.below(5) as i64 - 1,
            revision: self.revision_or_none(rng, 300),
            sort_order: *rng.pick(&[SortOrder::None, SortOrder::None, SortOrder::Ascend, SortOrder::Descend]),
            sort_target: *rng.pick(&[Key, Version, Create, Mod, Value]),
            keys_only: rng.chance(200),
            count_only: rng.chance(200),
            min_mod_revision: self.revision_or_none(rng, 150),
            max_mod_revision: self.revision_or_none(rng, 150),
            min_create_revision: self.revision_or_none(rng, 150),
            max_create_revision: self.revision_or_none(rng, 150),
        }
    }

    fn put(&self, rng: &mut Rng) -> PutRequest {
        let ignore_value = rng.chance(150);
        let ignore_lease = rng.chance(100);
        let value = if ignore_value && rng.chance(900) { Bytes::new() } else { self.value(rng) };
        let key = self.key(rng);
        let lease = self.lease_or_none(rng);
        let prev_kv = rng.chance(500);
        PutRequest { key: or_empty(key, rng), value, lease, prev_kv, ignore_value, ignore_lease }
    }

    fn delete(&self, rng: &mut Rng) -> DeleteRangeRequest {
        let KeyRange { key, range_end } = self.key_range(rng);
        DeleteRangeRequest { key: or_empty(key, rng), range_end, prev_kv: rng.chance(500) }
    }

    fn compare(&self, rng: &mut Rng) -> Compare {
        use CompareResult::{Equal, Greater, Less, NotEqual};
        let target = match rng.below(5) {
            0 => CompareTarget::Version(rng.below(4) as i64),
            1 => CompareTarget::Create(self.revision_or_none(rng, 800)),
            2 => CompareTarget::Mod(self.revision_or_none(rng, 800)),
            3 => CompareTarget::Value(self.value(rng)),
            _ => CompareTarget::Lease(self.lease_or_none(rng)),
        };
        let KeyRange { key, range_end } = self.key_range(rng);
        Compare {
            result: *rng.pick(&[Equal, Greater, Less, NotEqual]),
            target,
            key: or_empty(key, rng),
            range_end,
        }
    }

    /// A transaction with up to `depth` levels of nested ones.
    fn txn(&self, rng: &mut Rng, depth: u32, is_read_only: bool) -> TxnRequest {
        let writes = u32::from(!is_read_only);
        let op = |rng: &mut Rng| match rng.weighted(&[2, 3 * writes, writes, depth.min(1)]) {
            Some(0) => TxnOp::Range(self.range(rng)),
            Some(1) => TxnOp::Put(self.put(rng)),
            Some(2) => TxnOp::DeleteRange(self.delete(rng)),
            _ => TxnOp::Txn(self.txn(rng, depth - 1, is_read_only)),
        };
        let most = u64::from(depth).clamp(2, 3);
        let compare = several(rng, 2, |rng| self.compare(rng));
        TxnRequest { compare, success: several(rng, most, op), failure: several(rng, most, op) }
    }

    /// A read, put, deletion or transaction.
    pub fn key_op(&self, rng: &mut Rng) -> Op {
        match rng.weighted(&[4, 4, 2, 4, 1]) {
            Some(0) => Op::Range(self.range(rng)),
            Some(1) => Op::Put(self.put(rng)),
            Some(2) => Op::DeleteRange(self.delete(rng)),
            Some(3) => Op::Txn(self.txn(rng, 3, false)),
            _ => Op::Txn(self.txn(rng, 3, true)),
        }
    }

    /// Generates a compaction at a revision near `self.revision`.
    pub fn compaction(&self, rng: &mut Rng) -> Op {
        Op::Compact(CompactionRequest { revision: self.near_revision(rng) })
    }
}

/// Methods that generate random operations on leases, alarms and users.
impl Generator {
    /// The users that requests name, apart from `root`.
    pub const USERS: [&str; 2] = ["ann", "bob"];
    /// The roles that requests name, apart from `root`.
    pub const ROLES: [&str; 2] = ["editor", "guest"];

    /// An operation on leases, which last for a few seconds.
    pub fn lease_op(&self, rng: &mut Rng) -> LeaseOp {
        let lease = |rng: &mut Rng| if self.leases.is_empty() { 0 } else { *rng.pick(&self.leases) };
        match rng.weighted(&[6, 1, 2, 1, 1]) {
            Some(0) => {
                let ttl = if rng.chance(100) { MAX_LEASE_TTL + 1 } else { rng.below(5) as i64 };
                LeaseOp::Grant { id: *rng.pick(&self.new_leases), ttl }
            }
            Some(1) => LeaseOp::Revoke(lease(rng)),
            Some(2) => LeaseOp::KeepAlive(several(rng, 2, lease)),
            Some(3) => LeaseOp::Show { id: lease(rng), keys: rng.chance(500) },
            _ => LeaseOp::List,
        }
    }

    /// Generates an operation on alarms. Alarms are soon disarmed again, so that they do not block most other generated
    /// operations.
    pub fn alarm_op(rng: &mut Rng) -> AlarmOp {
        let kind = *rng.pick(&[AlarmKind::NoSpace, AlarmKind::Corrupt]);
        let alarm = Alarm { kind, member: NodeId(*rng.pick(&[0, 0, 1, 99])) };
        *rng.pick(&[AlarmOp::Raise(alarm), AlarmOp::Disarm(alarm), AlarmOp::Disarm(alarm), AlarmOp::List])
    }

    /// A password, and the key that its user derives from it. Each byte of the salt is `number`.
    pub fn password(number: u8) -> (Password, SecretKey) {
        let key = SecretKey::from_seed(Scheme::Ed25519, [number; 32]);
        (Password::new([number; 16], &key), key)
    }

    /// An operation on users, roles and permissions. The user `root` keeps its password.
    pub fn auth_op(&self, rng: &mut Rng) -> AuthOp {
        let name = (*rng.pick(&Self::USERS)).to_owned();
        let user = if rng.chance(100) { ROOT.to_owned() } else { name.clone() };
        let role = if rng.chance(50) { ROOT } else { rng.pick(&Self::ROLES) }.to_owned();
        let password = |rng: &mut Rng| Self::password(rng.between(1, 3) as u8).0;
        match rng.weighted(&[2, 1, 1, 2, 2, 2, 1, 1, 8, 4, 6]) {
            Some(0) => AuthOp::AddUser { name, password: rng.chance(800).then(|| password(rng)) },
            Some(1) => AuthOp::DeleteUser(user),
            Some(2) => AuthOp::Disable,
            Some(3) => AuthOp::SetPassword { name, password: password(rng) },
            Some(4) => AuthOp::GrantRole { user, role },
            Some(5) => AuthOp::RevokeRole { user, role },
            Some(6) => AuthOp::AddRole(role),
            Some(7) => AuthOp::DeleteRole(role),
            Some(8) => {
                let access = *rng.pick(&[Access::Read, Access::Write, Access::ReadWrite]);
                AuthOp::GrantPermission { role, permission: Permission { keys: self.key_range(rng), access } }
            }
            Some(9) => AuthOp::RevokePermission { role, keys: self.key_range(rng) },
            _ => {
                let watch = Action::Watch(several(rng, 2, |rng| self.key_range(rng)));
                let actions = [
                    watch,
                    Action::LogIn,
                    Action::Inspect,
                    Action::Hash,
                    Action::Snapshot,
                    Action::Administer,
                ];
                let check = AuthOp::Check(rng.pick(&actions).clone());
                let challenge = AuthOp::Challenge(name);
                let user = AuthOp::ShowUser(user);
                let role = AuthOp::ShowRole(role);
                rng.pick(&[
                    check,
                    challenge,
                    user,
                    role,
                    AuthOp::Status,
                    AuthOp::ListUsers,
                    AuthOp::ListRoles,
                ])
                .clone()
            }
        }
    }

    /// A change of a cluster-wide setting, which may be invalid.
    pub fn setting_change(rng: &mut Rng) -> Op {
        let value = *rng.pick(&[None, None, Some(0), Some(20), Some(1 << 20), Some(u64::MAX)]);
        Op::Configure(SettingChange { setting: *rng.pick(&Setting::ALL), value })
    }

    /// Any operation that does not concern users.
    pub fn op(&self, rng: &mut Rng) -> Op {
        match rng.weighted(&[14, 3, 1, 1, 1, 1, 1]) {
            Some(0) => self.key_op(rng),
            Some(1) => Op::Lease(self.lease_op(rng)),
            Some(2) => self.compaction(rng),
            Some(3) => Op::Alarm(Self::alarm_op(rng)),
            Some(4) => Op::OpenSession,
            Some(5) => Self::setting_change(rng),
            _ => Op::ContinueCompaction,
        }
    }
}

fn or_empty(key: Bytes, rng: &mut Rng) -> Bytes {
    if rng.chance(5) { Bytes::new() } else { key }
}

/// Generates a list of up to `most` items by calling `draw`.
fn several<T>(rng: &mut Rng, most: u64, draw: impl Fn(&mut Rng) -> T) -> Vec<T> {
    (0..rng.below(most + 1)).map(|_| draw(rng)).collect()
}

#[cfg(test)]
mod tests {
    use super::Generator;
    use crate::mvcc::bucket::{HISTORIES_PER_BLOCK, HashPrefix};

    #[test]
    fn colliding_keys_fill_several_blocks_of_one_bucket() {
        let keys = Generator::colliding_keys();
        assert!(keys.len() > 2 * HISTORIES_PER_BLOCK);
        assert!(keys.iter().all(|key| HashPrefix::of(key).bucket() == 0));
    }
}
