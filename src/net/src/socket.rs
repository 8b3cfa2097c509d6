//! [`SocketStatistics`]: what the kernel has counted on a TCP connection. TCP hides the loss of packets from its users.
//! [`limit_unsent_bytes`] keeps the kernel's queue short.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Weak};

/// A weak handle for reading a socket's statistics.
///
/// It works only on Linux, and only until the guard returned by `SocketStatistics::of` is dropped.
#[derive(Clone, Debug, Default)]
pub(crate) struct SocketStatistics(Weak<OwnedFd>);

/// The kernel's counts of the TCP segments on a connection.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Segments {
    pub(crate) sent: u64,
    /// The number of lost segments. A segment is lost if this host dropped it, or if it was retransmitted and the
    /// receiver reported no duplicate (RFC 2883).
    pub(crate) lost: u64,
    /// The number of received segments with data, including duplicates.
    pub(crate) received: u64,
    /// The number of data bytes that were received, without duplicates.
    pub(crate) received_bytes: u64,
}

impl SocketStatistics {
    /// Returns a reader for a socket's statistics, and a guard that must be kept for the reader to work. The guard
    /// keeps the socket open, so drop it together with the socket.
    pub(crate) fn of(socket: &impl AsFd) -> (Self, Option<Arc<OwnedFd>>) {
        let guard = socket.as_fd().try_clone_to_owned().ok().map(Arc::new);
        (Self(guard.as_ref().map_or_default(Arc::downgrade)), guard)
    }

    pub(crate) fn read(&self) -> Option<Segments> {
        tcp_info(&*self.0.upgrade()?)
    }
}

#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "neither nix nor socket2 has this option")]
fn tcp_info(socket: &OwnedFd) -> Option<Segments> {
    use std::os::fd::AsRawFd as _;

    use nix::libc;

    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: the structure consists of integers, and the kernel writes at most `length` bytes to it.
    let (result, info) = unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        (
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                (&raw mut info).cast(),
                &raw mut length,
            ),
            info,
        )
    };
    // What the host's own firewall or queue drops is sent again as if for the first time. Old kernels count no deliveries.
    let accounted = [info.tcpi_total_retrans, info.tcpi_delivered, info.tcpi_unacked];
    let dropped = accounted.into_iter().fold(info.tcpi_data_segs_out, u32::wrapping_sub).cast_signed();
    let dropped = if info.tcpi_delivered == 0 { 0 } else { dropped.try_into().unwrap_or(0) };
    (result == 0).then(|| Segments {
        sent: info.tcpi_data_segs_out.into(),
        lost: u64::from(info.tcpi_total_retrans.saturating_sub(info.tcpi_dsack_dups)) + dropped,
        received: info.tcpi_data_segs_in.into(),
        received_bytes: info.tcpi_bytes_received,
    })
}

#[cfg(not(target_os = "linux"))]
fn tcp_info(_: &OwnedFd) -> Option<Segments> {
    None
}

/// Limits the bytes that wait in the socket of a link. Bytes in flight are not limited.
///
/// The kernel would otherwise take megabytes of bulk data, which no other lane and no keep-alive ping could overtake.
#[cfg(target_os = "linux")]
pub(crate) fn limit_unsent_bytes(socket: &impl AsFd) {
    /// The size of one coalesced write, so that a fast link stays busy until the next write.
    const MAX_UNSENT_BYTES: u32 = 32 << 10;

    if let Err(error) = socket2::SockRef::from(socket).set_tcp_notsent_lowat(MAX_UNSENT_BYTES) {
        tracing::debug!(%error, "cannot limit the unsent bytes of a link");
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn limit_unsent_bytes(_: &impl AsFd) {}
