//! [`RestoredCluster`]: what `etcdutl snapshot restore` has written into the log of a new data directory.
//!
//! The directory's database has all data only if etcd has never run on the directory. etcd's log shows that. `etcdutl`
//! writes one entry of term 1 for each member, and then a record that a snapshot covers these entries. A running etcd adds
//! entries of later terms before it acknowledges any write.

use std::io::{self, Read};

use prost::Message;
use serde::Deserialize;

use super::bolt::damaged;

/// The kinds of records in etcd's log.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const SNAPSHOT: i64 = 5;

/// The kind of an entry that changes the members.
const CONF_CHANGE: i32 = 1;

/// The most bytes of a log that are read. The log of `etcdutl` has a few hundred bytes for each member.
const MAX_LOG_BYTES: u64 = 1 << 20;

/// The cluster for which `etcdutl` has made a data directory.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RestoredCluster {
    /// The id that etcd would give the cluster. It follows from the token and the peer URLs.
    pub cluster_id: u64,
    /// etcd's id of the member that owns the directory.
    pub own_id: u64,
    /// All members.
    pub members: Vec<RestoredMember>,
}

/// A member of a [`RestoredCluster`].
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub struct RestoredMember {
    /// etcd's id of the member.
    pub id: u64,
    /// The member's name.
    #[serde(default)]
    pub name: String,
    /// The URLs at which its peers reach the member.
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
}

impl RestoredCluster {
    /// Reads the first file of etcd's log. Returns `None` unless the log is as `etcdutl` has left it.
    pub fn read(log: impl Read) -> io::Result<Option<Self>> {
        let mut bytes = Vec::new();
        log.take(MAX_LOG_BYTES).read_to_end(&mut bytes)?;
        let mut rest = &bytes[..];
        let mut cluster = Self::default();
        let mut covered = 0;
        while let Some((frame, after)) = rest.split_first_chunk().filter(|(frame, _)| **frame != [0; 8]) {
            // The highest byte has the length of the padding.
            let frame = u64::from_le_bytes(*frame);
            let length = (frame << 8 >> 8) as usize;
            let padding = (frame >> 56 & 7) as usize;
            let Some((record, after)) = after.split_at_checked(length) else { return Ok(None) };
            rest = after.get(padding..).unwrap_or_default();
            let Record { kind, data } = Record::decode(record).map_err(damaged)?;
            match kind {
                METADATA => {
                    let Metadata { node_id, cluster_id } = Metadata::decode(&*data).map_err(damaged)?;
                    cluster.own_id = node_id;
                    cluster.cluster_id = cluster_id;
                }
                ENTRY => {
                    let Entry { kind: CONF_CHANGE, term: 1, data } =
                        Entry::decode(&*data).map_err(damaged)?
                    else {
                        return Ok(None);
                    };
                    let ConfChange { context } = ConfChange::decode(&*data).map_err(damaged)?;
                    cluster.members.push(serde_json::from_slice(&context).map_err(damaged)?);
                }
                SNAPSHOT => covered = Snapshot::decode(&*data).map_err(damaged)?.index,
                _ => {}
            }
        }
        Ok((covered > 0 && covered == cluster.members.len() as u64).then_some(cluster))
    }
}

/// etcd's `walpb.Record`.
#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// etcd's `etcdserverpb.Metadata`.
#[derive(Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    node_id: u64,
    #[prost(uint64, tag = "2")]
    cluster_id: u64,
}

/// etcd's `raftpb.Entry`.
#[derive(Message)]
struct Entry {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

/// etcd's `raftpb.ConfChange`.
#[derive(Message)]
struct ConfChange {
    /// The new member, as JSON.
    #[prost(bytes = "vec", tag = "4")]
    context: Vec<u8>,
}

/// etcd's `walpb.Snapshot`.
#[derive(Message)]
struct Snapshot {
    #[prost(uint64, tag = "1")]
    index: u64,
}
