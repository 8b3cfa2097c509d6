//! [`Acceptor`]: accepts the connections to a port.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::log_throttle::RepeatedWarning;
use crate::tls::{self, ServerStream, ServerTls};

/// Accepts connections to a port, with or without TLS.
#[derive(Clone, Debug)]
pub struct Acceptor {
    tls: ServerTls,
    /// Logged when a handshake fails.
    warning: Arc<Mutex<RepeatedWarning>>,
}

impl Acceptor {
    /// Accepts connections with TLS like this.
    pub fn new(tls: ServerTls) -> Self {
        Self { tls, warning: Arc::default() }
    }

    /// Waits for the first byte, and performs the TLS handshake if the caller starts one.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<ServerStream> {
        let from = stream.peer_addr()?.ip();
        let accepted = tls::accept(stream, &self.tls).await;
        // Anyone can cause this, and the caller learns the reason, so it is not part of the replica's status. A caller
        // that is cut off in the middle has no problem with TLS.
        if let Some(reason) = accepted.as_ref().err().and_then(|error| tls::problem(error)) {
            let mut warning = self.warning.lock().unwrap_or_else(PoisonError::into_inner);
            if warning.record(Instant::now()).is_some() {
                tracing::warn!(target: crate::transport::LOG, %from, reason, "a TLS handshake failed");
            }
        }
        accepted
    }
}
