//! [`Salvage`]: recovers the state of a stopped cluster, to start a new one from.
//!
//! The protocol says which slots follow the snapshot of each node. The slots go through the same [`Executor`] as in a
//! running node, so the result is a state that the replicas had, or were about to have.

use std::path::PathBuf;
use std::sync::Arc;

use consensusctl_core::machine::Restore as _;
use consensusctl_core::{
    Configuration, Digest, DisasterRecovery, Epoch, FaultModel, Incomplete, Index, NodeId, Protocol,
    PublicKey, Remains, Salvaged, State, StateMachine, TrustedCluster,
};
use consensusctl_wal::{
    Disk, Identity, IncarnationStart, PeerMarkers, RollbackMarker, SnapshotReader, WalError, is_spent,
    read_as_far_as_possible,
};

use crate::backup::BackupOrigin;
use crate::executor::Executor;
use crate::recovery::{OpenError, decode, load_state};

/// The files of a stopped node.
#[derive(Clone, Debug)]
pub struct Survivor {
    /// The node that these files belong to.
    pub id: NodeId,
    /// The directory with the node's log and snapshots.
    pub dir: PathBuf,
    /// The file with the node's [`RollbackMarker`], which need not exist.
    pub marker: PathBuf,
    /// The node's current key, if the protocol signs.
    pub key: Option<PublicKey>,
}

/// The result of disaster recovery for one node: its snapshot, with all recoverable later slots applied.
#[derive(Debug)]
pub struct Salvage<M> {
    /// The node whose files lead to this state.
    pub id: NodeId,
    /// The cluster to which the node belonged.
    pub origin: BackupOrigin,
    /// The recovered state: the node's snapshot with all recoverable later log slots applied.
    pub state: State<M>,
    /// The digest of the salvaged state.
    pub digest: Digest,
    /// The epoch and the index of the last slot.
    pub last: (Epoch, Index),
    /// The last slot that is known to be committed. Later slots may never have been acknowledged.
    pub committed: Index,
    /// Why the state may lack an acknowledged write; `None` if the state has all acknowledged writes.
    pub incomplete: Option<Incomplete>,
    /// The cluster's membership as of the last salvaged log slot.
    pub configuration: Arc<Configuration>,
    /// The number of nodes from whose data this same state was recovered, including this node.
    pub agree: usize,
    /// The damage found in the node's log, if any. Records after the damaged place were not salvaged.
    pub damage: Option<WalError>,
}

/// A callback that receives, for each node, the state recovered from its data or the reason why recovery failed.
pub type SalvageReport<'a, M> = &'a mut dyn FnMut(NodeId, Result<&Salvage<M>, OpenError>);

/// The starting point for rebuilding one node's state: its snapshot, and what else was read from its directory besides
/// the log records.
struct Base<'a> {
    node: &'a Survivor,
    cluster_id: u64,
    snapshot: Option<SnapshotReader>,
    damage: Option<WalError>,
}

/// Recovers a state from the files of each stopped node, and returns the most trustworthy and complete one.
///
/// Returns `None` if no node's files are usable. No files are changed. `empty` is the state machine before its first
/// command.
pub fn salvage<P: DisasterRecovery, M: StateMachine>(
    disk: &dyn Disk,
    survivors: &[Survivor],
    (trusted, empty): (&TrustedCluster, &M),
    report: SalvageReport<'_, M>,
) -> Option<Salvage<M>> {
    let mut bases = Vec::new();
    let mut remains = Vec::new();
    for node in survivors {
        match read::<P>(disk, node, trusted) {
            Ok((base, log)) => {
                bases.push(base);
                remains.push(log);
            }
            Err(error) => report(node.id, Err(error)),
        }
    }
    let adversaries = (P::FAULT_MODEL == FaultModel::Byzantine).then(|| trusted.keys.checkpoint().min_faults);
    // One for each different state.
    let mut states: Vec<Salvage<M>> = Vec::new();
    for (base, salvaged) in bases.into_iter().zip(P::salvage(trusted, remains)) {
        let Survivor { id, dir, .. } = base.node;
        let salvaged = salvaged.map_err(|source| OpenError::Recover { path: dir.clone(), source });
        match salvaged.and_then(|salvaged| execute::<P, M>(base, salvaged, trusted, empty.clone())) {
            Ok(state) => {
                report(*id, Ok(&state));
                keep(&mut states, state, adversaries);
            }
            Err(error) => report(*id, Err(error)),
        }
    }
    states.into_iter().next()
}

fn read<'a, P: Protocol>(
    disk: &dyn Disk,
    node: &'a Survivor,
    trusted: &TrustedCluster,
) -> Result<(Base<'a>, Remains<P::Record>), OpenError> {
    let found = read_as_far_as_possible(disk, &node.dir)?;
    let owner = Identity { cluster_id: trusted.cluster_id, node: node.id, protocol: P::NAME.to_owned() };
    owner.check(&node.dir, &found.identity)?;
    let is_intact = found.damage.is_none()
        && node.key.is_none_or(|key| is_spent(disk, &node.dir, &key).is_ok_and(|spent| !spent));
    let remains = Remains {
        id: node.id,
        intact: found
            .reached
            .filter(|reached| is_intact && !is_old_copy(disk, node, &owner, *reached))
            .map(|it| it.data_id),
        key: node.key,
        snapshot: found.snapshot.as_ref().map(|reader| reader.meta().clone()),
        records: found
            .records
            .into_iter()
            .map(|record| decode::<P>(record, &node.dir))
            .collect::<Result<_, _>>()?,
    };
    let damage = found.damage.map(|damage| damage.error);
    Ok((Base { node, cluster_id: found.identity.cluster_id, snapshot: found.snapshot, damage }, remains))
}

/// Whether the node would find at its next start that its data directory is an older copy.
fn is_old_copy(disk: &dyn Disk, node: &Survivor, owner: &Identity, found: RollbackMarker) -> bool {
    let run = IncarnationStart { found, ..IncarnationStart::default() };
    let outside = RollbackMarker::read(disk, &node.marker, owner).ok().flatten();
    let inside = PeerMarkers::read(disk, &node.dir).ok().and_then(|markers| markers.reached);
    outside.or(inside).is_some_and(|marker| run.lacks(&marker))
}

fn execute<P: Protocol, M: StateMachine>(
    base: Base<'_>,
    Salvaged { slots, committed, incomplete }: Salvaged,
    trusted: &TrustedCluster,
    empty: M,
) -> Result<Salvage<M>, OpenError> {
    let bootstrap = Configuration::without_addresses(trusted.members.iter().copied());
    // The directory may be that of a Byzantine replica, so every piece is checked.
    let (meta, state) =
        load_state(base.snapshot, M::Restore::decode, empty, (&bootstrap, P::FAULT_MODEL), &base.node.dir)?;
    let (epoch, configuration) =
        meta.map_or((Epoch::ZERO, bootstrap), |meta| (meta.epoch, meta.configuration));
    let last_epoch = slots.last().map_or(epoch, |slot| slot.epoch);
    // No client waits here, and no checkpoint is cut into pieces.
    let origin = (NodeId::ZERO, 0);
    let piece_bytes = usize::MAX;
    let mut executor =
        Executor::new(state, P::FAULT_MODEL, origin, Arc::new(configuration), epoch, piece_bytes);
    for slot in slots {
        executor.replay(&slot);
    }
    Ok(Salvage {
        id: base.node.id,
        origin: BackupOrigin {
            cluster_id: base.cluster_id,
            protocol: P::NAME.to_owned(),
            may_be_behind: incomplete.is_some(),
        },
        digest: executor.digest(),
        state: executor.state().clone(),
        last: (last_epoch, executor.state().applied),
        committed,
        incomplete,
        configuration: Arc::clone(executor.configuration()),
        agree: 1,
        damage: base.damage,
    })
}

/// Returns the sort key of a state that was recovered from `agree` nodes; higher is better. `adversaries` is f under
/// BFT, and `None` otherwise.
///
/// Under BFT, states from more than f nodes rank first, because a Byzantine node can make its own state look complete.
/// Next, complete states rank above incomplete ones. Under BFT, complete states are then ranked by `agree`.
fn support(agree: usize, is_complete: bool, adversaries: Option<usize>) -> (bool, Option<usize>) {
    (
        adversaries.is_none_or(|adversaries| agree > adversaries),
        is_complete.then_some(adversaries.map_or(0, |_| agree)),
    )
}

/// Adds a recovered state to the candidates in `states`, and sorts them best first.
///
/// If an equal state is already there, its `agree` count grows instead. States are ranked by [`support`], and then by
/// their number of slots. Without BFT, only the best one is kept.
fn keep<M>(states: &mut Vec<Salvage<M>>, mut new: Salvage<M>, adversaries: Option<usize>) {
    let rank = |state: &Salvage<M>| {
        (support(state.agree, state.incomplete.is_none(), adversaries), state.last, state.committed)
    };
    match states.iter_mut().find(|known| (known.digest, known.last) == (new.digest, new.last)) {
        Some(known) => {
            known.agree += 1;
            new.agree = known.agree;
            if rank(&new) > rank(known) {
                *known = new;
            }
        }
        None => states.push(new),
    }
    states.sort_by_key(|state| std::cmp::Reverse(rank(state)));
    if adversaries.is_none() {
        states.truncate(1); // The others cannot become the best, and may be large.
    }
}

#[cfg(test)]
mod tests {
    use super::support;

    #[test]
    fn a_state_that_an_honest_node_has_beats_one_that_only_looks_complete() {
        assert!(support(2, false, Some(1)) > support(1, true, Some(1)));
        assert!(support(2, true, Some(1)) > support(3, false, Some(1)));
        assert!(support(1, true, None) > support(2, false, None), "with crash faults, one node is enough");
    }
}
