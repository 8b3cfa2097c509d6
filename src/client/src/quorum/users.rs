//! Logs in to etcd itself, and reads its users and roles. etcd has only the standard `Auth` service.

use consensusctl_kv::Retry;
use consensusctl_kv::{AuthOp, KvError, ROOT};
use tonic::{Response, Status};

use crate::etcd::endpoint::Connection;
use crate::proto::pb::etcdserverpb as pb;
use crate::proto::pb::etcdserverpb::auth_client::AuthClient;
use crate::{Error, Maintenance, User};

impl Maintenance {
    /// Returns whether auth is enabled. If auth is enabled and `user` is given, sends the user's password. The client
    /// then acts as that user from now on.
    pub async fn authenticate(&self, user: Option<&User>) -> Result<bool, Error> {
        // Before 3.5, only an attempt shows whether auth is enabled.
        let request = |user: &User| pb::AuthenticateRequest {
            name: user.name.clone(),
            password: user.password.clone(),
        };
        let request = &user.map_or_default(request);
        match self.call(|mut auth| async move { auth.authenticate(request.clone()).await }).await {
            Ok(response) => self.nodes.login.set_foreign(&response.token),
            Err(error) if error.store_error() == Some(KvError::AuthNotEnabled) => {
                return Ok(false);
            }
            Err(error) if error.store_error() == Some(KvError::AuthFailed) && user.is_none() => {}
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Reads the users and roles of an etcd cluster, and returns the operations that would recreate them. Passwords are
    /// left out, because etcd does not disclose them.
    pub async fn users_and_roles(&self) -> Result<Vec<AuthOp>, Error> {
        let mut ops = Vec::new();
        for role in &self
            .call(|mut auth| async move { auth.role_list(pb::AuthRoleListRequest {}).await })
            .await?
            .roles
        {
            ops.push(AuthOp::AddRole(role.clone()));
            let found =
                self.call(|mut auth| async move {
                    auth.role_get(pb::AuthRoleGetRequest { role: role.clone() }).await
                })
                .await?;
            // For root, etcd makes up a permission that it would not accept.
            let permissions =
                found.perm.into_iter().filter(|_| role != ROOT).filter_map(|it| it.try_into().ok());
            ops.extend(
                permissions.map(|permission| AuthOp::GrantPermission { role: role.clone(), permission }),
            );
        }
        for name in &self
            .call(|mut auth| async move { auth.user_list(pb::AuthUserListRequest {}).await })
            .await?
            .users
        {
            ops.push(AuthOp::AddUser { name: name.clone(), password: None });
            let found =
                self.call(|mut auth| async move {
                    auth.user_get(pb::AuthUserGetRequest { name: name.clone() }).await
                })
                .await?;
            ops.extend(found.roles.into_iter().map(|role| AuthOp::GrantRole { user: name.clone(), role }));
        }
        Ok(ops)
    }

    async fn call<T, F>(&self, send: impl Fn(AuthClient<Connection>) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.nodes.nodes.call(Retry::Always, self.nodes.timeouts(), |node| send(AuthClient::new(node))).await
    }
}
