//! Decides which member of which cluster a node is, and gives a new node its first data.
//!
//! "The first start" in `docs/reference/etcd-flags.md` lists the cases.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use consensusctl_core::{DataId, NodeId, Sha256};
use consensusctl_engine::{Backup, Salvage};
use consensusctl_kv::Store;
use consensusctl_net::tls::Credentials;
use consensusctl_node::{Objection, new_data_id, wall_time};
use consensusctl_server::etcd_snapshot::RestoredCluster;
use consensusctl_server::registry;
use consensusctl_telemetry::Advertised;
use consensusctl_wal::{RealDisk, directory_owner};

use super::directory::{Contents, EtcdDir, Identity};
use super::join::{check_no_original, join};
use super::marker_link::MarkerLink;
use super::urls::{NodeUrls, Url, member_address};
use super::{CheckBackup, EtcdFlags};
use crate::backup::restore_from;
use crate::config::{ClusterConfig, MemberConfig, new_cluster_id};
use crate::{
    Error, FirstStarts, RestoreTarget, Result, RevisionBump, StateDir, read_backup, read_unverified_backup,
    salvage,
};

/// The highest `--bump-revision` that is applied, which leaves room for all later writes.
const MAX_BUMP: u64 = 1 << 52;

/// The peer URLs of the members of a new cluster, by name.
type Founders = BTreeMap<String, Vec<Url>>;

/// A node without data, and what it knows about its cluster.
pub(super) struct NewNode {
    pub(super) identity: Identity,
    pub(super) advertised: BTreeMap<NodeId, Advertised>,
}

impl NewNode {
    /// The member `own` of a new cluster. If there are several founders, the cluster's id follows from them and `token`.
    fn founder(founders: &Founders, own: &str, token: &str) -> std::result::Result<Self, String> {
        let position =
            founders.keys().position(|name| name == own).ok_or_else(|| format!("it lacks --name={own}"))?;
        let mut members = BTreeMap::new();
        let mut advertised = BTreeMap::new();
        let mut seed = token.to_owned();
        for (id, (name, urls)) in (1..).map(NodeId).zip(founders) {
            let address = member_address(urls);
            if founders.len() > 1 && urls.iter().all(|url| url.is_unix) {
                return Err(format!("the other members cannot call {name} at a Unix socket"));
            }
            if members.values().any(|other| *other == address) {
                return Err(format!("two members have the address {address}"));
            }
            seed.extend(["\0", name, "=", &address]);
            members.insert(id, address);
            let peer_urls = urls.iter().map(Url::to_string).collect();
            advertised
                .insert(id, Advertised { name: Some(name.clone()), peer_urls, ..Advertised::default() });
        }
        let is_alone = founders.len() == 1;
        let derived = Sha256::digest(seed.as_bytes()).0.first_chunk().copied().map_or(0, u64::from_be_bytes);
        let identity = Identity {
            // TOML's integers are signed.
            cluster_id: if is_alone { new_cluster_id() } else { (derived >> 1).max(1) },
            id: NodeId::from_position(position),
            members,
            created_ms: is_alone.then(|| wall_time().0),
            replaced_cluster: None,
            is_still_forced: false,
        };
        Ok(Self { identity, advertised })
    }

    /// Puts the node into `dir`, without data.
    fn begin_empty(self, dir: &EtcdDir) -> Result<Identity> {
        dir.begin(&self.identity, &self.advertised, |_| Ok(())).map(|()| self.identity)
    }

    /// Puts the node into `dir`, with the data of `backup`. Returns the backup's warnings.
    fn begin_with(
        &self,
        dir: &EtcdDir,
        backup: Backup<Store>,
        bump: RevisionBump,
        first_starts: &FirstStarts,
    ) -> Result<Vec<String>> {
        dir.begin(&self.identity, &self.advertised, |data_dir| {
            dir.note_restore()?;
            let target = RestoreTarget { id: self.identity.id, data_dir, key_file: None };
            restore_from(backup, &cluster_of(&self.identity), &[target], bump, first_starts)
        })
    }
}

/// The configuration of the cluster in `identity`, with default settings.
pub(super) fn cluster_of(identity: &Identity) -> ClusterConfig {
    ClusterConfig {
        cluster_id: identity.cluster_id,
        created_ms: identity.created_ms,
        members: identity.members.iter().map(|(id, address)| MemberConfig::new(*id, address)).collect(),
        ..ClusterConfig::defaults(registry::default_protocol())
    }
}

/// The error for a node that has data of its own, and has heard the objection of the member at `address`.
fn refuse_second_cluster(dir: &EtcdDir, address: &str) -> Error {
    let path = dir.path.display();
    Error::usage(format!(
        "{path} has a second cluster: it was founded or restored in the place of a member of the cluster of {address}"
    ))
    .hint(format!(
        "to rejoin that cluster, move {path}/member aside; to keep the second cluster, stop the members of the first, and \
         remove {}; then start without --restore",
        dir.objection_file().display()
    ))
}

impl EtcdFlags {
    /// Returns who the node in `dir` is. If the node has yet to create its data, also returns the id for that data.
    pub(super) async fn identify(
        &mut self,
        dir: &EtcdDir,
        urls: &NodeUrls,
        credentials: &Credentials,
        state: Option<&StateDir>,
        check_backup: CheckBackup<'_>,
    ) -> Result<(Identity, Option<DataId>)> {
        let is_joining = match self.text("initial-cluster-state") {
            "new" => false,
            "existing" => true,
            _ => return Err(self.invalid("initial-cluster-state", "use `new` or `existing`")),
        };
        let is_restoring = !self.text("restore").is_empty();
        if !is_restoring && !self.text("bump-revision").is_empty() {
            return Err(self.invalid("bump-revision", "it needs --restore"));
        }
        let identity = match dir.contents()? {
            Contents::Empty | Contents::PartlyRestored if is_joining => {
                return self.join(dir, BTreeSet::new(), urls, credentials).await;
            }
            Contents::PartlyRestored if !is_restoring => {
                let path = dir.path.display();
                return Err(Error::usage(format!("the restore into {path} did not finish")).hint(format!(
                    "repeat it with --restore; to start empty instead, remove {path}/member"
                )));
            }
            Contents::Empty | Contents::PartlyRestored => {
                let founder = self.as_founder(urls)?;
                let link = state.map(|state| MarkerLink::new(self, dir, urls, state));
                let witnesses = link.map_or(Ok(BTreeSet::new()), |link| link.witnesses())?;
                // A founder asks the other founders in any case, but would not wait for members that joined later.
                if !witnesses.is_subset(&founder.identity.members.values().cloned().collect()) {
                    return self.join(dir, witnesses, urls, credentials).await;
                }
                if !is_restoring {
                    return Ok((founder.begin_empty(dir)?, Some(DataId::BOOTSTRAP)));
                }
                self.restore(dir, founder, state, check_backup)?
            }
            Contents::Objected(Objection { address, has_data: true }) => {
                return Err(refuse_second_cluster(dir, &address));
            }
            _ if is_restoring => {
                return Err(Error::usage(format!(
                    "{} is not empty; nothing was restored",
                    dir.path.display()
                ))
                .hint(
                    "--restore is for one start, with an empty directory and a new --initial-cluster-token",
                ));
            }
            Contents::Objected(Objection { address, has_data: false }) => {
                return self.join(dir, [address].into(), urls, credentials).await;
            }
            Contents::Restored(cluster) => self.adopt(dir, &cluster)?,
            Contents::Node(identity) if self.is_set("force-new-cluster") => {
                self.force(dir, urls, identity, state)?
            }
            Contents::Node(Some(identity)) if identity.is_still_forced => {
                let identity = Identity { is_still_forced: false, ..identity };
                dir.update(&identity).map(|()| identity)?
            }
            Contents::Node(Some(identity)) => identity,
            Contents::Node(None) => {
                return Err(Error::usage(format!("{} no longer says which member it belongs to", dir.path.display())).hint(
                    "empty it, and start with --initial-cluster-state existing; if no other member is left, start with \
                     --force-new-cluster instead",
                ));
            }
        };
        // The cases that have returned above have no data, and so are no copy.
        check_no_original(dir, &identity, credentials).await?;
        Ok((identity, None))
    }

    /// Joins the cluster of the members in `--initial-cluster`, and of those that are `known` to remember this node.
    async fn join(
        &self,
        dir: &EtcdDir,
        mut known: BTreeSet<String>,
        urls: &NodeUrls,
        credentials: &Credentials,
    ) -> Result<(Identity, Option<DataId>)> {
        if !self.text("restore").is_empty() {
            let error =
                Error::usage("--restore is for a new cluster, but this node is a member of one that exists");
            return Err(error.hint(
                "to join that cluster, leave out --restore; to replace it, stop its members, and pass \
                 --initial-cluster-state new with a new --initial-cluster-token",
            ));
        }
        let without_quorum = if known.is_empty() {
            "if the cluster is new, start all members with an empty --data-dir and --initial-cluster-state new"
        } else {
            "if too few are left, restart one with --force-new-cluster; to give the cluster and its data up, stop them, \
             empty --data-dir, and pass a new --initial-cluster-token"
        };
        known.extend(self.initial_cluster()?.values().map(|urls| member_address(urls)));
        let node = join(known, urls, credentials, without_quorum).await?;
        Ok((node.begin_empty(dir)?, Some(new_data_id())))
    }

    /// This node as a founder of the cluster in `--initial-cluster`.
    fn as_founder(&self, urls: &NodeUrls) -> Result<NewNode> {
        let own = self.text("name");
        let mut founders = self.initial_cluster()?;
        if founders.is_empty() {
            founders.insert(own.to_owned(), urls.for_peers.clone());
        }
        let is_elsewhere = |listed: &Vec<Url>| member_address(listed) != member_address(&urls.for_peers);
        if founders.len() > 1 && founders.get(own).is_some_and(is_elsewhere) {
            let why = format!("the URL of {own} is not that in --initial-advertise-peer-urls");
            return Err(self.invalid("initial-cluster", why));
        }
        NewNode::founder(&founders, own, self.text("initial-cluster-token"))
            .map_err(|why| self.invalid("initial-cluster", why))
    }

    /// Makes `node` a founder with the data in `--restore`.
    fn restore(
        &mut self,
        dir: &EtcdDir,
        node: NewNode,
        state: Option<&StateDir>,
        check_backup: CheckBackup<'_>,
    ) -> Result<Identity> {
        let file = Path::new(self.text("restore"));
        if file.exists() {
            dir.note_restore()?;
        }
        let backup = read_backup(file, |input| input)?;
        check_backup(&backup)?;
        let bump_revision = self.value::<u64>("bump-revision")?.map(|it| it.min(MAX_BUMP) as i64);
        if bump_revision.is_none() && node.identity.members.len() > 1 {
            // The members have no common time from which to derive it.
            let saved = backup.state.revision();
            return Err(Error::usage(format!(
                "--restore needs one bump for all members, above all earlier revisions. Each member suggests another, so \
                 give all of them this one: --bump-revision={}",
                RevisionBump::default().restoration(Some(wall_time().0)).first_revision(saved) - saved
            )));
        }
        let bump = RevisionBump { bump_revision, mark_compacted: None };
        let warnings = node.begin_with(dir, backup, bump, &FirstStarts::new(state, [&*dir.path])).map_err(|error| {
            let advice = "each --restore needs a new --initial-cluster-token; leave out --bump-revision to get a safe one";
            let general = error.hint.as_ref().map_or_default(|hint| format!("; in general, {hint}"));
            error.hint(format!("{advice}{general}"))
        })?;
        self.warnings.extend(bump.warning().map(str::to_owned).into_iter().chain(warnings));
        Ok(node.identity)
    }

    /// Founds the cluster for which `etcdutl` has made the directory.
    fn adopt(&mut self, dir: &EtcdDir, cluster: &RestoredCluster) -> Result<Identity> {
        let invalid = |why| {
            Error::usage(format!("the members that etcdutl has written to {}: {why}", dir.path.display()))
        };
        let own = cluster.members.iter().find(|member| member.id == cluster.own_id);
        let own = own.ok_or_else(|| invalid("they lack this one".to_owned()))?;
        let mut founders = Founders::new();
        for member in
            cluster.members.iter().filter(|member| *member == own || !self.is_set("force-new-cluster"))
        {
            let urls =
                member.peer_urls.iter().map(|url| Url::parse(url)).collect::<std::result::Result<_, _>>();
            founders.insert(member.name.clone(), urls.map_err(invalid)?);
        }
        // etcdutl has verified the checksum, and has removed it.
        let mut backup = read_unverified_backup(&dir.etcd_database(), |input| input)?;
        let revision = backup.state.revision();
        // Members that were restored at different revisions must not meet. Nothing tells two restores of one snapshot apart.
        let token = format!("{} {revision}", cluster.cluster_id);
        let mut node = NewNode::founder(&founders, &own.name, &token).map_err(invalid)?;
        node.identity.is_still_forced = self.is_set("force-new-cluster");
        // As in etcd, a snapshot can be restored into a cluster with the same id. An origin of 0 skips that check.
        backup.origin.cluster_id = 0;
        let warnings = node.begin_with(dir, backup, RevisionBump::NONE, &FirstStarts::default())?;
        self.warnings.extend(warnings);
        self.warnings.push(format!(
            "continues at revision {revision}, as etcdutl has restored it: clients that have seen a later revision miss changes \
             without noticing"
        ));
        if founders.len() > 1 {
            self.warnings.push(
                "if a member still has the data of an earlier restore of this snapshot, this restore fails or is undone: then stop \
                 all members, and restore each with a new --initial-cluster-token"
                    .to_owned(),
            );
        }
        Ok(node.identity)
    }

    /// Handles `--force-new-cluster` for a node with data, whose `identity` may be lost.
    fn force(
        &mut self,
        dir: &EtcdDir,
        urls: &NodeUrls,
        identity: Option<Identity>,
        state: Option<&StateDir>,
    ) -> Result<Identity> {
        if let Some(identity) = identity.clone().filter(|identity| identity.is_still_forced) {
            self.warnings.push(
                "--force-new-cluster was used before, and has no effect until one start has lacked it"
                    .to_owned(),
            );
            return Ok(identity);
        }
        let unusable =
            |why: String| Error::failed(format!("the data in {} cannot be used: {why}", dir.path.display()));
        let owner = directory_owner(&RealDisk, &dir.node())?
            .ok_or_else(|| unusable("it names no owner".to_owned()))?;
        let own = self.text("name");
        let founders = [(own.to_owned(), urls.for_peers.clone())].into();
        let mut node = NewNode::founder(&founders, own, "").map_err(Error::usage)?;
        node.identity.replaced_cluster = Some(owner.cluster_id);
        node.identity.is_still_forced = true;

        let old = ClusterConfig {
            cluster_id: owner.cluster_id,
            ..cluster_of(identity.as_ref().unwrap_or(&node.identity))
        };
        let mut problem = "it is empty".to_owned();
        let found = salvage(&old, None, state, &[(owner.node, dir.node())].into(), &mut |_, salvaged| {
            if let Err(error) = salvaged {
                problem = error.to_string();
            }
        })?;
        let is_alone = |found: &Salvage<Store>| found.configuration.ids().eq([owner.node]);
        if let Some(identity) =
            identity.filter(|_| found.as_ref().is_some_and(|it| is_alone(it) && it.incomplete.is_none()))
        {
            self.warnings.push("--force-new-cluster has no effect: this node is the only member".to_owned());
            let identity = Identity { is_still_forced: true, ..identity };
            return dir.update(&identity).map(|()| identity);
        }
        let has_entries = |Salvage { last: (_, index), .. }: &Salvage<Store>| index.0 > 0;
        let found = found.filter(has_entries).ok_or_else(|| unusable(problem))?;
        let revision = found.state.revision();
        self.warnings
            .extend(found.damage.map(|damage| format!("the log was used only up to its damage: {damage}")));
        let backup = Backup {
            origin: found.origin,
            digest: found.digest,
            state: found.state,
            attestation: None,
            notes: Vec::new(),
        };
        node.begin_with(dir, backup, RevisionBump::default(), &FirstStarts::default())?;
        self.warnings.push(format!(
            "has founded a new cluster with its data up to revision {revision}: writes that only other members had are lost"
        ));
        Ok(node.identity)
    }
}
