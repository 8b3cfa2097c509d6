//! What the web UI can do: everything that breaks or heals a cluster, single reads and writes, and a few
//! [commands](UiCommand).

use std::time::Duration;

use consensusctl_client::{Consistency, Options};
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{Cluster, Connector, Error, Fault, HeldEvidence, Result, collect_evidence};
use consensusctl_core::NodeId;
use consensusctl_kv::{DeleteRangeRequest, PutRequest, RangeRequest};
use consensusctl_telemetry::scene::Charge;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::time::Instant;

use super::commands::UiCommand;

/// How long a read or write may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A request from the web UI that the server carries out itself, because it is not a supervisor request.
#[derive(Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
enum DirectAction {
    /// Write a key through a node.
    Put { node: NodeId, key: String, value: String },
    /// Read a key through a node.
    Get { node: NodeId, key: String },
    /// Delete a key through a node.
    Delete { node: NodeId, key: String },
    /// Hand leadership to a node.
    Lead { id: NodeId },
    /// End all faults and attacks, and let all nodes run.
    Heal,
}

/// The response to a request of the web UI that has succeeded.
#[derive(Serialize)]
pub(super) struct Done {
    /// The command lines that are equivalent to the action which the user requested in the web UI.
    commands: Vec<String>,
    /// The result, in words.
    text: Option<String>,
}

/// Parses `body` as a JSON request from the web UI, and performs it on `cluster`.
pub(super) async fn act(cluster: &mut Cluster, body: &[u8]) -> Result<Done> {
    let invalid = |error: serde_json::Error| Error::usage(format!("invalid request: {error}"));
    let body: &RawValue = serde_json::from_slice(body).map_err(invalid)?;
    if let Ok(own) = serde_json::from_str(body.get()) {
        return act_alone(cluster, own).await;
    }
    if let Ok(command) = serde_json::from_str::<UiCommand>(body.get()) {
        let (line, said) = command.run(cluster).await?;
        return Ok(Done { commands: vec![line], text: Some(said) });
    }
    // Of all requests to a supervisor, the web UI may send only faults.
    let fault: Fault = serde_json::from_str(body.get())
        .map_err(|error| Error::usage(format!("the web UI cannot do this: {error}")))?;
    let command = cluster.command(&fault.to_string()).to_string();
    cluster.inject(fault).await?;
    Ok(Done { commands: vec![command], text: None })
}

async fn act_alone(cluster: &mut Cluster, request: DirectAction) -> Result<Done> {
    match request {
        DirectAction::Heal => heal(cluster).await,
        DirectAction::Lead { id } => {
            // Only the leader can hand over.
            let status = cluster.status(false).await?;
            let leader = status.nodes.iter().find(|node| Some(node.id) == status.leader);
            let leader = leader.ok_or_else(|| Error::failed("no node leads that could hand over"))?;
            let client = cluster.access().control_client(&leader.address).map_err(failed)?;
            let leader = client.transfer_leadership(Some(id)).await.map_err(failed)?;
            Ok(Done { commands: Vec::new(), text: Some(format!("node {leader} leads")) })
        }
        DirectAction::Put { node, key, value } => {
            let command = ("kv put", vec![key.clone(), value.clone()]);
            let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
            let client = client(cluster, node).await?;
            let began = Instant::now();
            let revision = explained(cluster, client.put(put).await).await?.revision;
            Ok(done(cluster, command, began, &format!("written at revision {revision}")))
        }
        DirectAction::Get { node, key } => {
            let command = ("kv get", vec![key.clone()]);
            let range = RangeRequest { key: key.into(), ..RangeRequest::default() };
            let client = client(cluster, node).await?;
            let began = Instant::now();
            let range = client.get(range, Consistency::Linearizable).await;
            let range = explained(cluster, range.map_err(consensusctl_client::Error::of_read)).await?;
            let text = match range.kvs.first() {
                Some(kv) => String::from_utf8_lossy(&kv.value).into_owned(),
                None => "no such key".to_owned(),
            };
            Ok(done(cluster, command, began, &text))
        }
        DirectAction::Delete { node, key } => {
            let command = ("kv del", vec![key.clone()]);
            let delete = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
            let client = client(cluster, node).await?;
            let began = Instant::now();
            let deleted = explained(cluster, client.delete(delete).await).await?.deleted;
            Ok(done(cluster, command, began, if deleted > 0 { "deleted" } else { "no such key" }))
        }
    }
}

fn done(cluster: &Cluster, (command, words): (&str, Vec<String>), began: Instant, text: &str) -> Done {
    let took = began.elapsed().as_secs_f64() * 1e3;
    let command = cluster.command(command).args(words).to_string();
    Done { commands: vec![command], text: Some(format!("{text} ({took:.1} ms)")) }
}

/// A client that asks only this node, so that the user can see what the node does. The client opens no session, which
/// would be a write of its own.
pub(super) async fn client(cluster: &mut Cluster, node: NodeId) -> Result<consensusctl_client::Client> {
    let status = cluster.status(false).await?;
    let node = status.node(node).ok_or_else(|| Error::usage("there is no such node"))?;
    let connector = Connector::to_any_node(vec![node.client_address().to_owned()], cluster.access().clone());
    connector
        .connect(Options { timeout: REQUEST_TIMEOUT, sessions: false, ..Options::default() })
        .await
        .map_err(failed)
}

/// Extends the error of a failed request with the cluster's status, and with whether the request had an effect.
async fn explained<T>(
    cluster: &mut Cluster,
    result: std::result::Result<T, consensusctl_client::Error>,
) -> Result<T> {
    let error = match result {
        Ok(done) => return Ok(done),
        Err(error) => error,
    };
    let effect = if error.never_executed() {
        "nothing was done"
    } else {
        "it may have been done, or may still be: read the key before you try again"
    };
    let cluster = cluster.status(false).await?;
    Err(Error::failed(format!("{effect} ({})", error.of_one_node()))
        .hint(format!("the cluster: {}", cluster.headline)))
}

#[expect(clippy::needless_pass_by_value, reason = "the signature that map_err expects")]
pub(super) fn failed(error: consensusctl_client::Error) -> Error {
    Error::failed(error.to_string())
}

async fn heal(cluster: &mut Cluster) -> Result<Done> {
    let commands: Vec<String> =
        cluster.heal().await?.iter().map(|words| cluster.command(words).to_string()).collect();
    let text = commands.is_empty().then(|| "there was nothing to heal".to_owned());
    Ok(Done { commands, text })
}

/// The evidence that the nodes hold, verified.
pub(super) async fn evidence(mut cluster: Cluster) -> Result<Vec<Charge>> {
    let config = ClusterConfig::load(&cluster.required_file()?)?;
    let held = collect_evidence(&config, &mut cluster, |_| {}).await?;
    Ok(held
        .into_iter()
        .map(|HeldEvidence { evidence, nodes }| Charge::new(evidence.judgement, nodes))
        .collect())
}
