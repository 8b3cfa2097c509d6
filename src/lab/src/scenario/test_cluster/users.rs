//! A cluster with auth enabled.

use consensusctl_client::{Consistency, Error, Options, User, hash_password};
use consensusctl_kv::{AlarmOp, AuthOp, AuthResult, ROOT, RangeRequest};

use super::TestCluster;
use crate::scenario::{Failure, STEP_TIMEOUT, StepResult};

/// How many slots the adversary gets for its attempts.
const SLOTS: u64 = 10;

impl TestCluster {
    /// Stops the clients and enables auth. Expects that it stays enabled while an adversary has commands ordered, and
    /// that no token expires, no alarm is raised, and no history is compacted. Disables auth again.
    pub(crate) async fn expect_root_unchallenged(&mut self) -> StepResult {
        let failed = |error: Error| Failure::new("root can use the cluster", error.to_string());
        self.progress("waiting for the last answers");
        self.load.stop().await;
        self.load.watchers.clear();
        self.progress("enabling auth");
        let options = Options { timeout: STEP_TIMEOUT, ..Options::DEFAULT };
        let anonymous = self.connector.connect(options.clone()).await.map_err(failed)?;
        let user = User { name: ROOT.to_owned(), password: ROOT.to_owned() };
        let password = Some(hash_password(user.password.clone()).await);
        for op in [
            AuthOp::AddUser { name: ROOT.to_owned(), password },
            AuthOp::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() },
            AuthOp::Enable,
        ] {
            anonymous.auth(op).await.map_err(failed)?;
        }
        let root = self.connector.clone().as_user(Some(user)).connect(options).await.map_err(failed)?;
        let honest = self.honest()[0];
        let until = self.last_index_of(honest).await? + SLOTS;
        self.wait_until("the adversary's commands are ordered", |status| {
            status.nodes.iter().all(|node| node.applied() >= Some(until))
        })
        .await?;
        let status = root.auth(AuthOp::Status).await.map_err(failed)?;
        let is_enabled = matches!(status, AuthResult::Status(status) if status.enabled);
        self.expect(is_enabled, "auth stays enabled", "it is disabled")?;
        let alarms = root.alarm(AlarmOp::List).await.map_err(failed)?;
        self.expect(alarms.is_empty(), "there is no alarm", format!("{alarms:?}"))?;
        let revision = root.revision().await.map_err(failed)? - 1;
        root.get(RangeRequest { revision, ..RangeRequest::only_revision() }, Consistency::Linearizable)
            .await
            .map_err(failed)?;
        root.auth(AuthOp::Disable).await.map(drop).map_err(failed)
    }
}
