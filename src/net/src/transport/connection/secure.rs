//! Channels of clients, with or without TLS.
//!
//! tonic's own TLS can neither change its certificates nor close a connection, so the connector performs the handshake.
//! tonic would add a second handshake for the scheme `https`, so the endpoints here have the scheme `http`.

use std::error::Error;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::codegen::Service;
use tonic::codegen::http::uri::{Scheme, Uri};
use tonic::transport::{Channel, Endpoint};

use super::coalescing::{CoalescingWriter, Connector};
use crate::tls::{ClientStream, ClientTls};

impl Connector {
    /// A channel that connects at its first call. The endpoint must have the scheme `http`, even with TLS.
    pub fn connect_lazy(self, endpoint: &Endpoint, tls: Option<ClientTls>) -> Channel {
        match tls {
            Some(tls) => {
                with_https_origin(endpoint).connect_with_connector_lazy(TlsConnector { tcp: self, tls })
            }
            None => endpoint.connect_with_connector_lazy(self),
        }
    }

    /// Connects to `endpoint`, using TLS if `tls` is given, and returns the gRPC channel.
    pub(crate) async fn connect(
        self,
        endpoint: &Endpoint,
        tls: Option<ClientTls>,
    ) -> Result<Channel, tonic::transport::Error> {
        match tls {
            Some(tls) => {
                with_https_origin(endpoint).connect_with_connector(TlsConnector { tcp: self, tls }).await
            }
            None => endpoint.connect_with_connector(self).await,
        }
    }
}

/// Makes requests carry the scheme `https`. The endpoint itself keeps `http`, so that tonic does not add a second TLS
/// handshake.
fn with_https_origin(endpoint: &Endpoint) -> Endpoint {
    let mut origin = endpoint.uri().clone().into_parts();
    origin.scheme = Some(Scheme::HTTPS);
    endpoint.clone().origin(Uri::from_parts(origin).unwrap_or_else(|_| endpoint.uri().clone()))
}

struct TlsConnector {
    tcp: Connector,
    tls: ClientTls,
}

impl Service<Uri> for TlsConnector {
    type Response = TokioIo<ClientStream<CoalescingWriter<TcpStream>>>;
    type Error = Box<dyn Error + Send + Sync>;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = self.tcp.call(uri.clone());
        let tls = self.tls.clone();
        Box::pin(async move {
            let stream = connecting.await?.into_inner();
            Ok(TokioIo::new(tls.handshake(uri.host().unwrap_or_default(), stream).await?))
        })
    }
}
