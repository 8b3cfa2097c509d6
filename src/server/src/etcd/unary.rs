//! [`UnaryCall`]: the calls that clients make most, each written once for both ways to it.
//!
//! `listener/router.rs` sends such a call down the fast path (`listener/fast_path.rs`) if it is a gRPC `POST` without
//! compression, whose body is one HTTP/2 data frame of at most 16 KiB with exactly one message. Otherwise, and over JSON,
//! the call goes through the gRPC library, which calls [`serve`]. So code that must see every call belongs into
//! [`UnaryCall::execute`].

use std::sync::Arc;

use consensusctl_client::proto::pb::etcdserverpb as pb;
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::service::SharedService;
use crate::service::caller::Caller;

/// A request with one response.
pub(crate) trait UnaryCall: Message + Clone + Default + 'static {
    type Response: Message + 'static;

    /// Executes the request for a caller.
    fn execute(
        self,
        service: &Arc<SharedService>,
        caller: &Caller,
        metadata: &MetadataMap,
    ) -> impl Future<Output = Result<Self::Response, Status>> + Send;

    /// Returns this request as a `RangeRequest`, or `None` if it is of another type.
    ///
    /// Range requests get special treatment, because they are safe to retry and their results may be [too
    /// large](super::large_reads) for `execute`.
    fn as_range(&self) -> Option<&pb::RangeRequest> {
        None
    }
}

/// Executes a call that has come through the gRPC library.
pub(super) async fn serve<C: UnaryCall>(
    service: &Arc<SharedService>,
    request: Request<C>,
) -> Result<Response<C::Response>, Status> {
    let caller = service.caller_of(&request);
    let (metadata, _, call) = request.into_parts();
    call.execute(service, &caller, &metadata).await.map(Response::new)
}
