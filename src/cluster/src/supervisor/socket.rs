//! The supervisor's socket.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use consensusctl_net::log_throttle::RepeatedWarning;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::rpc::{RPC_VERSION, VersionedRequest};
use crate::os::files::remove_if_there;
use crate::{ClusterDir, Error, Reply, Request, Result, Supervisor};

/// The maximum size in bytes of a request to the supervisor. Even a request to partition the largest cluster is far
/// smaller.
const MAX_REQUEST_BYTES: u64 = 64 << 10;

/// How long to wait after a failure to accept a client.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A listening socket. Dropping it removes its path, unless another supervisor listens there by now.
#[derive(Debug)]
pub(crate) struct Socket {
    listener: UnixListener,
    path: PathBuf,
    inode: u64,
}

impl Socket {
    /// Listens on a Unix socket at `path`, replacing any socket that a killed supervisor has left there.
    ///
    /// The caller must hold the cluster directory's lock, so that no running supervisor loses its socket.
    pub(crate) fn bind(path: &Path) -> Result<Self> {
        remove_if_there(path)?;
        let doing = |error: std::io::Error| Error::io(format!("cannot listen on {}", path.display()), &error);
        let listener = UnixListener::bind(path).map_err(doing)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).map_err(doing)?;
        let inode = fs::metadata(path).map_err(doing)?.ino();
        Ok(Self { listener, path: path.to_owned(), inode })
    }

    /// Answers clients forever. `down` becomes true when the cluster is down.
    pub(crate) async fn serve(&self, supervisor: &Arc<Supervisor>, down: &watch::Receiver<bool>) {
        let mut warning = RepeatedWarning::default();
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => {
                    tokio::spawn(answer(stream, Arc::clone(supervisor), down.clone()));
                }
                Err(error) => {
                    if warning.record(Instant::now()).is_some() {
                        tracing::warn!("cannot accept clients: {error}");
                    }
                    // Most likely the process is out of file descriptors, and must wait until some are closed.
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if fs::metadata(&self.path).is_ok_and(|at_path| at_path.ino() == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

async fn answer(stream: UnixStream, supervisor: Arc<Supervisor>, down: watch::Receiver<bool>) {
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    let read = BufReader::new(read.take(MAX_REQUEST_BYTES)).read_line(&mut line).await;
    if !read.is_ok_and(|length| length > 0) {
        return;
    }
    let (replies, mut outbox) = mpsc::unbounded_channel();
    // In its own task, so that a request is completed even if the client disconnects.
    tokio::spawn(async move {
        let done = match parse(&line, &supervisor.setup.dir) {
            Ok(request) => carry_out(&supervisor, request, &replies, down).await,
            Err(error) => Err(error),
        };
        let _ = replies.send(match done {
            Ok(()) => Reply::Done { info: supervisor.info() },
            Err(error) => Reply::Failed { error },
        });
    });

    while let Some(reply) = outbox.recv().await {
        let mut text = serde_json::to_string(&reply).unwrap_or_default();
        text.push('\n');
        if write.write_all(text.as_bytes()).await.is_err() {
            return;
        }
    }
}

fn parse(line: &str, dir: &ClusterDir) -> Result<Request> {
    let invalid =
        |error: serde_json::Error| Error::usage(format!("invalid request to the supervisor: {error}"));
    let call: VersionedRequest = serde_json::from_str(line).map_err(invalid)?;
    if call.version != RPC_VERSION {
        let versions = format!(
            "the supervisor uses protocol version {RPC_VERSION}, but this program uses version {}",
            call.version
        );
        let down = dir.command("cluster down");
        return Err(Error::failed(versions)
            .hint(format!("take the cluster down with the version of the program that started it: {down}")));
    }
    serde_json::from_value(call.request).map_err(invalid)
}

async fn carry_out(
    supervisor: &Arc<Supervisor>,
    request: Request,
    replies: &mpsc::UnboundedSender<Reply>,
    mut down: watch::Receiver<bool>,
) -> Result<()> {
    match request {
        Request::Info => Ok(()),
        Request::Page { port } => supervisor.serve_web_ui(port).await,
        Request::Down => {
            supervisor.stop();
            // An error means that the supervisor has finished, and with it the whole cluster.
            let _ = down.wait_for(|down| *down).await;
            Ok(())
        }
        change => {
            tracing::info!(request = ?change, "received a request");
            let progress = |text: String| {
                let _ = replies.send(Reply::Progress { text });
            };
            supervisor.change(change, &progress).await
        }
    }
}
