//! [`Relay`]: passes on the TCP connections between the nodes of another system, and cuts, delays or throttles them.
//!
//! Each node advertises the address of a relay in place of its own. All nodes share one host, so the address of a
//! connection does not tell which of them has opened it; Linux does, by the process that owns the socket. A cut link
//! holds its bytes back until it is healed, just as TCP would repeat packets that a firewall drops.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use consensusctl_cluster::{Error, tcp_sockets};
use consensusctl_scenario::LinkEffect;
use nix::unistd::{Pid, getpgid};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until};

use super::Links;

/// The most bytes that are read at once, and how many such chunks may be under way in one direction of a connection.
const CHUNK_BYTES: usize = 16 << 10;
const CHUNKS: usize = 1024;
/// Longer delays are cut to this, so that no time overflows.
const MAX_DELAY: Duration = Duration::from_hours(24);

/// The relays of all nodes. Dropping this closes their connections.
#[derive(Default)]
pub(super) struct Relay {
    links: watch::Sender<Links>,
    /// The process group of each node.
    groups: watch::Sender<BTreeMap<u64, Pid>>,
    /// Whether any node has connected.
    is_used: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Relay {
    /// Passes the connections to `address` on to node `to`, which listens at `target`.
    pub(super) async fn listen(&mut self, to: u64, address: &str, target: &str) -> Result<(), Error> {
        let listener = TcpListener::bind(address)
            .await
            .map_err(|error| Error::io(format!("cannot listen on {address}"), &error))?;
        let (links, groups, target) = (self.links.subscribe(), self.groups.subscribe(), target.to_owned());
        let is_used = Arc::clone(&self.is_used);
        self.tasks.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                match listener.accept().await {
                    Ok((stream, _)) => drop(connections.spawn(relay(
                        stream,
                        to,
                        target.clone(),
                        groups.borrow().clone(),
                        links.clone(),
                    ))),
                    // There may be no file descriptor.
                    Err(_) => sleep(crate::scenario::POLL).await,
                }
                is_used.store(true, Ordering::Relaxed);
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(())
    }

    pub(super) fn register(&self, id: u64, group: Pid) {
        self.groups.send_modify(|groups| groups.extend([(id, group)]));
    }

    /// Fails if the nodes connect to each other directly, so that the faults would have no effect.
    pub(super) fn set(&self, links: Links) -> Result<(), Error> {
        if !self.is_used.load(Ordering::Relaxed) && self.groups.borrow().len() > 1 {
            return Err(Error::failed(
                "no node has connected to a relay: the nodes must reach each other at {relay}",
            ));
        }
        self.links.send_replace(links);
        Ok(())
    }
}

async fn relay(
    mut near: TcpStream,
    to: u64,
    target: String,
    groups: BTreeMap<u64, Pid>,
    links: watch::Receiver<Links>,
) -> io::Result<()> {
    let ends = (near.peer_addr()?, near.local_addr()?);
    let from = if cfg!(target_os = "linux") {
        spawn_blocking(move || owner(ends, &groups)).await?
    } else {
        Some(to)
    };
    // A connection of unknown origin could lead around a partition.
    let from = from.ok_or(io::ErrorKind::PermissionDenied)?;
    until_connected(&links, from, to).await?;
    let mut far = TcpStream::connect(target).await?;
    near.set_nodelay(true).and(far.set_nodelay(true))?;
    let ((from_near, to_near), (from_far, to_far)) = (near.split(), far.split());
    tokio::try_join!(pass(from_near, to_far, (from, to), &links), pass(from_far, to_near, (to, from), &links))
        .map(drop)
}

/// The node that has the socket with this local and this remote address.
fn owner((local, remote): (SocketAddr, SocketAddr), groups: &BTreeMap<u64, Pid>) -> Option<u64> {
    let socket = tcp_sockets(local.port())
        .find(|socket| socket.remote_address.port() == remote.port() && socket.inode != 0)?;
    let name = format!("socket:[{}]", socket.inode);
    fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
        let group = getpgid(Some(Pid::from_raw(process.file_name().to_str()?.parse().ok()?))).ok()?;
        let (id, _) = groups.iter().find(|(_, known)| **known == group)?;
        let mut files = fs::read_dir(process.path().join("fd")).ok()?.flatten();
        files
            .any(|file| fs::read_link(file.path()).is_ok_and(|target| target.as_os_str() == &*name))
            .then_some(*id)
    })
}

async fn until_connected(links: &watch::Receiver<Links>, from: u64, to: u64) -> io::Result<()> {
    links.clone().wait_for(|links| !links.is_cut(from, to)).await.map(drop).map_err(io::Error::other)
}

/// Passes on one direction of a connection, in order.
async fn pass(
    mut source: ReadHalf<'_>,
    mut sink: WriteHalf<'_>,
    (from, to): (u64, u64),
    links: &watch::Receiver<Links>,
) -> io::Result<()> {
    let (sender, mut chunks) = mpsc::channel(CHUNKS);
    let read = async move {
        let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
        // An error ends the stream like its end: after the bytes before it, and only if the link works.
        while let Ok(bytes @ 1..) = source.read_buf(&mut buffer).await {
            let (mut delay, mut transmission) = (Duration::ZERO, Duration::ZERO);
            for effect in links.borrow().effects(from, to) {
                match effect {
                    LinkEffect::Delay { by_ms, jitter_ms } => {
                        delay +=
                            Duration::from_millis(by_ms.saturating_add(rand::random_range(0..=jitter_ms)))
                                .min(MAX_DELAY);
                    }
                    LinkEffect::Throttle(rate) => {
                        transmission = transmission.max(Duration::from_secs_f64(bytes as f64 / rate as f64));
                    }
                    _ => {}
                }
            }
            if sender.send((Instant::now() + delay, transmission, buffer.split())).await.is_err() {
                break;
            }
            buffer.reserve(CHUNK_BYTES / 4);
        }
        Ok(())
    };
    let write = async {
        while let Some((due, transmission, chunk)) = chunks.recv().await {
            // Even a timer that is due waits for the next millisecond.
            if due > Instant::now() || !transmission.is_zero() {
                sleep_until(due.max(Instant::now()) + transmission).await;
            }
            until_connected(links, from, to).await?;
            sink.write_all(&chunk).await?;
        }
        until_connected(links, from, to).await?;
        sink.shutdown().await
    };
    tokio::try_join!(read, write).map(drop)
}
