//! etcd's `Lock` service.

use bytes::Bytes;
use consensusctl_client::proto::pb::v3lockpb::lock_server::Lock;
use consensusctl_client::proto::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use consensusctl_kv::{self as kv, DeleteRangeRequest, Op};
use tonic::{Request, Response, Status};

use super::errors::mismatch;
use super::wait_queue::Queue;
use crate::backend::Backend;

/// Serves etcd's `Lock`.
#[derive(Clone)]
pub(crate) struct LockService {
    pub(crate) backend: Backend,
}

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let backend = self.backend.on_behalf_of(&request);
        let LockRequest { name, lease } = request.into_inner();
        let queue = Queue::new(&backend, &name);
        let mut entry = queue.enter(lease, Bytes::new()).await?;
        let header = queue.wait_until_first(&entry).await?;
        entry.keep();
        Ok(Response::new(LockResponse { header: Some(header), key: entry.key.clone() }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let backend = self.backend.on_behalf_of(&request);
        let (metadata, _, UnlockRequest { key }) = request.into_parts();
        let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        match backend.propose(Op::DeleteRange(delete), 0, &metadata).await? {
            (kv::Response::DeleteRange(deleted), header) => {
                Ok(Response::new(UnlockResponse { header: Some(header.at(deleted.revision)) }))
            }
            (other, _) => Err(mismatch(&other)),
        }
    }
}
