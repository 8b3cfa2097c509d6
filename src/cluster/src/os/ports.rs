//! Finding out which process uses a port, and finding free ports for temporary clusters.

use std::fs::{self, File, OpenOptions};
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use consensusctl_core::{NodeId, SuggestedCommand};
use procfs_core::net::{TcpNetEntries, TcpNetEntry, TcpState};
use procfs_core::{ExplicitSystemInfo, FromReadSI};

use super::files;
use crate::{Error, Result};

/// The range in which [`free_ports`] searches. It is above the well-known ports, and below the ranges that Linux (from
/// 32768) and macOS (from 49152) use for outgoing connections, so these cannot take a port in the meantime.
const FREE_RANGE: std::ops::Range<u16> = 20_000..32_000;

/// How many ports [`free_ports`] reserves beyond those that it returns. New members get them from [`next_free`].
const SPARE_PORTS: u16 = 8;

/// The address on `host` with the lowest free port above the ports of the `taken` addresses.
pub(crate) fn next_free<'a>(host: &str, taken: impl Iterator<Item = &'a str>) -> Result<String> {
    let port = |address: &str| address.rsplit_once(':')?.1.parse::<u16>().ok();
    let highest = taken.filter_map(port).max().unwrap_or_default();
    let free = |port: &u16| TcpListener::bind(format!("{host}:{port}")).is_ok();
    let port = (highest.saturating_add(1)..u16::MAX).find(free);
    let port = port.ok_or_else(|| Error::failed(format!("there is no free port above {highest}")))?;
    Ok(format!("{host}:{port}"))
}

/// Checks that a node can listen on its address. If not, the error names the process that uses the address.
pub(crate) fn check_free(id: NodeId, address: &str) -> Result<()> {
    let start = SuggestedCommand::new("node").option("--id", id).option("--config", "FILE");
    let elsewhere = format!("run this on the host with that address: {start}");
    bind(&format!("node {id}"), address, "other ports with --port BASE", &elsewhere).map(drop)
}

/// Listens on `address` for `who`. If that fails, the error names the process that uses the address, and the hint
/// suggests `option`.
pub fn listen(who: &str, address: &str, option: &str) -> Result<TcpListener> {
    bind(
        who,
        address,
        &format!("another port with {option}"),
        &format!("choose another address with {option}"),
    )
}

/// Whether an address can be reached only from this machine.
pub fn is_loopback(address: &str) -> bool {
    address.to_socket_addrs().is_ok_and(|mut all| all.all(|address| address.ip().is_loopback()))
}

/// Binds a TCP listener to `address`.
///
/// The other arguments are used only in errors. `who` names the server. `choose` is the alternative to suggest if the
/// port is in use. `elsewhere` is the hint if the address does not belong to this machine.
fn bind(who: &str, address: &str, choose: &str, elsewhere: &str) -> Result<TcpListener> {
    let resolved: Vec<SocketAddr> = address
        .to_socket_addrs()
        .map_err(|error| Error::io(format!("{who}: cannot resolve {address}"), &error))?
        .collect();
    let failed = |what: &str| Error::failed(format!("{who}: {address} is {what}"));
    consensusctl_net::bind_tcp(&resolved).map_err(|error| match error.kind() {
        std::io::ErrorKind::AddrInUse => {
            let port = resolved.first().map_or(0, SocketAddr::port);
            let holder = holder(port);
            if holder.is_none() && is_closing(port) {
                return failed("still occupied by a closed connection, for at most a minute")
                    .hint(format!("try again later, or choose {choose}"));
            }
            let holder = holder.unwrap_or_else(|| "an unknown process".to_owned());
            failed(&format!("in use by {holder}")).hint(format!("stop that process, or choose {choose}"))
        }
        std::io::ErrorKind::AddrNotAvailable => failed("not an address of this machine").hint(elsewhere),
        _ => Error::io(format!("{who}: cannot listen on {address}"), &error),
    })
}

/// The process that listens on a port of this machine, for example `python3 (pid 123)`. `None` if it is unknown, as for
/// processes of other users.
#[cfg(target_os = "linux")]
pub fn holder(port: u16) -> Option<String> {
    let listening = tcp_sockets(port).filter(|socket| socket.state == TcpState::Listen);
    let inodes: Vec<String> = listening.map(|socket| format!("socket:[{}]", socket.inode)).collect();
    let mut pids =
        fs::read_dir("/proc").ok()?.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    let has_socket = |pid: &u32| {
        fs::read_dir(format!("/proc/{pid}/fd")).is_ok_and(|fds| {
            fds.filter_map(|fd| fs::read_link(fd.ok()?.path()).ok())
                .any(|target| inodes.iter().any(|inode| target.as_os_str() == inode.as_str()))
        })
    };
    let pid = pids.find(has_socket)?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    Some(format!("{} (pid {pid})", name.trim()))
}

/// The TCP sockets on this machine with this local port, IPv4 first. Only Linux lists any.
pub fn tcp_sockets(port: u16) -> impl Iterator<Item = TcpNetEntry> {
    // Only the byte order matters for these tables.
    let is_little_endian = cfg!(target_endian = "little");
    let system =
        ExplicitSystemInfo { is_little_endian, boot_time_secs: 0, ticks_per_second: 0, page_size: 0 };
    let tables =
        ["/proc/self/net/tcp", "/proc/self/net/tcp6"].map(|table| TcpNetEntries::from_file(table, &system));
    tables
        .into_iter()
        .flatten()
        .flat_map(|table| table.0)
        .filter(move |socket| socket.local_address.port() == port)
}

/// Whether a port is known to be occupied only by closed connections (`TIME_WAIT`).
fn is_closing(port: u16) -> bool {
    let mut sockets = tcp_sockets(port).peekable();
    sockets.peek().is_some() && sockets.all(|socket| socket.state == TcpState::TimeWait)
}

/// The process that listens on a port of this machine. `None` if it is unknown.
#[cfg(not(target_os = "linux"))]
pub fn holder(port: u16) -> Option<String> {
    let output = std::process::Command::new("lsof")
        .args(["-nP", "-F", "pc", "-sTCP:LISTEN", &format!("-iTCP:{port}")])
        .output()
        .ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let field = |letter: char| text.lines().find_map(|line| line.strip_prefix(letter).map(str::to_owned));
    Some(format!("{} (pid {})", field('c')?, field('p')?))
}

/// Consecutive free ports. No other call of [`free_ports`] on this machine returns them while this is held.
#[derive(Debug)]
pub struct FreePorts {
    first: u16,
    count: u16,
    _locks: Vec<File>,
}

impl FreePorts {
    /// The first port. The others follow it.
    pub fn first(&self) -> u16 {
        self.first
    }

    /// All ports.
    pub fn ports(&self) -> impl Iterator<Item = u16> + use<> {
        self.first..self.first + self.count
    }
}

/// Finds `count` consecutive free ports, and reserves each for the caller with a lock file. Other programs can still
/// take a port before a node listens on it.
pub fn free_ports(count: u16) -> Result<FreePorts> {
    let dir = lock_dir()?;
    let width = count.saturating_add(SPARE_PORTS);
    let slots = (FREE_RANGE.end - FREE_RANGE.start) / width;
    // Start at a position derived from the pid, so that parallel runs do not compete for the same locks.
    let start = (std::process::id() as u16).wrapping_mul(37);
    for i in 0..slots {
        let first = FREE_RANGE.start + start.wrapping_add(i) % slots * width;
        if let Some(locks) = (first..first + width).map(|port| reserve(&dir, port)).collect() {
            return Ok(FreePorts { first, count, _locks: locks });
        }
    }
    Err(Error::failed(format!("cannot find {count} consecutive free ports from {} on", FREE_RANGE.start)))
}

/// The directory of the lock files. Only this user can write to it.
fn lock_dir() -> Result<PathBuf> {
    let dir = files::runtime_dir()?.join("ports");
    files::create_private(&dir)?;
    Ok(dir)
}

fn reserve(dir: &std::path::Path, port: u16) -> Option<File> {
    let mut options = OpenOptions::new();
    options.create(true).truncate(false).write(true).mode(0o600);
    let file = options.open(dir.join(port.to_string())).ok()?;
    file.try_lock().ok()?;
    TcpListener::bind(("127.0.0.1", port)).ok()?;
    Some(file)
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn the_error_for_a_port_in_use_names_the_process() {
        let reserved = free_ports(1).unwrap();
        let listener = TcpListener::bind(("127.0.0.1", reserved.first())).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let error = check_free(NodeId(2), &address).unwrap_err();
        assert!(error.message.starts_with(&format!("node 2: {address} is in use by ")), "{error}");
        if cfg!(target_os = "linux") {
            assert!(error.message.contains(&format!("(pid {})", std::process::id())), "{error}");
        }
        let error = listen("the gateway", &address, "--listen ADDRESS").unwrap_err();
        assert!(error.message.starts_with(&format!("the gateway: {address} is in use by ")), "{error}");
        assert!(error.hint.unwrap().contains("--listen ADDRESS"));
        drop(listener);
        check_free(NodeId(2), &address).unwrap();
    }

    #[test]
    fn an_address_of_another_machine_is_refused_with_a_command_to_run_there() {
        // 192.0.2.0/24 is reserved for documentation (RFC 5737).
        let error = check_free(NodeId(3), "192.0.2.1:5001").unwrap_err();
        assert!(error.message.contains("is not an address of this machine"), "{error}");
        assert!(error.hint.unwrap().contains("node --id 3"));
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn the_error_for_a_port_in_time_wait_says_to_try_again() {
        // Without SO_REUSEADDR, so that the closed connection keeps the port occupied.
        let server = tokio::net::TcpSocket::new_v4().unwrap();
        server.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let server = server.listen(1).unwrap();
        let address = server.local_addr().unwrap();
        let client = std::net::TcpStream::connect(address).unwrap();
        let (accepted, _) = server.accept().await.unwrap();
        // The side that closes first enters TIME_WAIT.
        drop((accepted, server));
        drop(client);
        let error = check_free(NodeId(2), &address.to_string()).unwrap_err();
        assert_eq!(
            error.message,
            format!("node 2: {address} is still occupied by a closed connection, for at most a minute")
        );
        assert_eq!(error.hint.unwrap(), "try again later, or choose other ports with --port BASE");
    }

    #[test]
    fn two_calls_get_different_ports() {
        let one = free_ports(5).unwrap();
        let other = free_ports(5).unwrap();
        assert!(one.ports().all(|port| other.ports().all(|taken| taken != port)));
        let dir = lock_dir().unwrap();
        let port = one.first();
        assert!(reserve(&dir, port).is_none());
        assert!(reserve(&dir, port + 5).is_none(), "the port of the next member");
    }
}
