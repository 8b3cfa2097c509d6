//! etcd's `Lock` service, and the same lock for a [`Client`].

use bytes::Bytes;
use consensusctl_client::Client;
use consensusctl_client::proto::pb::v3lockpb::lock_server::Lock;
use consensusctl_client::proto::pb::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use consensusctl_core::NodeId;
use consensusctl_kv::{self as kv, DeleteRangeRequest, Op};
use tonic::{Request, Response, Status};

use super::errors::mismatch;
use super::wait_queue::Queue;
use crate::backend::Backend;
use crate::backend::gateway::{Gateway, GatewayConfig};
use crate::backend::upstream::Upstream;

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

/// A lock that this process holds. If it is dropped, the lock is kept until its lease ends.
#[derive(Debug)]
pub struct HeldLock {
    key: Bytes,
    revision: i64,
}

impl HeldLock {
    /// Waits until this process holds the lock, which lasts for as long as the caller keeps the lease alive.
    pub async fn acquire(client: Client, name: &[u8], lease: i64) -> Result<Self, Status> {
        let watcher = client.clone();
        let config = GatewayConfig {
            client,
            watcher,
            cluster_id: 0,
            id: NodeId::ZERO,
            certified: None,
            settings: crate::ApiSettings::default(),
        };
        let queue = Queue::new(&Backend::new(Upstream::Gateway(Gateway::new(config))), name);
        let mut entry = queue.enter(lease, Bytes::new()).await?;
        let revision = queue.wait_until_first(&entry).await?.revision;
        entry.keep();
        Ok(Self { key: entry.key.clone(), revision })
    }

    /// The store's revision when the lock was acquired. Each later holder has a higher one.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The key that exists for as long as the lock is held.
    pub fn key(&self) -> &[u8] {
        &self.key
    }
}
