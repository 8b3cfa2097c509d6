//! The way of a request to the store: the request is authenticated, is validated, waits in a fair queue, and is passed
//! to the upstream. The store then authorizes the request.
//!
//! Rare steps are in boxes, because space for them would make every request larger.

use std::sync::Arc;

use consensusctl_client::proto::Header;
use consensusctl_kv::Freshness;
use consensusctl_kv::{
    AuthOp, AuthResponse, AuthResult, Command, KvError, Op, RangeResponse, Response, TxnOp, TxnOpResponse,
    TxnRequest, UNCOUNTED, count_request, expensive_work, validate,
};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tonic::Status;

use super::SharedService;
use super::caller::Caller;
use crate::admission::fair_queue::Permit;
use crate::admission::work::{AnsweredBy, Lane};
use crate::api::claim::UserClaim;
use crate::api::errors::{ExecuteResult, store_error};
use crate::api::flow::Flow;
use crate::observe::audit;
use crate::upstream::identities::UserIdentity;
use crate::upstream::read_points::ReadPoint;
use crate::upstream::store::RequestTicket;

impl SharedService {
    /// Orders and executes a command. `bytes` is the size of the request.
    pub(crate) async fn execute(&self, caller: &Caller, command: Command, bytes: usize) -> ExecuteResult {
        let _held = caller.hold_decoded(&command.op);
        let ticket = self.admit(caller, &command.op, bytes, AnsweredBy::Cluster).await?;
        self.submit(caller, command, ticket)?.await
    }

    /// Returns the execution of a command that was [admitted](Self::admit) with `ticket`.
    pub(crate) fn submit(
        &self,
        caller: &Caller,
        command: Command,
        ticket: RequestTicket,
    ) -> Result<BoxFuture<'_, ExecuteResult>, Status> {
        if ticket.identity.is_read_only {
            return Err(store_error(KvError::PermissionDenied));
        }
        if let Some(what) = command.op.administration() {
            audit::requested(&what, &self.describe(caller));
        }
        Ok(self.upstream.store.execute(command, ticket))
    }

    /// Reads linearizably. `op` must not write. It is copied only once it has its turn.
    pub(crate) async fn read(&self, caller: &Caller, op: &Op, bytes: usize) -> ExecuteResult {
        if op.is_public()
            && let Some(answer) = Box::pin(self.read_public(caller, op)).await?
        {
            return Ok(answer);
        }
        let access = self.access_of(caller);
        if caller.flow.is_some()
            && let Some(read) = self.upstream.store.take_over_read(&access, op, bytes)
        {
            return read.await;
        }
        let ticket = self.admit(caller, op, bytes, AnsweredBy::Cluster).await?;
        if ticket.identity.is_read_only {
            // The credential must stay out of the log.
            self.upstream.catch_up(Freshness::Current).await?;
            return self.upstream.store.read_nearest(op.clone(), ticket).await;
        }
        self.upstream.store.read(op.clone(), ticket).await
    }

    /// Reads state that may be old. If the upstream offers only the current state, the read is linearizable.
    pub(super) async fn read_serializable(&self, caller: &Caller, op: &Op, bytes: usize) -> ExecuteResult {
        let Some(replica) = &self.upstream.replica else {
            return Box::pin(self.read(caller, op, bytes)).await;
        };
        if !replica.is_fresh_since_start() {
            self.upstream.catch_up(Freshness::SinceStart).await?;
        }
        let ticket = self.admit(caller, op, bytes, AnsweredBy::OwnState).await?;
        self.upstream.store.read_nearest(op.clone(), ticket).await
    }

    /// Authenticates the caller, validates their operation, and waits for its turn.
    pub(crate) async fn admit(
        &self,
        caller: &Caller,
        op: &Op,
        bytes: usize,
        answered_by: AnsweredBy,
    ) -> Result<RequestTicket, Status> {
        let identity = self.identify(caller).await?;
        validate(op, &self.settings.limits()).map_err(store_error)?;
        let permit = match self.flow_of(caller, &identity) {
            Some(flow) => {
                Some(Arc::new(self.wait_for_permit(&flow, &identity, op, bytes, answered_by).await?))
            }
            None => None,
        };
        Ok(RequestTicket { identity, bytes, permit })
    }

    /// Reads the nearest state for the server's own purposes, in a caller's name and turn. `op` must be cheap.
    pub(super) async fn look_up(
        &self,
        flow: Option<&Flow>,
        identity: &UserIdentity,
        op: Op,
        bytes: usize,
    ) -> ExecuteResult {
        let lane = if self.upstream.replica.is_some() { Lane::Lookups } else { Lane::Requests };
        let permit = match flow {
            Some(flow) => Some(Arc::new(self.wait_in(lane, flow, 0, bytes).await?)),
            None => None,
        };
        self.upstream
            .store
            .read_nearest(op, RequestTicket { identity: identity.clone(), bytes, permit })
            .await
    }

    /// Waits for a permit of `lane`.
    ///
    /// Unanswered commands keep their permits until a shared read succeeds. So a call that needs the cluster fails when
    /// such a read fails. Otherwise, the call would wait for as long as there is no quorum.
    async fn wait_in(&self, lane: Lane, flow: &Flow, units: usize, bytes: usize) -> Result<Permit, Status> {
        let failure = async { Box::pin(self.upstream.read_points.next_failure()).await };
        tokio::select! {
            biased;
            permit = self.admission.work.admit(lane, flow, units, bytes) => Ok(permit),
            status = failure, if lane.needs_cluster() => Err(status),
        }
    }

    /// Waits in the lane for `op`. Its ranges are assumed to be large, unless the lane has no room for that weight. Their
    /// keys are then counted first.
    async fn wait_for_permit(
        &self,
        flow: &Flow,
        identity: &UserIdentity,
        op: &Op,
        bytes: usize,
        answered_by: AnsweredBy,
    ) -> Result<Permit, Status> {
        let work = &self.admission.work;
        let wait = |units: Option<usize>, keys| {
            let lane = work.lane_of(op, units.is_some(), answered_by);
            self.wait_in(lane, flow, units.unwrap_or(0).max(work.result_units(lane, op, keys)), bytes)
        };
        let mut keys = UNCOUNTED;
        let mut units = expensive_work(op, keys);
        if units.is_some() {
            if let Some(permit) = wait(units, keys).now_or_never() {
                return permit;
            }
            keys = Box::pin(self.keys_in_ranges(flow, identity, op)).await.unwrap_or(UNCOUNTED);
            units = expensive_work(op, keys);
        }
        wait(units, keys).await
    }

    /// Counts the keys in the ranges of `op`. Returns `None` if a count would not help, or if it fails.
    ///
    /// The count is made in the caller's name. Otherwise, the wait would reveal the size of a range that the caller may
    /// not read.
    async fn keys_in_ranges(&self, flow: &Flow, identity: &UserIdentity, op: &Op) -> Option<usize> {
        let count = count_request(op)?;
        let bytes = count.key.len() + count.range_end.len();
        // A BFT client would turn a plain range into a read of a fixed revision, which is expensive.
        let txn = TxnRequest { success: vec![TxnOp::Range(count)], ..TxnRequest::default() };
        let Ok((Response::Txn(txn), _)) = self.look_up(Some(flow), identity, Op::Txn(txn), bytes).await
        else {
            return None;
        };
        let [TxnOpResponse::Range(range)] = &txn.responses[..] else { return None };
        usize::try_from(range.count).ok()
    }

    /// Answers a request that needs no login: for a login challenge, the auth status, or the current revision.
    ///
    /// The status and the revision come from a read that all callers share. Returns `None` if the request
    /// should be served as a normal read instead.
    async fn read_public(&self, caller: &Caller, op: &Op) -> Result<Option<(Response, Header)>, Status> {
        match (op, &caller.claim) {
            (Op::Auth(AuthOp::Challenge(name)), _) => {
                return self.authenticator.challenge(name.clone(), caller.flow.as_ref()).await.map(Some);
            }
            (Op::Range(_), UserClaim::Token(_) | UserClaim::Certificate(_)) => {
                return Ok(None);
            }
            _ => {}
        }
        let ReadPoint { auth, revision, header } = self.upstream.read_points.next().await?;
        let response = match op {
            Op::Auth(_) => Response::Auth(AuthResponse { revision, result: AuthResult::Status(auth) }),
            _ if auth.enabled => Response::Range(RangeResponse { revision, ..RangeResponse::default() }),
            _ => return Ok(None),
        };
        Ok(Some((response, header)))
    }
}
