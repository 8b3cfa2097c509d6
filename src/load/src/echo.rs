//! [`Echo`]: a server that answers every call immediately.
//!
//! It shows what the gRPC library, the network and the load generator can do on a machine, if nothing is replicated or
//! stored. No cluster can be faster.

use std::collections::BTreeSet;
use std::future::{Ready, ready};
use std::net::Ipv4Addr;
use std::pin::Pin;
use std::task::{Context, Poll};

use consensusctl_cluster::{Access, Connector, Error};
use consensusctl_net::ProstCodec;
use consensusctl_node::CLIENT_THREADS;
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::{Grpc, UnaryService};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::BenchTarget;

/// What the paths of etcd's `KV` service begin with.
const KV: &str = "/etcdserverpb.KV/";

/// A running server that answers every call immediately. Dropping this value stops the server.
#[derive(Debug)]
pub struct Echo {
    address: String,
    _server: JoinSet<Result<(), tonic::transport::Error>>,
}

impl Echo {
    /// Starts the server in this process, on the same kind of threads on which a node serves its clients.
    pub fn start() -> Result<Self, Error> {
        let failed = |error| Error::failed(format!("the echo server does not start: {error}"));
        let connections = TcpIncoming::bind((Ipv4Addr::LOCALHOST, 0).into()).map_err(failed)?;
        let address = connections.local_addr().map_err(failed)?.to_string();
        let connections = connections.with_nodelay(Some(true));
        let never = std::future::pending::<()>();
        let serving = Server::builder().serve_with_incoming_shutdown(EchoService, connections, never);
        let mut server = JoinSet::new();
        server.spawn_on(serving, CLIENT_THREADS.handle());
        Ok(Self { address, _server: server })
    }

    /// The server as a target for a load.
    pub fn target(&self) -> BenchTarget {
        let endpoints = vec![self.address.clone()];
        let connector = Connector::to_any_node(endpoints.clone(), Access::default());
        BenchTarget { endpoints, connector, processes: BTreeSet::new() }
    }
}

/// Reads any message, and responds with an empty one. To clients of etcd, that is a response whose fields all have
/// their default values.
#[derive(Clone)]
struct EchoService;

impl UnaryService<()> for EchoService {
    type Response = ();
    type Future = Ready<Result<Response<()>, Status>>;

    fn call(&mut self, _request: Request<()>) -> Self::Future {
        ready(Ok(Response::new(())))
    }
}

impl Service<http::Request<Body>> for EchoService {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, !>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if !request.uri().path().starts_with(KV) {
            return Box::pin(ready(
                Ok(Status::unimplemented("only etcd's KV service is echoed").into_http()),
            ));
        }
        Box::pin(async { Ok(Grpc::new(ProstCodec::<(), ()>::default()).unary(Self, request).await) })
    }
}
