//! Who a caller is, and what the caller may do.

use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::{User, hash_password};
use consensusctl_kv::Freshness;
use consensusctl_kv::{Action, AuthOp, KvError, Op, Password};
use tonic::Status;

use super::SharedService;
use super::caller::Caller;
use crate::admission::work::AnsweredBy;
use crate::api::deadline::Deadline;
use crate::api::errors::{store_error, store_error_of};
use crate::api::flow::Flow;
use crate::observe::{audit, printable};
use crate::upstream::identities::UserIdentity;
use crate::upstream::store::{CallerAccess, RequestTicket};

impl SharedService {
    /// The caller's identity. Refuses a caller without a login while auth is known to be enabled.
    pub(crate) async fn identify(&self, caller: &Caller) -> Result<UserIdentity, Status> {
        if let (Some(subject), Some(replica)) = (caller.subject, &self.upstream.replica)
            && replica.is_outsider(subject)
        {
            return Err(Status::permission_denied(format!(
                "{}: this is the certificate of {subject}, which is no member",
                KvError::PermissionDenied
            )));
        }
        self.authenticator.identify(&caller.claim, caller.flow.as_ref()).await.inspect_err(|refusal| {
            if store_error_of(refusal) == Some(KvError::InvalidAuthToken) {
                audit::failed_login(caller.claimed_user().as_deref(), &self.describe(caller));
            }
        })
    }

    /// The caller, for logs: its address, after its name if it has proved one.
    pub(crate) fn describe(&self, caller: &Caller) -> String {
        let host = caller.host.map_or_else(|| "this process".to_owned(), |host| host.to_string());
        let name = self
            .authenticator
            .user_of(&caller.claim)
            .or_else(|| caller.subject.map(|subject| subject.to_string()));
        name.map_or_else(|| host.clone(), |name| format!("{}@{host}", printable(name.as_bytes())))
    }

    /// Returns the time at which the caller's streams must be closed, in seconds since the Unix epoch, or `None` if
    /// they may stay open.
    ///
    /// Streams that were opened with a read-only credential, as BFT clients use, end when it expires. Streams that were
    /// opened with an ordinary token stay open, because their clients cannot be expected to log in again.
    pub(crate) async fn end_of_streams(&self, caller: &Caller) -> Result<Option<u64>, Status> {
        self.identify(caller).await.map(|identity| identity.expires().filter(|_| identity.is_read_only))
    }

    /// Authenticates the caller, and returns the [`Flow`] under which their streams count towards the stream limits.
    pub(crate) async fn flow(&self, caller: &Caller) -> Result<Flow, Status> {
        let identity = self.identify(caller).await?;
        Ok(self.flow_of(caller, &identity).unwrap_or_default())
    }

    /// Returns the [`Flow`] under which the caller's `action` is queued and limited. Authenticates the caller first,
    /// unless their certificate alone allows the action.
    pub(crate) async fn flow_for(&self, caller: &Caller, action: &Action) -> Result<Flow, Status> {
        if self.is_open(caller, action) {
            Ok(caller.flow.clone().unwrap_or_default())
        } else {
            self.flow(caller).await
        }
    }

    /// Returns the [`Flow`] under which an authenticated caller's requests wait in fair queues; `None` if the requests
    /// skip the queues.
    pub(super) fn flow_of(&self, caller: &Caller, identity: &UserIdentity) -> Option<Flow> {
        let flow = caller.flow.as_ref()?;
        // While auth is disabled, anyone can make up names.
        let user = identity.user().filter(|_| self.upstream.identities.needs_login());
        Some(user.map_or_else(|| flow.clone(), |user| flow.as_user(user)))
    }

    /// Refuses a caller who may not perform `action`. `freshness` says how recent the deciding state must be.
    pub(crate) async fn authorize_at(
        &self,
        caller: &Caller,
        freshness: Freshness,
        action: Action,
    ) -> Result<(), Status> {
        if !self.is_open(caller, &action) {
            self.upstream.catch_up(freshness).await?;
        }
        self.authorize(caller, action).await
    }

    /// Refuses a caller who may not perform `action`.
    ///
    /// A node checks its own replica first, so it needs no quorum to allow the action once it has caught up since its
    /// start. Before refusing, it checks again against the cluster's current state.
    pub(crate) async fn authorize(&self, caller: &Caller, action: Action) -> Result<(), Status> {
        if self.is_open(caller, &action) {
            return Ok(());
        }
        let identity = self.identify(caller).await?;
        if identity.is_read_only && !action.is_read_only() {
            return Err(store_error(KvError::PermissionDenied));
        }
        let op = Op::Auth(AuthOp::Check(action));
        let flow = self.flow_of(caller, &identity);
        let mut verdict = Err(store_error(KvError::PermissionDenied));
        for &freshness in self.upstream.freshness_levels() {
            self.upstream.catch_up(freshness).await?;
            verdict = self.look_up(flow.as_ref(), &identity, op.clone(), 0).await.map(drop);
            if verdict.is_ok() {
                break;
            }
        }
        verdict
    }

    /// Whether the caller's certificate alone allows `action`.
    fn is_open(&self, caller: &Caller, action: &Action) -> bool {
        let replica = self.upstream.replica.as_ref();
        caller.subject.zip(replica).is_some_and(|(subject, replica)| replica.is_open_to(subject, action))
    }

    /// Checks a user's password, and returns the text of a token with the header for the response.
    pub(crate) async fn log_in(
        &self,
        caller: &Caller,
        user: User,
        deadline: Deadline,
    ) -> Result<(String, pb::ResponseHeader), Status> {
        let name = user.name.clone();
        let lifetime = self.settings.token_lifetime_seconds;
        self.authenticator.log_in(user, lifetime, caller.flow.as_ref(), deadline).await.map_err(|refusal| {
            if store_error_of(&refusal) == Some(KvError::AuthFailed) {
                audit::failed_login(Some(&name), &self.describe(caller));
            }
            if self.upstream.is_quarantined() {
                // The user may be newer than the node's state, so the caller should try another node.
                return Status::unavailable(format!(
                    "{}, but this node is quarantined, and its users may be outdated",
                    refusal.message()
                ));
            }
            refusal
        })
    }

    /// Hashes a new password for storage.
    ///
    /// Hashing is expensive, so this first checks that `caller` is allowed to set passwords.
    pub(crate) async fn hash_password(&self, caller: &Caller, password: String) -> Result<Password, Status> {
        self.authorize(caller, Action::SetPassword).await?;
        self.admission.logins.run(caller.flow.as_ref(), hash_password(password), |_| false).await
    }

    /// Returns a handle with which the upstream (the node's or gateway's backend) can authenticate and authorize
    /// `caller` on demand.
    pub(crate) fn access_of<'a>(&'a self, caller: &'a Caller) -> impl CallerAccess + 'a {
        ServedCaller { service: self, caller }
    }
}

/// Implements [`CallerAccess`] by pairing a caller with the service that authenticates and authorizes it.
struct ServedCaller<'a> {
    service: &'a SharedService,
    caller: &'a Caller,
}

#[tonic::async_trait]
impl CallerAccess for ServedCaller<'_> {
    async fn identity(&self) -> Result<UserIdentity, Status> {
        self.service.identify(self.caller).await
    }

    async fn flow(&self) -> Result<Flow, Status> {
        self.service.flow(self.caller).await
    }

    async fn authorize(&self, action: Action) -> Result<(), Status> {
        self.service.authorize(self.caller, action).await
    }

    async fn admit(&self, op: &Op, bytes: usize) -> Result<RequestTicket, Status> {
        self.service.admit(self.caller, op, bytes, AnsweredBy::Cluster).await
    }
}
