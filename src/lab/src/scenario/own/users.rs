//! A cluster with auth enabled.

use consensusctl_client::{Consistency, Error, Options, User, hash_password};
use consensusctl_cluster::ObservedNode;
use consensusctl_kv::{AlarmOp, AuthOp, AuthResult, ROOT, RangeRequest};

use super::{Failure, OwnCluster, STEP_TIMEOUT, ScenarioClients, StepResult};

/// The number of log slots for which the auth check waits, so that the adversary has time to try its commands.
const ATTACKED_SLOTS: u64 = 10;

impl OwnCluster {
    /// Checks that an adversary's commands cannot exercise administrative rights while auth is enabled.
    ///
    /// Stops the scenario's clients, enables auth, and waits until the adversary's commands have been applied. Auth
    /// must then still be enabled, with no token expired, no alarm raised and no history compacted. Finally, disables
    /// auth again.
    pub(super) async fn expect_root_unchallenged(&mut self, clients: &mut ScenarioClients) -> StepResult {
        let failed = |error: Error| Failure::new("root can use the cluster", error.to_string());
        clients.stop().await;
        clients.abort().await;
        let options = Options { timeout: STEP_TIMEOUT, ..Options::DEFAULT };
        let anonymous = clients.connector.connect(options.clone()).await.map_err(failed)?;
        let user = User { name: ROOT.to_owned(), password: ROOT.to_owned() };
        let password = Some(hash_password(user.password.clone()).await);
        for op in [
            AuthOp::AddUser { name: ROOT.to_owned(), password },
            AuthOp::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() },
            AuthOp::Enable,
        ] {
            anonymous.auth(op).await.map_err(failed)?;
        }
        let root = clients.connector.clone().as_user(Some(user)).connect(options).await.map_err(failed)?;
        let status = self.wait_until("a node leads", |status| status.reference().is_some()).await?;
        let until = status.reference().and_then(ObservedNode::last).unwrap_or_default() + ATTACKED_SLOTS;
        self.wait_until("the adversary's commands are ordered", |status| {
            status.nodes.iter().all(|node| node.applied() >= Some(until))
        })
        .await?;
        let status = root.auth(AuthOp::Status).await.map_err(failed)?;
        if !matches!(status, AuthResult::Status(status) if status.enabled) {
            return Err(Failure::new("auth stays enabled", "it is disabled"));
        }
        let alarms = root.alarm(AlarmOp::List).await.map_err(failed)?;
        if !alarms.is_empty() {
            return Err(Failure::new("there is no alarm", format!("{alarms:?}")));
        }
        let revision = root.revision().await.map_err(failed)? - 1;
        root.get(RangeRequest { revision, ..RangeRequest::only_revision() }, Consistency::Linearizable)
            .await
            .map_err(failed)?;
        root.auth(AuthOp::Disable).await.map(drop).map_err(failed)
    }
}
