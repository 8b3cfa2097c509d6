//! [`Salvage`]: recovers the state of a stopped cluster, to start a new one from.
//!
//! The protocol says which slots follow the snapshot of each node. The slots go through the same [`apply_slot`] as in a
//! running node, so the result is a state that the replicas had, or were about to have.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::{
    Committed, Configuration, DataId, Digest, DisasterRecovery, Epoch, FaultModel, Incomplete, Index, Lsn,
    NodeId, Protocol, PublicKey, Remains, Salvaged, SnapshotMeta, State, StateMachine, TrustedCluster,
};
use consensusctl_wal::{
    Disk, Identity, IncarnationStart, OwnMarker, PeerMarkers, Readable, RollbackMarker, WalError, is_spent,
    read_as_far_as_possible,
};

use crate::backup::BackupOrigin;
use crate::dedup::apply_slot;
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

/// What could be read from the files of a stopped node.
pub struct Remnant<M> {
    /// The owner of the files.
    pub owner: Identity,
    /// The id of the data directory, unless the directory may have lost records: see [`Survivor::intact_id`].
    pub intact: Option<DataId>,
    /// The snapshot that `execute` begins with; `None` for the empty state.
    pub snapshot: Option<SnapshotMeta>,
    /// The records before the first damage.
    pub records: Vec<(Lsn, Bytes)>,
    /// The first damage in the log.
    pub damage: Option<WalError>,
    /// Builds the node's state. Only one state at a time needs to be in memory.
    pub execute: Execute<M>,
}

/// Loads a snapshot, and executes these slots after it.
pub type Execute<M> = Box<dyn FnOnce(&[Committed]) -> Result<State<M>, OpenError>>;

impl Survivor {
    /// The id of the node's data directory, if the directory still has all that the node has promised. `found` is its
    /// content, and `marker` the node's rollback marker outside the directory.
    pub fn intact_id(
        &self,
        disk: &dyn Disk,
        found: &Readable,
        marker: Option<RollbackMarker>,
    ) -> Option<DataId> {
        let reached = found.reached?;
        let run = IncarnationStart { found: reached, ..IncarnationStart::default() };
        let known = RollbackMarker::furthest(marker, &PeerMarkers::read(disk, &self.dir).unwrap_or_default());
        let is_intact = found.damage.is_none()
            && self.key.is_none_or(|key| is_spent(disk, &self.dir, &key).is_ok_and(|spent| !spent))
            && known.is_none_or(|known| !run.lacks(&known));
        is_intact.then_some(reached.data_id)
    }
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
    salvage_with::<P, M>(survivors, trusted, &|node| read::<P, M>(disk, node, trusted, empty.clone()), report)
}

/// Like [`salvage`], with another way to `read` the files of a node.
pub fn salvage_with<P: DisasterRecovery, M: StateMachine>(
    survivors: &[Survivor],
    trusted: &TrustedCluster,
    read: &dyn Fn(&Survivor) -> Result<Remnant<M>, OpenError>,
    report: SalvageReport<'_, M>,
) -> Option<Salvage<M>> {
    let mut remnants = Vec::new();
    let mut remains = Vec::new();
    for node in survivors {
        let read =
            read(node).and_then(|mut remnant| Ok((take_log::<P, M>(node, &mut remnant, trusted)?, remnant)));
        match read {
            Ok((log, remnant)) => {
                remnants.push((node, remnant));
                remains.push(log);
            }
            Err(error) => report(node.id, Err(error)),
        }
    }
    let adversaries = (P::FAULT_MODEL == FaultModel::Byzantine).then(|| trusted.keys.checkpoint().min_faults);
    // One for each different state.
    let mut states: Vec<Salvage<M>> = Vec::new();
    for ((Survivor { id, dir, .. }, remnant), salvaged) in
        remnants.into_iter().zip(P::salvage(trusted, remains))
    {
        let salvaged = salvaged.map_err(|source| OpenError::Recover { path: dir.clone(), source });
        match salvaged.and_then(|salvaged| finish(remnant, salvaged, trusted)) {
            Ok(state) => {
                report(*id, Ok(&state));
                keep(&mut states, state, adversaries);
            }
            Err(error) => report(*id, Err(error)),
        }
    }
    states.into_iter().next()
}

fn read<P: Protocol, M: StateMachine>(
    disk: &dyn Disk,
    node: &Survivor,
    trusted: &TrustedCluster,
    empty: M,
) -> Result<Remnant<M>, OpenError> {
    let found = read_as_far_as_possible(disk, &node.dir)?;
    let marker = OwnMarker::read(disk, &node.marker, &found.identity).ok().flatten().map(|own| own.reached);
    let intact = node.intact_id(disk, &found, marker);
    let Readable { identity: owner, snapshot: reader, records, damage, .. } = found;
    let snapshot = reader.as_ref().map(|reader| reader.meta().clone());
    let bootstrap = Configuration::without_addresses(trusted.members.iter().copied());
    let dir = node.dir.clone();
    let execute = Box::new(move |slots: &[Committed]| {
        let (_, mut state) = load_state(reader, empty, (&bootstrap, P::FAULT_MODEL), &dir)?;
        for slot in slots {
            apply_slot(&mut state, slot, P::FAULT_MODEL, &mut ());
        }
        Ok(state)
    });
    Ok(Remnant { owner, intact, snapshot, records, damage: damage.map(|damage| damage.error), execute })
}

/// Checks that `remnant` belongs to `node`, and takes its records for the protocol.
fn take_log<P: Protocol, M>(
    node: &Survivor,
    remnant: &mut Remnant<M>,
    trusted: &TrustedCluster,
) -> Result<Remains<P::Record>, OpenError> {
    let owner = Identity { cluster_id: trusted.cluster_id, node: node.id, protocol: P::NAME.to_owned() };
    owner.check(&node.dir, &remnant.owner)?;
    let records =
        std::mem::take(&mut remnant.records).into_iter().map(|record| decode::<P>(record, &node.dir));
    Ok(Remains {
        id: node.id,
        intact: remnant.intact,
        key: node.key,
        snapshot: remnant.snapshot.clone(),
        records: records.collect::<Result<_, _>>()?,
    })
}

/// Executes the slots that the protocol has found for a node.
fn finish<M: StateMachine>(
    Remnant { owner, snapshot, damage, execute, .. }: Remnant<M>,
    Salvaged { slots, committed, incomplete }: Salvaged,
    trusted: &TrustedCluster,
) -> Result<Salvage<M>, OpenError> {
    let mut state = execute(&slots)?;
    let (mut epoch, mut configuration) = match snapshot {
        Some(meta) => (meta.epoch, Arc::new(meta.configuration)),
        None => (Epoch::ZERO, Arc::new(Configuration::without_addresses(trusted.members.iter().copied()))),
    };
    for slot in slots {
        epoch = slot.epoch;
        configuration = slot.configuration.unwrap_or(configuration);
    }
    Ok(Salvage {
        id: owner.node,
        origin: BackupOrigin {
            cluster_id: owner.cluster_id,
            protocol: owner.protocol,
            may_be_behind: incomplete.is_some(),
            revocations: Bytes::new(),
        },
        digest: state.digest(),
        last: (epoch, state.applied),
        state,
        committed,
        incomplete,
        configuration,
        agree: 1,
        damage,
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
