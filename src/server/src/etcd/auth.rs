//! etcd's `Auth` service.
//!
//! Passwords stay on this side: the store gets only a public key that is derived from them.

use std::sync::Arc;

use consensusctl_client::User;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::auth_server::Auth;
use consensusctl_kv::{
    self as kv, AuthOp, AuthResponse, AuthResult, AuthStatus, KeyRange, KvError, Op, Password,
};
use tonic::{Request, Response, Status};

use crate::api::deadline::Deadline;
use crate::api::errors::{mismatch, store_error};
use crate::service::SharedService;

/// Serves etcd's `Auth`.
#[derive(Clone)]
pub(crate) struct AuthService {
    pub(crate) service: Arc<SharedService>,
}

impl AuthService {
    /// Executes an operation for a caller, and returns the response's header and the result.
    async fn execute<T>(
        &self,
        request: &Request<T>,
        op: AuthOp,
    ) -> Result<(Option<pb::ResponseHeader>, AuthResult), Status> {
        let caller = self.service.caller_of(request);
        let op = Op::Auth(op);
        let metadata = request.metadata();
        let answer = if op.is_read_only() {
            self.service.query(&caller, &op, 0, false, metadata).await?
        } else {
            self.service.propose(&caller, op, 0, metadata).await?
        };
        match answer {
            (kv::Response::Auth(AuthResponse { revision, result }), header) => {
                Ok((Some(header.at(revision)), result))
            }
            (other, _) => Err(mismatch(&other)),
        }
    }

    /// Hashes a new password for the store.
    ///
    /// `hashed` is the request's `hashedPassword`, a bcrypt hash that etcd accepts in place of a password. A request
    /// with only that hash is refused.
    async fn hash<T>(
        &self,
        request: &Request<T>,
        password: String,
        hashed: &str,
    ) -> Result<Password, Status> {
        if password.is_empty() && !hashed.is_empty() {
            return Err(Status::invalid_argument(
                "hashedPassword is not supported: send the password itself",
            ));
        }
        let caller = self.service.caller_of(request);
        self.service.hash_password(&caller, password).await
    }
}

fn names(result: AuthResult) -> Vec<String> {
    if let AuthResult::Names(names) = result { names } else { Vec::new() }
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> Result<Response<pb::AuthEnableResponse>, Status> {
        let (header, _) = self.execute(&request, AuthOp::Enable).await?;
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> Result<Response<pb::AuthDisableResponse>, Status> {
        let (header, _) = self.execute(&request, AuthOp::Disable).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> Result<Response<pb::AuthStatusResponse>, Status> {
        let (header, result) = self.execute(&request, AuthOp::Status).await?;
        let (enabled, auth_revision) = match result {
            AuthResult::Status(AuthStatus { enabled, revision, .. }) => (enabled, revision),
            _ => (false, 0),
        };
        Ok(Response::new(pb::AuthStatusResponse { header, enabled, auth_revision }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Result<Response<pb::AuthenticateResponse>, Status> {
        let caller = self.service.caller_of(&request);
        let deadline = Deadline::of(request.metadata());
        let pb::AuthenticateRequest { name, password } = request.into_inner();
        let (token, header) = self.service.log_in(&caller, User { name, password }, deadline).await?;
        Ok(Response::new(pb::AuthenticateResponse { header: Some(header), token }))
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> Result<Response<pb::AuthUserAddResponse>, Status> {
        let pb::AuthUserAddRequest { name, password, options, hashed_password } = request.get_ref().clone();
        let password = if options.is_some_and(|options| options.no_password) {
            None
        } else {
            Some(self.hash(&request, password, &hashed_password).await?)
        };
        let (header, _) = self.execute(&request, AuthOp::AddUser { name, password }).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> Result<Response<pb::AuthUserGetResponse>, Status> {
        let name = request.get_ref().name.clone();
        let (header, result) = self.execute(&request, AuthOp::ShowUser(name)).await?;
        Ok(Response::new(pb::AuthUserGetResponse { header, roles: names(result) }))
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> Result<Response<pb::AuthUserListResponse>, Status> {
        let (header, result) = self.execute(&request, AuthOp::ListUsers).await?;
        Ok(Response::new(pb::AuthUserListResponse { header, users: names(result) }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> Result<Response<pb::AuthUserDeleteResponse>, Status> {
        let name = request.get_ref().name.clone();
        let (header, _) = self.execute(&request, AuthOp::DeleteUser(name)).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Result<Response<pb::AuthUserChangePasswordResponse>, Status> {
        let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = request.get_ref().clone();
        let password = self.hash(&request, password, &hashed_password).await?;
        let (header, _) = self.execute(&request, AuthOp::SetPassword { name, password }).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Result<Response<pb::AuthUserGrantRoleResponse>, Status> {
        let pb::AuthUserGrantRoleRequest { user, role } = request.get_ref().clone();
        let (header, _) = self.execute(&request, AuthOp::GrantRole { user, role }).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Result<Response<pb::AuthUserRevokeRoleResponse>, Status> {
        let pb::AuthUserRevokeRoleRequest { name: user, role } = request.get_ref().clone();
        let (header, _) = self.execute(&request, AuthOp::RevokeRole { user, role }).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> Result<Response<pb::AuthRoleAddResponse>, Status> {
        let name = request.get_ref().name.clone();
        let (header, _) = self.execute(&request, AuthOp::AddRole(name)).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> Result<Response<pb::AuthRoleGetResponse>, Status> {
        let role = request.get_ref().role.clone();
        let (header, result) = self.execute(&request, AuthOp::ShowRole(role)).await?;
        let AuthResult::Permissions(permissions) = result else {
            return Err(store_error(KvError::Malformed));
        };
        let perm = permissions.into_iter().map(Into::into).collect();
        Ok(Response::new(pb::AuthRoleGetResponse { header, perm }))
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> Result<Response<pb::AuthRoleListResponse>, Status> {
        let (header, result) = self.execute(&request, AuthOp::ListRoles).await?;
        Ok(Response::new(pb::AuthRoleListResponse { header, roles: names(result) }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> Result<Response<pb::AuthRoleDeleteResponse>, Status> {
        let role = request.get_ref().role.clone();
        let (header, _) = self.execute(&request, AuthOp::DeleteRole(role)).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<pb::AuthRoleGrantPermissionResponse>, Status> {
        let pb::AuthRoleGrantPermissionRequest { name: role, perm } = request.get_ref().clone();
        // The text is etcd's.
        let permission = perm.ok_or_else(|| Status::invalid_argument("etcdserver: permission not given"))?;
        let permission = permission
            .try_into()
            .map_err(|error: prost::UnknownEnumValue| Status::invalid_argument(error.to_string()))?;
        let (header, _) = self.execute(&request, AuthOp::GrantPermission { role, permission }).await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<pb::AuthRoleRevokePermissionResponse>, Status> {
        let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = request.get_ref().clone();
        let op = AuthOp::RevokePermission { role, keys: KeyRange { key, range_end } };
        let (header, _) = self.execute(&request, op).await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header }))
    }
}
