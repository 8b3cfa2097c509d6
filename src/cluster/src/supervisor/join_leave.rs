//! Starting the nodes that join a cluster, and stopping those that have left. The nodes themselves decide who is a
//! member.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::{NodeId, PublicKey};
use consensusctl_server::registry::verify_data_dir;
use consensusctl_telemetry::ConfigurationReport;
use consensusctl_wal::{Identity, RealDisk, clean, file_owners, in_use, is_spent, small_file_owner};
use tokio::time::Instant;

use super::operations::{POLL_INTERVAL, Progress};
use super::plan::check_addresses;
use crate::config::{ClusterConfig, Draft, MAX_NODES, MemberConfig};
use crate::faults::node_list;
use crate::observe::proven::proven_members;
use crate::os::files::{remove_if_there, replace};
use crate::os::ports::next_free;
use crate::pki::certificates::{CertificateTerms, certificate_file, certify_node};
use crate::pki::keys;
use crate::{ClusterStatus, Error, KillSignal, ObservedNode, Result, Supervisor, foreign_file};

/// How long to wait until the others have elected a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);

impl Supervisor {
    /// Starts new nodes with empty data directories, which wait until the cluster adds them. A node without an address
    /// gets the next free port. Nodes that exist already are started if they are down.
    pub(crate) async fn add_nodes(
        self: &Arc<Self>,
        nodes: BTreeMap<NodeId, Option<String>>,
        progress: Progress<'_>,
    ) -> Result<()> {
        self.require_reconfigurable()?;
        let mut config = self.config()?;
        config.keep_bootstrap_members();
        let mut new: Vec<MemberConfig> = Vec::new();
        let ids: BTreeSet<NodeId> = nodes.keys().copied().collect();
        for (id, address) in nodes.into_iter().filter(|(id, _)| config.member(*id).is_none()) {
            let host = config.members.first().map_or("127.0.0.1", MemberConfig::host);
            let taken = config.members.iter().chain(&new).map(|member| member.address.as_str());
            let address = match address {
                Some(address) => address,
                None => next_free(host, taken)?,
            };
            new.push(MemberConfig::new(id, address));
        }
        if config.members.len() + new.len() > MAX_NODES {
            return Err(Error::usage(format!("a cluster can have at most {MAX_NODES} nodes")));
        }
        let started: BTreeSet<NodeId> = new.iter().map(|member| member.id).collect();
        check_addresses(&new).map_err(|error| error.hint("choose another address for the new node"))?;
        if !new.is_empty() {
            let terms = CertificateTerms::like(&config.members, self.setup.dir.path());
            new.iter()
                .filter(|_| self.setup.config.pki.is_none())
                .try_for_each(|member| certify_node(self.setup.dir.path(), member, &terms))?;
            config.members.extend(new);
            config.members.sort_by_key(|member| member.id);
            if config.entry().signs {
                keys::complete(&mut config, &self.setup.dir)?;
            }
            self.save(&config)?;
            self.set_members(&config);
        }
        let failed = self.start(&ids).await;
        self.all_started(&failed, ids.len())?;
        self.has_joined(&ids);
        if !started.is_empty() {
            progress(format!("started {}", node_list(&started)));
        }
        Ok(())
    }

    /// Stops nodes that are no longer members, and deletes their data.
    pub(crate) async fn remove_nodes(&self, ids: &BTreeSet<NodeId>, progress: Progress<'_>) -> Result<()> {
        self.require_reconfigurable()?;
        let members = self.members_now().await?;
        let ids: BTreeSet<NodeId> = ids.iter().copied().filter(|id| self.ids().contains(id)).collect();
        if let Some(member) = ids.iter().find(|id| members.get(**id).is_some()) {
            return Err(Error::failed(format!("node {member} is still a member of the cluster")));
        }
        self.end(&ids, KillSignal::Term, "removed from the cluster").await?;
        let mut config = self.config()?;
        config.keep_bootstrap_members();
        config.members.retain(|member| !ids.contains(&member.id));
        self.save(&config)?;
        self.set_members(&config);
        for id in ids {
            let dir = self.setup.dir.node_dir(id);
            if !clean_if_owned(&dir, &config.identity_of(id))? {
                progress(format!("kept {}, because it has files of another owner", dir.display()));
            }
            remove_if_there(&certificate_file(self.setup.dir.path(), id))?;
            if self.refuse_foreign_marker(id).is_ok() {
                remove_if_there(&self.setup.dir.node_marker(id))?;
            }
            remove_if_there(&self.setup.dir.key(id))?;
        }
        Ok(())
    }

    /// Recovers node `id` by restarting it with an empty data directory.
    ///
    /// The old directory is renamed, not deleted. The node counts towards quorums again once the other nodes have
    /// brought it up to date. As an exception, a node that only needs a new signing key keeps its data.
    pub(crate) async fn recover_node(self: &Arc<Self>, id: NodeId, progress: Progress<'_>) -> Result<()> {
        self.require_reconfigurable()?;
        let one = BTreeSet::from([id]);
        let status = self.require_quorum_without(id).await?;
        let dir = self.setup.dir.node_dir(id);
        let owner = self.setup.config.identity_of(id);
        refuse_foreign_directory(&dir, &owner)?;
        self.refuse_foreign_marker(id)?;
        self.end(&one, KillSignal::Term, "stopped by `member recover`").await?;
        let key = self.config()?.member(id).and_then(|member| member.public_key);
        let keeps_data = status.node(id).is_some_and(ObservedNode::needs_key)
            || key.is_some_and(|key| is_repaired(&dir, &owner, &key));
        if dir.exists() && !keeps_data {
            if in_use(&RealDisk, &dir)? {
                return Err(Error::failed(format!("{} is in use by another process", dir.display())));
            }
            let kept = place_for_lost_data(&dir, &owner)?;
            fs::rename(&dir, &kept).map_err(|error| Error::at("cannot rename", &dir, &error))?;
            progress(format!("moved the old data of node {id} to {}", kept.display()));
        }
        if self.setup.config.entry().signs {
            // It has forgotten what it signed, so it must not sign with the same key again.
            let mut config = self.config()?;
            config.keep_bootstrap_members();
            let file = self.setup.dir.key(id);
            let key = keys::create_key(&keys::successor_of(&file), id)?;
            if let Some(member) = config.members.iter_mut().find(|member| member.id == id) {
                member.public_key = Some(key);
                member.key_file = None;
            }
            self.save(&config)?;
            keys::secret_of(&config, id, &file)?;
            self.set_members(&config);
        }
        remove_if_there(&self.setup.dir.node_marker(id))?;
        self.state().slots.entry(id).and_modify(|slot| slot.joins = true);
        let failed = self.start(&one).await;
        self.all_started(&failed, 1)?;
        self.has_joined(&one);
        let with = if keeps_data { "its data and a new key" } else { "an empty data directory" };
        progress(format!("started node {id} with {with}"));
        Ok(())
    }

    fn refuse_foreign_marker(&self, id: NodeId) -> Result<()> {
        let marker = self.setup.dir.node_marker(id);
        match small_file_owner(&RealDisk, &marker) {
            Some(found) if found != self.setup.config.identity_of(id) => {
                Err(foreign_file(&marker, &found).hint("move that file away first"))
            }
            _ => Ok(()),
        }
    }

    /// Replaces the configuration file, unless the new configuration would not be valid.
    fn save(&self, config: &ClusterConfig) -> Result<()> {
        let text = config.to_toml();
        Draft::parse(&text, &self.setup.dir.config(), None)?;
        replace(&self.setup.dir.config(), &text)
    }

    fn require_reconfigurable(&self) -> Result<()> {
        let entry = self.setup.config.entry();
        if entry.reconfigurable {
            return Ok(());
        }
        Err(Error::usage(format!("the members of a {} cluster cannot be changed", entry.name)))
    }

    /// Polls the cluster's status until `settled` accepts it or `ELECTION_TIMEOUT` has passed. Returns the last status
    /// in either case.
    async fn after_election(&self, settled: impl Fn(&ClusterStatus) -> bool) -> ClusterStatus {
        let mut collector = self.collector();
        let limit = Instant::now() + ELECTION_TIMEOUT;
        loop {
            let status = collector.collect(&self.info().into(), false).await;
            if settled(&status) || Instant::now() >= limit {
                return status;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The members, as the leader knows them, or as they can be proved under BFT.
    async fn members_now(&self) -> Result<ConfigurationReport> {
        // A leader that has just removed itself leaves an election behind.
        let status =
            self.after_election(|status| status.entry().signs || status.configuration.is_some()).await;
        if status.entry().signs {
            let proven = proven_members(&self.config()?, &self.access(), &status).await;
            return proven.map(|proven| (&proven.configuration).into()).map_err(|why| {
                Error::unreachable(format!("no quorum can prove who the members are: {why}"))
                    .hint("start the nodes that are down")
            });
        }
        status.configuration.ok_or_else(|| {
            Error::unreachable(format!("there is no leader: {}", status.why.join("; ")))
                .hint("start the nodes that are down")
        })
    }

    /// Checks that the cluster has a quorum without node `id`, and returns the cluster's status.
    ///
    /// If that node was the leader, first waits for the other nodes to elect a new one.
    async fn require_quorum_without(&self, id: NodeId) -> Result<ClusterStatus> {
        let status = self.after_election(|status| status.has_quorum_without(id)).await;
        if status.has_quorum_without(id) {
            return Ok(status);
        }
        Err(Error::failed(format!(
            "node {id} cannot be recovered: the remaining nodes cannot form a quorum, so its data may be the only copy of some \
             writes"
        ))
        .hint(status.how_to_do_without(id)))
    }
}

/// Whether the data directory `dir` passes verification, but is marked as having lost records of messages signed with
/// `key`.
///
/// `wal repair` can leave a directory in this state.
fn is_repaired(dir: &Path, owner: &Identity, key: &PublicKey) -> bool {
    is_spent(&RealDisk, dir, key).unwrap_or(false)
        && verify_data_dir(dir, Some(owner)).is_ok_and(|report| report.problems.is_empty())
}

/// Fails if `dir` contains files of another node, and none of `owner`.
///
/// Such a directory must not be moved aside, because the other node would no longer find its data.
fn refuse_foreign_directory(dir: &Path, owner: &Identity) -> Result<()> {
    let owners = file_owners(&RealDisk, dir);
    match owners.values().next() {
        Some(other) if owners.values().all(|found| found != owner) => {
            Err(foreign_file(dir, other).hint("move that directory away first"))
        }
        _ => Ok(()),
    }
}

/// Returns a free path next to the data directory `dir`, to which its contents can be moved. May delete data that the
/// same node moved aside earlier.
fn place_for_lost_data(dir: &Path, owner: &Identity) -> Result<PathBuf> {
    let mut place = dir.with_file_name(format!("node-{}-lost", owner.node));
    let mut number = 1;
    while !clean_if_owned(&place, owner)? {
        number += 1;
        place.set_file_name(format!("node-{}-lost-{number}", owner.node));
    }
    Ok(place)
}

/// Removes a data directory, unless a file in it has another owner. Returns whether the data is gone.
fn clean_if_owned(dir: &Path, owner: &Identity) -> Result<bool> {
    let is_owned = file_owners(&RealDisk, dir).values().all(|found| found == owner);
    if is_owned && dir.exists() {
        clean(&RealDisk, dir)?;
    }
    Ok(is_owned)
}
