//! Connection settings for both ends.

use std::time::Duration;

use tonic::transport::{ClientTlsConfig, Endpoint, Error};

/// How many calls a member may have in progress on a connection. A link needs one call for each of the protocol's
/// streaming RPCs, one for handshakes, and one for heartbeats.
pub const MAX_MEMBER_CALLS: u32 = 128;

/// How many bytes a peer may send on one stream before they are read, if a message may have `max_message_bytes`.
pub(super) const fn stream_window_bytes(max_message_bytes: usize) -> u32 {
    (max_message_bytes / 8) as u32
}

/// How many bytes a peer may send on a whole connection before they are read: a full second on a fast link.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 32 * 1024 * 1024;

/// The size of the largest HTTP/2 frame, and of the largest TLS record.
pub(super) const FRAME_BYTES: usize = 16 * 1024;

/// The time limit for connecting, which bounds how long a silent host delays the next attempt.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a connection may be silent before it is probed. This matters only for hosts that vanish; the end of a
/// process is noticed immediately.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait for the reply to a keep-alive ping before the connection is closed. A ping overtakes bulk
/// data, except for the few frames in the buffers of TLS and of the socket.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a host stands for all interfaces, as `0.0.0.0` and `[::]` do.
pub fn is_wildcard(host: &str) -> bool {
    host.trim_matches(['[', ']'])
        .parse::<std::net::IpAddr>()
        .is_ok_and(|ip| ip.to_canonical().is_unspecified())
}

/// Whether this is a host and port to which a node could connect.
pub fn is_valid_address(address: &str) -> bool {
    let port = address
        .rsplit_once(':')
        .filter(|(host, _)| !host.is_empty() && !is_wildcard(host))
        .map(|(_, port)| port);
    port.is_some_and(|port| port.parse::<u16>().is_ok_and(|port| port > 0)) && dialing(address, None).is_ok()
}

/// The endpoint of a peer at `address`, a host and port.
pub(crate) fn dialing(address: &str, tls: Option<ClientTlsConfig>) -> Result<Endpoint, Error> {
    let endpoint = match tls {
        Some(tls) => Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls)?,
        None => Endpoint::from_shared(format!("http://{address}"))?,
    };
    let endpoint = endpoint
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT);
    Ok(endpoint)
}
