//! `wal verify` and `doctor --data-dir` call a data directory sound exactly if its node starts and votes.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::WallTime;
use consensusctl_wal::{DataDir, RealDisk, WalOptions, read_identity};

use super::{Damage, cluster_with_all_files, copy, run};
use crate::support::{Lab, files};

/// Something that happens to the files of node 1.
#[derive(Debug)]
enum Case {
    Nothing,
    File(PathBuf, Damage),
    /// The log is zeros from its last write on, as after a disk that has not flushed.
    LostTail,
    /// A lost tail at a node whose rollback marker is where no tool looks for it.
    LostTailWithMarkerElsewhere,
    OlderCopy,
    InterruptedRestore,
    /// These bytes of the snapshot have a wrong bit, and all checksums fit.
    WrongInSnapshot(&'static [u8]),
    /// The byte at this offset of the snapshot's manifest has a wrong bit, and all checksums fit.
    WrongInManifest(usize),
    /// The log has a record that is not one of the protocol, and all checksums fit.
    UnknownRecord,
    /// The log's records come a second time, and all checksums fit.
    RepeatedRecords,
}

impl Case {
    fn apply(&self, lab: &Lab) {
        let dir = lab.node_dir(1);
        match self {
            Self::Nothing => {}
            Self::File(file, damage) => damage.apply(file),
            Self::LostTail => lose_tail(&dir),
            Self::LostTailWithMarkerElsewhere => {
                lose_tail(&dir);
                fs::rename(dir.with_extension("marker"), self.marker(lab)).unwrap();
            }
            Self::OlderCopy => {
                fs::remove_dir_all(&dir).unwrap();
                copy(&lab.dir.path().join("older"), &dir);
            }
            Self::InterruptedRestore => copy(&dir.join("restored"), &dir.join("restoring")),
            Self::WrongInSnapshot(bytes) => flip_in_snapshot(&dir, |_, piece| find(piece, bytes)),
            Self::WrongInManifest(offset) => {
                flip_in_snapshot(&dir, |number, _| (number == 0).then_some(*offset));
            }
            Self::UnknownRecord => append(&dir, |_| vec![Bytes::from_static(&[u8::MAX])]),
            Self::RepeatedRecords => append(&dir, |records| records),
        }
    }

    fn marker(&self, lab: &Lab) -> PathBuf {
        match self {
            Self::LostTailWithMarkerElsewhere => lab.dir.path().join("elsewhere"),
            _ => lab.node_dir(1).with_extension("marker"),
        }
    }

    /// Whether the node must start and vote; `None` if that depends on the file or the protocol.
    fn is_harmless(&self) -> Option<bool> {
        match self {
            Self::Nothing => Some(true),
            Self::File(..) | Self::RepeatedRecords => None,
            _ => Some(false),
        }
    }
}

fn find(content: &[u8], bytes: &[u8]) -> Option<usize> {
    content.windows(bytes.len()).position(|part| part == bytes)
}

fn lose_tail(dir: &Path) {
    let segment = dir.join("wal/0000000000000001.wal");
    let mut content = fs::read(&segment).unwrap();
    let write = find(&content, b"in-log").unwrap();
    let batch = content[..write].windows(4).rposition(|part| part == b"BTCH").unwrap();
    content[batch..].fill(0);
    fs::write(segment, content).unwrap();
}

fn open(dir: &Path) -> DataDir {
    let owner = read_identity(&RealDisk, dir).unwrap().unwrap();
    DataDir::open(Arc::new(RealDisk), dir, owner, WalOptions::with_segment_bytes(8 << 20), None, WallTime(0))
        .unwrap()
}

/// Writes the snapshot anew, with a wrong bit where `offset_in` says so, given the number and the content of a piece.
fn flip_in_snapshot(dir: &Path, offset_in: impl Fn(u32, &[u8]) -> Option<usize>) {
    let dir = open(dir);
    let snapshots = dir.open_snapshots().unwrap();
    let reader = snapshots.reader().unwrap().unwrap();
    let mut writer = snapshots.begin(reader.meta().clone()).unwrap();
    for number in 0..reader.meta().pieces {
        let mut piece = reader.piece(number).unwrap().to_vec();
        if let Some(offset) = offset_in(number, &piece) {
            piece[offset] ^= 2;
        }
        writer.put(number, &piece).unwrap();
    }
    writer.finish().unwrap();
}

/// Appends what `more` makes of the log's records.
fn append(dir: &Path, more: impl FnOnce(Vec<Bytes>) -> Vec<Bytes>) {
    let dir = open(dir);
    let (mut log, found) = dir.open_wal().unwrap();
    let records = log.reader().read(vec![found.records]).map(|record| record.unwrap().1).collect();
    let numbers = std::iter::successors(Some(found.next_lsn), |lsn| Some(lsn.next()));
    log.write(&numbers.zip(more(records)).collect::<Vec<_>>()).unwrap();
    log.sync().unwrap();
}

/// Whether node 1 opens its data, and trusts it enough to vote.
fn node_accepts(lab: &Lab, marker: &Path) -> bool {
    let dir = lab.node_dir(1);
    let mut command = lab.command(&["node", "--id", "1"]);
    command.arg("--config").arg(dir.with_file_name("cluster.toml")).arg("--data-dir").arg(&dir);
    let key = dir.with_file_name("keys").join("node-1.key");
    if key.exists() {
        command.arg("--key").arg(key);
    }
    let mut node =
        command.arg("--marker").arg(marker).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(node.stderr.take().unwrap()).lines().map(Result::unwrap);
    let verdict = lines.find(|line| line.contains("is an older copy") || line.contains("node 1 starts"));
    node.kill().unwrap();
    node.wait().unwrap();
    verdict.is_some_and(|line| line.contains("node 1 starts"))
}

fn tools_and_node_agree(protocol: &'static str) {
    let lab = cluster_with_all_files(protocol);
    let dir = lab.node_dir(1);
    copy(&dir, &lab.dir.path().join("older"));
    run(&lab, "cluster up --in-process --name lab").ok();
    lab.put("in-log", "2");
    lab.wait_until("converged");
    run(&lab, "cluster down").ok();
    let cluster_dir = lab.state_dir().join("lab");
    let intact = lab.dir.path().join("intact");
    copy(&cluster_dir, &intact);

    let mut cases = vec![
        Case::Nothing,
        Case::LostTail,
        Case::LostTailWithMarkerElsewhere,
        Case::OlderCopy,
        Case::InterruptedRestore,
        Case::WrongInSnapshot(b"in-snapshot"),
        // The format, and the revision.
        Case::WrongInManifest(0),
        Case::WrongInManifest(12),
        Case::UnknownRecord,
        Case::RepeatedRecords,
    ];
    for file in files(&dir).into_iter().chain([dir.with_extension("marker")]) {
        cases.extend(Damage::ALL.map(|damage| Case::File(file.clone(), damage)));
    }
    for case in cases {
        case.apply(&lab);
        let verify = run(&lab, &format!("wal verify {}", dir.display()));
        let doctor = run(&lab, &format!("doctor --data-dir {} --output json", dir.display())).json();
        let doctor_accepts = doctor["findings"].as_array().unwrap().iter().all(|it| it["storage"].is_null());
        let accepted = node_accepts(&lab, &case.marker(&lab));
        assert_eq!((verify.code == 0, doctor_accepts), (accepted, accepted), "{case:?}: {verify:#?}");
        assert!(case.is_harmless().is_none_or(|is_harmless| is_harmless == accepted), "{case:?}");
        for path in [&dir, &dir.with_extension("marker")] {
            let _ = fs::remove_dir_all(path).or_else(|_| fs::remove_file(path));
            copy(&intact.join(path.file_name().unwrap()), path);
        }
    }
}

#[test]
fn the_tools_agree_with_a_raft_node_about_each_kind_of_damage() {
    tools_and_node_agree("raft");
}

#[test]
fn the_tools_agree_with_a_pbft_replica_about_each_kind_of_damage() {
    tools_and_node_agree("pbft");
}
