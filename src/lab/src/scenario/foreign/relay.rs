//! [`Relay`]: passes on the TCP connections between the nodes of another system, and cuts, delays or throttles them.
//!
//! Each node advertises the address of a relay in place of its own. All nodes share one host, so the address of a
//! connection does not tell which of them has opened it; Linux does, by the process that owns the socket. A cut link
//! holds its bytes back until it is healed, just as TCP would repeat packets that a firewall drops.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::BytesMut;
use consensusctl_cluster::Error;
use consensusctl_core::NodeId;
use consensusctl_core::transport::throttle_time;
use consensusctl_scenario::LinkEffect;
use nix::unistd::{Pid, getpgid};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::LinkConditions;

/// The maximum number of bytes that the relay reads at once.
const CHUNK_BYTES: usize = 16 << 10;

/// How many chunks may be under way in one direction of a connection.
const MAX_CHUNKS: usize = 1024;
/// The maximum delay of a link. Longer delays are shortened, so that no time overflows.
const MAX_DELAY: Duration = Duration::from_hours(24);
/// How long the nodes may take to connect to each other.
const FIRST_CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of new connections that are queued while the relay looks up which node opened each.
const MAX_QUESTIONS: usize = 1024;

/// A question about which node owns a socket: the socket's local and remote port, and the channel for the answer.
type OwnerQuery = ((u16, u16), oneshot::Sender<NodeId>);

/// Forwards the connections between the nodes of an external system under test, so that link faults can be injected.
///
/// Dropping it closes the connections.
pub(super) struct Relay {
    links: watch::Sender<LinkConditions>,
    /// Maps each process group id to the node that runs in that group.
    groups: watch::Sender<BTreeMap<Pid, NodeId>>,
    /// Whether any node has connected.
    is_used: watch::Sender<bool>,
    questions: mpsc::Sender<OwnerQuery>,
    tasks: JoinSet<()>,
}

impl Relay {
    pub(super) fn new() -> Self {
        let (questions, mut asked) = mpsc::channel(MAX_QUESTIONS);
        let (groups, known) = watch::channel(BTreeMap::new());
        let mut tasks = JoinSet::new();
        // A search takes milliseconds, and nodes that get no answer dial again. So one search serves all who wait.
        tasks.spawn(async move {
            let mut waiting = Vec::new();
            while asked.recv_many(&mut waiting, MAX_QUESTIONS).await > 0 {
                let groups = known.borrow().clone();
                let owners = spawn_blocking(move || owners(&groups)).await.unwrap_or_default();
                for (ports, answer) in waiting.drain(..) {
                    owners.get(&ports).map(|id| oneshot::Sender::send(answer, *id));
                }
            }
        });
        Self { links: watch::Sender::default(), groups, is_used: watch::Sender::default(), questions, tasks }
    }

    /// Passes the connections to `address` on to node `to`, which listens at `target`.
    pub(super) async fn listen(&mut self, to: NodeId, address: &str, target: &str) -> Result<(), Error> {
        let listener = TcpListener::bind(address)
            .await
            .map_err(|error| Error::io(format!("cannot listen on {address}"), &error))?;
        let links = self.links.subscribe();
        let questions = self.questions.clone();
        let is_used = self.is_used.clone();
        let target = target.to_owned();
        self.tasks.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                match listener.accept().await {
                    Ok((stream, _)) => drop(connections.spawn(relay(
                        stream,
                        to,
                        target.clone(),
                        questions.clone(),
                        links.clone(),
                    ))),
                    // There may be no file descriptor.
                    Err(_) => sleep(crate::scenario::POLL_INTERVAL).await,
                }
                is_used.send_replace(true);
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(())
    }

    pub(super) fn register(&self, id: NodeId, group: Pid) {
        self.groups.send_modify(|groups| {
            groups.retain(|_, other| *other != id);
            groups.insert(group, id);
        });
    }

    /// Replaces the faults of all links. Fails if the nodes connect to each other directly, so that the faults would
    /// have no effect.
    pub(super) async fn set(&self, links: LinkConditions) -> Result<(), Error> {
        let mut is_used = self.is_used.subscribe();
        let has_links = self.groups.borrow().len() > 1;
        if has_links && timeout(FIRST_CONNECTION_TIMEOUT, is_used.wait_for(|is_used| *is_used)).await.is_err()
        {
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
    to: NodeId,
    target: String,
    questions: mpsc::Sender<OwnerQuery>,
    links: watch::Receiver<LinkConditions>,
) -> io::Result<()> {
    let (answer, origin) = oneshot::channel();
    questions
        .try_send(((near.peer_addr()?.port(), near.local_addr()?.port()), answer))
        .map_err(io::Error::other)?;
    // A connection of unknown origin could lead around a partition. Without Linux, there is none.
    let from = origin
        .await
        .ok()
        .or((!cfg!(target_os = "linux")).then_some(to))
        .ok_or(io::ErrorKind::PermissionDenied)?;
    until_connected(&links, from, to).await?;
    let mut far = TcpStream::connect(target).await?;
    near.set_nodelay(true).and(far.set_nodelay(true))?;
    let (from_near, to_near) = near.split();
    let (from_far, to_far) = far.split();
    tokio::try_join!(pass(from_near, to_far, (from, to), &links), pass(from_far, to_near, (to, from), &links))
        .map(drop)
}

/// The node that has each TCP socket, by its local and its remote port.
fn owners(groups: &BTreeMap<Pid, NodeId>) -> BTreeMap<(u16, u16), NodeId> {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten();
    let mut inodes = BTreeMap::new();
    for process in entries("/proc".into()) {
        let pid = process.file_name().to_str().and_then(|name| name.parse().ok()).map(Pid::from_raw);
        let Some(&id) = pid.and_then(|pid| groups.get(&getpgid(Some(pid)).ok()?)) else { continue };
        inodes.extend(entries(process.path().join("fd")).filter_map(|file| {
            Some((
                fs::read_link(file.path())
                    .ok()?
                    .to_str()?
                    .strip_prefix("socket:[")?
                    .strip_suffix(']')?
                    .to_owned(),
                id,
            ))
        }));
    }
    // These tables may have tens of thousands of closed connections, which `procfs_core` would parse in full.
    let tables = ["/proc/self/net/tcp", "/proc/self/net/tcp6"]
        .map(|table| fs::read_to_string(table).unwrap_or_default());
    let socket = |line: &str| {
        let mut fields = line.split_ascii_whitespace();
        let local = fields.nth(1)?;
        let remote = fields.next()?;
        let id = inodes.get(fields.nth(6)?)?;
        let port = |address: &str| u16::from_str_radix(address.rsplit(':').next()?, 16).ok();
        Some(((port(local)?, port(remote)?), *id))
    };
    tables.iter().flat_map(|table| table.lines()).filter_map(socket).collect()
}

async fn until_connected(
    links: &watch::Receiver<LinkConditions>,
    from: NodeId,
    to: NodeId,
) -> io::Result<()> {
    links.clone().wait_for(|links| !links.is_cut(from, to)).await.map(drop).map_err(io::Error::other)
}

/// The lowest rate among the throttles of a link, in bytes per second; `None` if the link is not throttled.
fn throttled_rate(links: &LinkConditions, from: NodeId, to: NodeId) -> Option<u64> {
    let rate_of = |effect| if let LinkEffect::Throttle(rate) = effect { Some(rate) } else { None };
    links.effects(from, to).filter_map(rate_of).min()
}

/// Waits until `bytes` have passed the throttle of a link, or until the link's rate changes.
async fn until_transmitted(links: &watch::Receiver<LinkConditions>, from: NodeId, to: NodeId, bytes: usize) {
    let current = throttled_rate(&links.borrow(), from, to);
    let Some(rate) = current else { return };
    let mut links = links.clone();
    let changed = links.wait_for(|links| throttled_rate(links, from, to) != current);
    drop(timeout(throttle_time(bytes, rate), changed).await);
}

/// Forwards bytes from `source` to `sink` in order, applying the faults injected on the link from node `from` to node
/// `to`.
async fn pass(
    mut source: ReadHalf<'_>,
    mut sink: WriteHalf<'_>,
    (from, to): (NodeId, NodeId),
    links: &watch::Receiver<LinkConditions>,
) -> io::Result<()> {
    let (sender, mut chunks) = mpsc::channel(MAX_CHUNKS);
    let read = async move {
        let mut buffer = BytesMut::with_capacity(CHUNK_BYTES);
        // An error ends the stream like its end: after the bytes before it, and only if the link works.
        while let Ok(1..) = source.read_buf(&mut buffer).await {
            let mut delay = Duration::ZERO;
            for effect in links.borrow().effects(from, to) {
                if let LinkEffect::Delay { by_ms, jitter_ms } = effect {
                    let millis = by_ms.saturating_add(rand::random_range(0..=jitter_ms));
                    delay += Duration::from_millis(millis).min(MAX_DELAY);
                }
            }
            if sender.send((Instant::now() + delay, buffer.split())).await.is_err() {
                break;
            }
            buffer.reserve(CHUNK_BYTES / 4);
        }
        Ok(())
    };
    let write = async {
        while let Some((due, chunk)) = chunks.recv().await {
            // Even a timer that is due waits for the next millisecond.
            if due > Instant::now() {
                sleep_until(due).await;
            }
            until_transmitted(links, from, to, chunk.len()).await;
            until_connected(links, from, to).await?;
            sink.write_all(&chunk).await?;
        }
        until_connected(links, from, to).await?;
        sink.shutdown().await
    };
    tokio::try_join!(read, write).map(drop)
}
