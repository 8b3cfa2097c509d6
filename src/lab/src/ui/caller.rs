//! [`Caller`]: which local user has connected.
//!
//! All users of this machine can reach the page's port, and may see its address, token included, in the arguments of the
//! browser. So the caller must also be a process of this user, or of root. The check fails closed: a connection whose owner
//! the system does not name is refused.

use std::fs;
use std::net::{SocketAddr, SocketAddrV4};
use std::process::{Command, Stdio};

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use nix::unistd::Uid;
use tokio::net::{TcpListener, TcpStream};

/// How often to look for a connection. A listing can skip a socket while others come and go.
const ATTEMPTS: usize = 3;

/// How Linux writes an IPv6 address that contains an IPv4 address, up to that address.
const MAPPED: [u32; 3] = [0, 0, u32::from_ne_bytes([0, 0, 0xff, 0xff])];

/// The other end of a connection to the page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Caller {
    /// Whether it is known to belong to this user or to root.
    pub(super) is_this_user: bool,
}

impl Connected<IncomingStream<'_, TcpListener>> for Caller {
    fn connect_info(stream: IncomingStream<'_, TcpListener>) -> Self {
        Self::of(stream.io(), Uid::current())
    }
}

impl Caller {
    /// The other end of an accepted connection, as seen by the user `me`.
    fn of(stream: &TcpStream, me: Uid) -> Self {
        let look_up = |_| {
            let (Ok(SocketAddr::V4(client)), Ok(SocketAddr::V4(server))) =
                (stream.peer_addr(), stream.local_addr())
            else {
                return None;
            };
            if cfg!(target_os = "linux") { ask_linux(client, server) } else { ask_lsof(client, server) }
        };
        // After a reset, the owner that was found may be that of a new connection from the same port.
        let owner = (0..ATTEMPTS).find_map(look_up).filter(|_| stream.peer_addr().is_ok());
        Self { is_this_user: owner.is_some_and(|user| user == me || user.is_root()) }
    }
}

fn ask_linux(client: SocketAddrV4, server: SocketAddrV4) -> Option<Uid> {
    // A client may reach an IPv4 address with an IPv6 socket.
    [("tcp", &[][..]), ("tcp6", &MAPPED[..])].into_iter().find_map(|(table, prefix)| {
        let sockets = fs::read_to_string(format!("/proc/self/net/{table}")).ok()?;
        owner_in_table(&sockets, &name_in_table(prefix, client), &name_in_table(prefix, server))
    })
}

/// The user that owns the socket `client`, which is connected to `server`.
fn owner_in_table(sockets: &str, client: &str, server: &str) -> Option<Uid> {
    sockets.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, from, to, _, _, _, _, user, _, inode, ..] = fields[..] else { return None };
        // A socket that its process has closed has no inode, and may be listed as root's.
        (from == client && to == server && inode != "0").then(|| user.parse().ok().map(Uid::from_raw))?
    })
}

fn name_in_table(prefix: &[u32], address: SocketAddrV4) -> String {
    let words = prefix.iter().copied().chain([u32::from_ne_bytes(address.ip().octets())]);
    let words: Vec<String> = words.map(|word| format!("{word:08X}")).collect();
    format!("{}:{:04X}", words.concat(), address.port())
}

/// For systems without `/proc`, such as macOS.
fn ask_lsof(client: SocketAddrV4, server: SocketAddrV4) -> Option<Uid> {
    let list = |program| {
        let selection = format!("-iTCP:{}", client.port());
        Command::new(program).args(["-nPw", "-Fun", &selection]).stdin(Stdio::null()).output().ok()
    };
    let listing = ["/usr/sbin/lsof", "/usr/bin/lsof"].into_iter().find_map(list)?.stdout;
    // The line with the user of a process comes before those with the names of its sockets.
    let (listing, socket) = (String::from_utf8_lossy(&listing), format!("n{client}->{server}"));
    let mut before = listing.lines().rev().skip_while(|line| *line != socket);
    before.find_map(|line| line.strip_prefix('u'))?.parse().ok().map(Uid::from_raw)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// A connection from this process, and its accepted end.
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
            assert!(Caller::of(&accepted, Uid::current()).is_this_user);
            drop(client);
            // The end of the stream: no child process that another test is starting still holds the socket.
            accepted.readable().await.unwrap();
            for me in [Uid::current(), Uid::from_raw(0)] {
                assert!(!Caller::of(&accepted, me).is_this_user, "as {me}");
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
                     0: SERVER CLIENT 01 0:0 0:0 0 1000 0 71 1\n\
                     1: CLIENT SERVER 01 0:0 0:0 0 1001 0 72 1\n\
                     2: CLOSED SERVER 05 0:0 0:0 0    0 0  0 1\n";
        let owners = ["CLIENT", "CLOSED", "HIDDEN"].map(|client| owner_in_table(table, client, "SERVER"));
        assert_eq!(owners, [Some(Uid::from_raw(1001)), None, None]);
    }
}
