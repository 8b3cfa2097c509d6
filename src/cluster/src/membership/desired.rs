//! Checks [`DesiredMembers`] before a change, and remembers them while it is in progress.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use consensusctl_core::text::joined;
use consensusctl_core::{MembershipRequest, NodeId};
use consensusctl_engine::{DesiredMembers, InvalidEdit};
use consensusctl_telemetry::ConfigurationReport;
use serde::{Deserialize, Serialize};

use crate::faults::node_list;
use crate::os::files::{remove_if_there, replace};
use crate::{ClusterStatus, Error, MemberEdit, Result};

impl From<InvalidEdit> for Error {
    fn from(error: InvalidEdit) -> Self {
        match error {
            InvalidEdit::IsMember(id) => Self::usage(format!("node {id} is already a member of the cluster")),
            InvalidEdit::IsNoMember(id, members) => {
                Self::usage(format!("node {id} is not a member of the cluster"))
                    .hint(format!("its members are {}", joined(&members)))
            }
        }
    }
}

impl ClusterStatus {
    /// Checks that a membership change is safe.
    ///
    /// Fails if it reuses a former member's id, or if too many of the resulting voters are down or proven Byzantine.
    /// `force` allows a change that leaves no tolerance for a further failure. New members are not counted as down,
    /// because they vote only once they respond.
    pub fn check_change(
        &self,
        desired: &DesiredMembers,
        now: &ConfigurationReport,
        force: bool,
    ) -> Result<()> {
        if let Some(id) = desired.reused_id(now) {
            return Err(Error::usage(format!("node {id} was removed, and its id cannot be used again"))
                .hint(format!("the next free id is {}", desired.next_id(now))));
        }
        let before: BTreeSet<NodeId> = now.voters().collect();
        let after = desired.voters();
        let is_down = |id: &NodeId| self.node(*id).is_some_and(|node| !node.reachable || node.needs_key());
        // The evidence is not checked here, so an adversary must not be its only witness. Honest replicas pass it on at
        // once.
        let adversaries = self.entry().adversaries(before.len());
        let is_convicted =
            |id: &NodeId| self.convicted.iter().any(|one| one.id == *id && one.held_by.len() > adversaries);
        let faulty: BTreeSet<NodeId> =
            before.iter().copied().filter(|id| is_down(id) || is_convicted(id)).collect();
        let spare = |voters: &BTreeSet<NodeId>| {
            self.entry().max_faults(voters.len() as u64).checked_sub((voters & &faulty).len() as u64)
        };
        let staying = &after & &faulty;
        if staying.is_empty() || spare(&after) >= spare(&before).min(Some(1)) {
            return Ok(());
        }
        let state = if staying.iter().all(is_down) { "down" } else { "down or convicted" };
        let nodes = node_list(&staying);
        let are = if staying.len() == 1 { "is" } else { "are" };
        let refused =
            |what| Error::failed(format!("the members were not changed: {nodes} {are} {state}, so {what}"));
        match spare(&after) {
            None => {
                Err(refused("the cluster would lose its quorum")
                    .hint(format!("repair or remove {nodes} first")))
            }
            Some(_) if force => Ok(()),
            Some(_) => Err(refused("one more failure would stop the cluster")
                .hint(format!("repair or remove {nodes} first, or accept this with --force"))),
        }
    }
}

/// A membership change that a command has begun. It is kept in a file next to the configuration until the change is
/// complete. Otherwise, repeating an interrupted `member add` would add yet another node.
#[derive(Debug, Serialize, Deserialize)]
pub struct PendingChange {
    /// What the user has asked for. A command with an equal edit continues the change.
    edit: MemberEdit,
    /// How the desired members differ from the members at the start of the change.
    difference: DesiredMembers,
}

impl PendingChange {
    fn file(config: &Path) -> PathBuf {
        config.with_extension("change")
    }

    /// Saves a pending membership change to a file. `now` is the current membership, and `desired` is the target.
    pub fn begin(
        config: &Path,
        edit: &MemberEdit,
        now: &ConfigurationReport,
        desired: &DesiredMembers,
    ) -> Result<()> {
        let MembershipRequest { set, remove, .. } = desired.change(now, None);
        let members = set.into_iter().map(|member| (member.id, (member.address, member.votes))).collect();
        let removed = remove.iter().copied().chain(desired.removed.iter().copied()).collect();
        let pending = Self { edit: edit.clone(), difference: DesiredMembers { members, removed } };
        replace(&Self::file(config), &serde_json::to_string(&pending).unwrap_or_default())
    }

    fn load(config: &Path) -> Result<Option<Self>> {
        let file = Self::file(config);
        let bytes = match fs::read(&file) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(Error::at("cannot read", &file, &error)),
        };
        serde_json::from_slice(&bytes).map(Some).map_err(|_| {
            Error::failed(format!(
                "the members were not changed: {} records an unfinished change, but is damaged or from another release",
                file.display()
            ))
            .hint("delete that file; `member list` shows how far the change has come, and `member set` completes it")
        })
    }

    /// Returns the target membership of an interrupted change, so that the change can be resumed.
    ///
    /// Returns `None` unless the most recently started change was for the same `edit`.
    ///
    /// # Errors
    ///
    /// Fails if the saved record of that change cannot be read, because continuing without it could add a node twice.
    pub fn resume(
        config: &Path,
        edit: &MemberEdit,
        now: &ConfigurationReport,
    ) -> Result<Option<DesiredMembers>> {
        let Some(pending) = Self::load(config)? else { return Ok(None) };
        let DesiredMembers { members, removed } = pending.difference;
        let mut all = DesiredMembers::from(now).members;
        all.retain(|id, _| !removed.contains(id));
        all.extend(members);
        let desired = DesiredMembers { members: all, removed };
        Ok((pending.edit == *edit && desired.reused_id(now).is_none()).then_some(desired))
    }

    /// Records that the change is complete.
    pub fn end(config: &Path) -> Result<()> {
        remove_if_there(&Self::file(config))
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::{Conviction, MemberRole};
    use consensusctl_protocols::pbft;
    use consensusctl_telemetry::MemberReport;

    use super::*;
    use crate::observe::status::samples as status;
    use crate::{NewMember, Partition};

    fn members(roles: &[(u64, MemberRole)]) -> ConfigurationReport {
        let member = |(id, member_role): &(u64, MemberRole)| MemberReport {
            id: NodeId(*id),
            address: format!("127.0.0.1:{}", 5000 + id),
            member_role: *member_role,
        };
        ConfigurationReport {
            index: 7,
            members: roles.iter().map(member).collect(),
            ..ConfigurationReport::default()
        }
    }

    #[test]
    fn an_adversary_cannot_prevent_its_removal_by_accusing_the_others() {
        let now = members(&[1, 2, 3, 4].map(|id| (id, MemberRole::Voter)));
        let mut desired = DesiredMembers::from(&now);
        desired.remove(NodeId(4)).unwrap();
        let is_allowed = |witnesses: &[usize]| {
            let mut nodes: Vec<_> = (1..=4).map(|id| status::node(id, Some(1))).collect();
            for id in witnesses {
                let conviction = Conviction { id: NodeId(2), pieces: 1, newest: String::new() };
                status::report(&mut nodes[id - 1]).replica.convicted.push(conviction);
            }
            status::assessed(pbft(), nodes, Partition::default()).check_change(&desired, &now, true).is_ok()
        };
        assert!(is_allowed(&[4]) && !is_allowed(&[3, 4]));
    }

    #[test]
    fn an_interrupted_command_adds_the_same_node_again() {
        let temp = tempfile::tempdir().unwrap();
        let config = temp.path().join("cluster.toml");
        let before = members(&[(1, MemberRole::Voter), (2, MemberRole::Voter)]);
        let mut desired = DesiredMembers::from(&before);
        desired.remove(NodeId(2)).unwrap();
        desired.add(None, None, true, &before).unwrap();
        let replace = |old| MemberEdit::Replace { old: NodeId(old), new: NewMember::default() };
        PendingChange::begin(&config, &replace(2), &before, &desired).unwrap();
        let now = members(&[(1, MemberRole::Voter), (2, MemberRole::Learner), (3, MemberRole::Voter)]);
        let resume = |old| PendingChange::resume(&config, &replace(old), &now).unwrap();
        assert_eq!(resume(2).unwrap().members, desired.members);
        assert_eq!(resume(1), None);
        PendingChange::end(&config).unwrap();
        assert_eq!(resume(2), None);
    }

    #[test]
    fn a_record_in_the_current_format_is_resumed_and_any_other_is_refused() {
        let temp = tempfile::tempdir().unwrap();
        let config = temp.path().join("cluster.toml");
        let resume = |request: &str| {
            let record = format!(r#"{{{request},"difference":{{"members":{{}},"removed":[]}}}}"#);
            fs::write(PendingChange::file(&config), record).unwrap();
            PendingChange::resume(&config, &MemberEdit::Scale { voters: 3 }, &members(&[]))
        };
        assert!(resume(r#""edit":{"scale":{"voters":3}}"#).unwrap().is_some());
        assert!(resume(r#""command":"scale 3""#).unwrap_err().message.contains("cluster.change"));
    }
}
