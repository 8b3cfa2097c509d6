//! The JSON of `status`, which scripts rely on: see `docs/reference/stability.md`.
//!
//! The types here are separate from those that the program works with, so that a new or renamed field of a node's
//! report does not change the output. Each node has the same fields, which are null or empty if the node does not answer.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::path::Path;

use consensusctl_core::{Attack, NodeId, Role};
use consensusctl_telemetry::{
    AlarmReport, ConfigurationReport, NodeStatus, Standing, StorageFault, Totals, Version,
};
use serde::ser::Error as _;
use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use super::types::{ClusterStatus, ConvictedNode, ObservedNode, SuspectedNode};
use super::{Finding, Health};
use crate::{NodeState, Partition};

#[derive(Serialize)]
struct ClusterJson<'a> {
    name: &'a str,
    protocol: &'a str,
    tolerates: u64,
    leader: Option<NodeId>,
    health: Health,
    healthy: bool,
    tolerates_more: Option<u64>,
    findings: &'a [Finding],
    headline: &'a str,
    why: &'a [String],
    partition: &'a Partition,
    warnings: &'a [String],
    convicted: &'a [ConvictedNode],
    suspicions: &'a [SuspectedNode],
    configuration: Option<&'a ConfigurationReport>,
    nodes: &'a [ObservedNode],
}

#[derive(Serialize)]
struct NodeJson<'a> {
    id: NodeId,
    name: Option<&'a str>,
    address: &'a str,
    client_address: &'a str,
    member_role: Option<Standing>,
    state: NodeState,
    reachable: bool,
    pid: Option<u32>,
    log: Option<&'a Path>,
    why: &'a [String],
    cut_off_from: &'a [NodeId],
    attack: Option<&'a Attack>,

    role: Option<Role>,
    epoch: Option<u64>,
    planned_epochs: Option<u64>,
    leader: Option<NodeId>,
    last: Option<u64>,
    committed: Option<u64>,
    applied: Option<u64>,
    behind: Option<u64>,
    snapshot: Option<u64>,
    digest: Option<&'a str>,
    digest_at: Option<u64>,
    needs_key: Option<bool>,
    details: BTreeMap<Cow<'static, str>, u64>,

    revision: Option<i64>,
    compacted: Option<i64>,
    store_bytes: Option<u64>,
    quota_bytes: Option<u64>,
    auth_enabled: Option<bool>,
    alarms: &'a [AlarmReport],

    version: Option<&'a Version>,
    incarnation: Option<u64>,
    restarts: Option<u64>,
    certificate_days: Option<u64>,
    disk_full: Option<bool>,
    quarantine: Option<&'a StorageFault>,
    counters: Option<&'a Totals>,
}

/// A node's stable fields, and the rest of its report.
#[derive(Serialize)]
struct WithReport<'a> {
    #[serde(flatten)]
    stable: NodeJson<'a>,
    /// The node's measurements, peers, limits and settings, for debugging. Scripts cannot rely on these fields.
    report: Option<Map<String, Value>>,
}

/// The fields of a node's report that the status of the cluster replaces.
const CLUSTER_FIELDS: [&str; 5] = ["blocked", "cluster_id", "cluster_name", "protocol", "configuration"];

/// The fields of `report` that the output does not have elsewhere.
fn remainder(report: &NodeStatus, stable: &NodeJson<'_>) -> serde_json::Result<Map<String, Value>> {
    let stable = serde_json::to_value(stable)?;
    let mut fields: Map<String, Value> = serde_json::from_value(serde_json::to_value(report)?)?;
    fields.retain(|name, _| stable.get(name).is_none() && !CLUSTER_FIELDS.contains(&name.as_str()));
    Ok(fields)
}

impl Serialize for ClusterStatus {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let json = ClusterJson {
            name: &self.name,
            protocol: &self.protocol,
            tolerates: self.tolerates,
            leader: self.leader,
            health: self.health,
            healthy: self.healthy,
            tolerates_more: self.tolerates_more,
            findings: &self.findings,
            headline: &self.headline,
            why: &self.why,
            partition: &self.partition,
            warnings: &self.warnings,
            convicted: &self.convicted,
            suspicions: &self.suspicions,
            configuration: self.configuration.as_ref(),
            nodes: &self.nodes,
        };
        json.serialize(serializer)
    }
}

impl Serialize for ObservedNode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let report = self.report.as_ref();
        let replica = self.replica();
        let json = NodeJson {
            id: self.id,
            name: self.name.as_deref(),
            address: &self.address,
            client_address: self.client_address(),
            member_role: self.standing,
            state: self.state,
            reachable: self.reachable,
            pid: self.pid,
            log: self.log.as_deref(),
            why: &self.why,
            cut_off_from: &self.cut_off_from,
            attack: self.attack.as_ref(),

            role: self.role(),
            epoch: self.epoch(),
            planned_epochs: replica.map(|replica| replica.planned_epochs),
            leader: self.leader(),
            last: self.last(),
            committed: self.committed(),
            applied: self.applied(),
            behind: self.behind,
            snapshot: replica.map(|replica| replica.snapshot),
            digest: self.digest(),
            digest_at: self.digest_at(),
            needs_key: replica.map(|replica| replica.needs_key),
            details: replica.map_or_default(|replica| replica.details.clone()),

            revision: report.map(|report| report.revision),
            compacted: report.map(|report| report.compacted),
            store_bytes: report.map(|report| report.store_bytes),
            quota_bytes: report.map(|report| report.quota_bytes),
            auth_enabled: report.map(|report| report.auth_enabled),
            alarms: report.map_or(&[], |report| &report.alarms),

            version: report.map(|report| &report.version),
            incarnation: report.map(|report| report.incarnation),
            restarts: report.map(|report| report.restarts),
            certificate_days: report.and_then(|report| report.certificate_days),
            disk_full: report.map(|report| report.disk_full),
            quarantine: self.quarantine(),
            counters: report.map(|report| &report.counters),
        };
        let report = report.map(|report| remainder(report, &json)).transpose().map_err(S::Error::custom)?;
        WithReport { stable: json, report }.serialize(serializer)
    }
}
