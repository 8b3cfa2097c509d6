//! [`PeerUser`]: the local user who opened a connection.
//!
//! All users of this machine can reach the web UI's port, and may see its address, token included, in the arguments of
//! the browser. So the caller must also be a process of this user, or of root. The check fails closed: a connection
//! whose owner the system does not name is refused.

use std::net::{SocketAddr, SocketAddrV4};
use std::process::{Command, Stdio};

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use consensusctl_cluster::tcp_sockets;
use nix::unistd::Uid;
use procfs_core::net::TcpNetEntry;
use tokio::net::{TcpListener, TcpStream};

/// How many times to search the system's socket list for the owner of a connection.
///
/// One search may not be enough, because the list can omit a socket while others open and close.
const MAX_LOOKUPS: usize = 3;

/// The other end of a connection to the web UI.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PeerUser {
    /// Whether the other end of the connection is known to belong to this user or to root.
    pub(super) is_this_user: bool,
}

impl Connected<IncomingStream<'_, TcpListener>> for PeerUser {
    fn connect_info(stream: IncomingStream<'_, TcpListener>) -> Self {
        Self::of(stream.io(), Uid::current())
    }
}

impl PeerUser {
    /// Looks up whether the client end of the local connection `stream` belongs to the OS user `me` or to root.
    fn of(stream: &TcpStream, me: Uid) -> Self {
        let look_up = |_| {
            let (Ok(SocketAddr::V4(client)), Ok(SocketAddr::V4(server))) =
                (stream.peer_addr(), stream.local_addr())
            else {
                return None;
            };
            if cfg!(target_os = "linux") {
                owner_in_table(tcp_sockets(client.port()), client, server)
            } else {
                ask_lsof(client, server)
            }
        };
        // After a reset, the owner that was found may be that of a new connection from the same port.
        let owner = (0..MAX_LOOKUPS).find_map(look_up).filter(|_| stream.peer_addr().is_ok());
        Self { is_this_user: owner.is_some_and(|user| user == me || user.is_root()) }
    }
}

/// The user that owns the socket `client`, which is connected to `server`.
fn owner_in_table(
    mut sockets: impl Iterator<Item = TcpNetEntry>,
    client: SocketAddrV4,
    server: SocketAddrV4,
) -> Option<Uid> {
    // A client may reach an IPv4 address with an IPv6 socket.
    let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    let ends = [client, server].map(SocketAddr::V4);
    // A socket that its process has closed has no inode, and may be listed as root's.
    let socket =
        sockets.find(|it| [it.local_address, it.remote_address].map(canonical) == ends && it.inode != 0);
    socket.map(|socket| Uid::from_raw(socket.uid))
}

/// Asks `lsof` which user owns the socket `client`. For systems without `/proc`, such as macOS.
fn ask_lsof(client: SocketAddrV4, server: SocketAddrV4) -> Option<Uid> {
    let list = |program| {
        let selection = format!("-iTCP:{}", client.port());
        Command::new(program).args(["-nPw", "-Fun", &selection]).stdin(Stdio::null()).output().ok()
    };
    let listing = ["/usr/sbin/lsof", "/usr/bin/lsof"].into_iter().find_map(list)?.stdout;
    // The line with the user of a process comes before those with the names of its sockets.
    let listing = String::from_utf8_lossy(&listing);
    let socket = format!("n{client}->{server}");
    let mut before = listing.lines().rev().skip_while(|line| *line != socket);
    before.find_map(|line| line.strip_prefix('u'))?.parse().ok().map(Uid::from_raw)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use procfs_core::net::TcpNetEntries;
    use procfs_core::{ExplicitSystemInfo, FromReadSI};

    use super::*;

    /// Connects to a new local listener through `host`, and returns the client and server ends. Returns `None` if
    /// connecting fails.
    async fn connection(host: &str) -> Option<(TcpStream, TcpStream)> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect((host, listener.local_addr().unwrap().port())).await.ok()?;
        Some((client, listener.accept().await.unwrap().0))
    }

    #[tokio::test]
    async fn an_open_connection_of_this_user_is_admitted_and_a_closed_one_has_no_owner() {
        // The machine may have no IPv6.
        let mapped = connection("::ffff:127.0.0.1").await;
        for (client, accepted) in [connection("127.0.0.1").await.unwrap()].into_iter().chain(mapped) {
            assert!(PeerUser::of(&accepted, Uid::current()).is_this_user);
            drop(client);
            // The end of the stream: no child process that another test is starting still holds the socket.
            accepted.readable().await.unwrap();
            for me in [Uid::current(), Uid::from_raw(0)] {
                assert!(!PeerUser::of(&accepted, me).is_this_user, "as {me}");
            }
        }
    }

    #[tokio::test]
    async fn lsof_names_the_owner_of_a_connection() {
        if !["/usr/sbin/lsof", "/usr/bin/lsof"].iter().any(|program| Path::new(program).exists()) {
            return println!("skipped: lsof is not installed");
        }
        let (client, _accepted) = connection("127.0.0.1").await.unwrap();
        let (Ok(SocketAddr::V4(from)), Ok(SocketAddr::V4(to))) = (client.local_addr(), client.peer_addr())
        else {
            panic!("the addresses are not IPv4");
        };
        assert_eq!(ask_lsof(from, to), Some(Uid::current()));
        assert_eq!(ask_lsof(from, SocketAddrV4::new(*to.ip(), 1)), None);
    }

    #[test]
    fn the_owner_is_that_of_the_clients_end() {
        let table = "sl local_address rem_address st tx_queue rx_queue tr tm->when retrnsmt uid timeout inode\n\
                     0: 0100007F:0001 0100007F:0002 01 0:0 0:0 0 1000 0 71 1\n\
                     1: 0100007F:0002 0100007F:0001 01 0:0 0:0 0 1001 0 72 1\n\
                     2: 0100007F:0003 0100007F:0001 05 0:0 0:0 0    0 0  0 1\n";
        let system = ExplicitSystemInfo {
            is_little_endian: true,
            boot_time_secs: 0,
            ticks_per_second: 0,
            page_size: 0,
        };
        let sockets = TcpNetEntries::from_read(table.as_bytes(), &system).unwrap().0;
        let at = |port| SocketAddrV4::new([127, 0, 0, 1].into(), port);
        // An open socket, a closed one, and one that is not listed.
        let owners = [2, 3, 4].map(|port| owner_in_table(sockets.iter().cloned(), at(port), at(1)));
        assert_eq!(owners, [Some(Uid::from_raw(1001)), None, None]);
    }
}
