//! Reads what version 0.2 has stored, for `cluster recover`.
//!
//! The files of a data directory are framed as today, with the log format 7. What differs is converted while it is read:
//!
//! | what | where |
//! |---|---|
//! | the names of settings | `settings` |
//! | the encoding of configurations, and the records of the protocols | `records` |
//! | the store's snapshots and rules | [`consensusctl_kv::version_0_2`], which needs the store's internals |
//!
//! The protocols then combine the logs as in any other recovery. No file is changed.

mod records;
mod settings;

use std::path::Path;

use consensusctl_core::{Committed, Configuration, FaultModel, State, TrustedCluster};
use consensusctl_engine::{OpenError, Remnant, Salvage, SalvageReport, Survivor, salvage_with};
use consensusctl_kv::Store;
use consensusctl_kv::version_0_2::{LeaseLimit, replay, restore};
use consensusctl_server::registry::EarlierVersion;
use consensusctl_wal::{
    Format, OwnMarker, Readable, RealDisk, SnapshotReader, WalError, read_identity, read_in_format,
    small_file_owner,
};
use records::{ConvertLog, ConvertedLog};

const FORMAT: Format = Format { number: 7, decode_meta: records::snapshot_meta };

/// How to read the files that version 0.2 has written for the protocol `P`.
pub(crate) const fn of<P: ConvertLog>() -> EarlierVersion {
    EarlierVersion { convert_settings: settings::convert, salvage: salvage::<P> }
}

fn salvage<P: ConvertLog>(
    survivors: &[Survivor],
    trusted: &TrustedCluster,
    report: SalvageReport<'_, Store>,
    bootstrap: &Configuration,
) -> Option<Salvage<Store>> {
    salvage_with::<P, Store>(survivors, trusted, &|node| read::<P>(node, trusted, bootstrap), report)
}

fn read<P: ConvertLog>(
    node: &Survivor,
    trusted: &TrustedCluster,
    bootstrap: &Configuration,
) -> Result<Remnant<Store>, OpenError> {
    let dir = node.dir.clone();
    if let Err(WalError::OlderFormat { found, .. }) = read_identity(&RealDisk, &dir)
        && found < FORMAT.number
    {
        let why =
            format!("no release has written format {found}: run `backup save` with the program that has");
        return Err(OpenError::Conversion { path: dir, why });
    }
    let found = read_in_format(&RealDisk, &dir, FORMAT)?;
    // Early supervisors called the rollback marker an anchor.
    let markers = [node.marker.clone(), node.marker.with_extension("anchor")];
    let marker = markers.iter().find_map(|path| Some(OwnMarker::read_any(&RealDisk, path).ok()??.reached));
    let intact = node.intact_id(&RealDisk, &found, marker);
    let Readable { identity: owner, snapshot: reader, records, damage, .. } = found;
    let saved = reader.as_ref().map(|reader| reader.meta().clone());
    let ConvertedLog { records, snapshot, skipped } = P::convert_log(node, trusted, saved, records)?;
    // Each start writes this file. It has named its owner since the builds that gave each user a share of the leases.
    let has_shares = small_file_owner(&RealDisk, &dir.join("boots")).is_some();
    let leases = if has_shares { LeaseLimit::Shared } else { LeaseLimit::Fixed };
    let bootstrap = bootstrap.clone();
    let execute = Box::new(move |slots: &[Committed]| {
        let mut state = match &reader {
            Some(reader) => load(reader, P::FAULT_MODEL, &dir)?,
            None => State::new(Store::new(), &bootstrap, P::FAULT_MODEL),
        };
        for slot in skipped.iter().chain(slots) {
            replay(&mut state, slot, P::FAULT_MODEL, leases)
                .map_err(|error| OpenError::Conversion { path: dir.clone(), why: error.to_string() })?;
        }
        Ok(state)
    });
    Ok(Remnant { owner, intact, snapshot, records, damage: damage.map(|damage| damage.error), execute })
}

fn load(reader: &SnapshotReader, fault_model: FaultModel, dir: &Path) -> Result<State<Store>, OpenError> {
    let meta = reader.meta();
    let pieces = (0..meta.pieces).map(|number| reader.piece(number)).collect::<Result<_, _>>()?;
    let empty = State::new(Store::new(), &meta.configuration, fault_model);
    restore(empty, meta.index, meta.digest, pieces).map_err(|source| OpenError::Snapshot {
        index: meta.index,
        path: dir.to_owned(),
        source,
    })
}
