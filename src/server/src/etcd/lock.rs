//! etcd's `Lock` service.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_client::proto::pb::v3lockpb::lock_server::Lock;
use consensusctl_client::proto::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use consensusctl_kv::QueueCall;
use tonic::{Request, Response, Status};

use super::wait_queue::{acquire, lease_for, run};
use crate::api::errors::CallKind;
use crate::service::SharedService;

/// Serves etcd's `Lock`.
#[derive(Clone)]
pub(crate) struct LockService {
    pub(crate) service: Arc<SharedService>,
}

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let caller = self.service.caller_of(&request);
        let LockRequest { name, lease } = request.into_inner();
        let lease = lease_for(&self.service, &caller, lease).await?;
        let (held, header) = acquire(&self.service, &caller, &name, lease, Bytes::new()).await?;
        Ok(Response::new(LockResponse { header: Some(header), key: held.key }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let caller = self.service.caller_of(&request);
        let (metadata, _, UnlockRequest { key }) = request.into_parts();
        let unlock = pin!(run(&self.service, &caller, QueueCall::unlock(key)));
        let (_, header) = self.service.until_deadline(&metadata, CallKind::Write, unlock).await?;
        Ok(Response::new(UnlockResponse { header: Some(header) }))
    }
}
