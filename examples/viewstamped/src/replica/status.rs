//! How the replica describes itself to `status`, the web UI and the scenarios.

use consensusctl_core::{NodeId, PeerStatus, Role, Status};

use super::Replica;

impl Replica {
    /// The primary, unless the view is changing or the primary has been silent for too long.
    pub(crate) fn working_primary(&self) -> Option<NodeId> {
        let primary = self.primary();
        (self.is_normal() && (primary == self.id || !self.has_timed_out())).then_some(primary)
    }

    pub(crate) fn describe(&self) -> Status {
        let leader = self.working_primary();
        let role = match leader {
            Some(primary) if primary == self.id => Role::Leader,
            _ if self.is_normal() => Role::Follower,
            _ => Role::Candidate,
        };
        let problems = [
            (role == Role::Candidate, "its view change is not complete"),
            (role == Role::Follower && leader.is_none(), "does not hear the primary"),
            (self.current.transfer.is_some(), "is catching up by state transfer"),
            (self.is_disk_stalled(), "its disk does not answer"),
            (!self.has_room(), "its log has no room: new writes are refused"),
        ];
        let backups = self.others().filter(|_| role == Role::Leader);
        Status {
            role,
            epoch: self.view.0,
            leader,
            last: self.log.op_number().0,
            committed: self.commit_number.0,
            applied: self.applied.0,
            snapshot: self.checkpoints.newest.0,
            peers: backups.map(|id| self.describe_backup(id)).collect(),
            why: problems.iter().filter(|(applies, _)| *applies).map(|(_, why)| (*why).to_owned()).collect(),
            ..Status::default()
        }
    }

    fn describe_backup(&self, id: NodeId) -> PeerStatus {
        let active = self.is_following(id);
        PeerStatus {
            id,
            matched: self.acknowledged_by(id).0,
            active,
            state: if active { "following" } else { "silent" }.into(),
            why: (!active).then(|| "does not answer the primary".to_owned()),
        }
    }
}
