//! The signals that ask a command to end.

use std::future::poll_fn;
use std::sync::LazyLock;
use std::task::Poll;

use nix::sys::signal::{self, SigHandler, Signal};
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::{CliError, CliResult};

/// Receives Ctrl-C, SIGTERM and the hangup of the terminal. Once a `Signals` has been created, these signals no longer
/// end the process.
pub(crate) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Starts listening for the signals that ask a command to end, and for the signals in `more`.
    pub(crate) fn listen(more: &[Signal]) -> CliResult<Self> {
        // Under `nohup`, it stays ignored, also for child processes. A second look would remove the handler.
        static HANGUP: LazyLock<Option<Signal>> =
            LazyLock::new(|| (!ignore(Signal::SIGHUP)).then_some(Signal::SIGHUP));
        Self::of(HANGUP.iter().chain(more))
    }

    /// Starts listening for a node's signals. A node always listens for SIGHUP, on which it reloads its settings.
    pub(crate) fn of_node() -> CliResult<Self> {
        Self::of([Signal::SIGHUP].iter())
    }

    fn of<'a>(more: impl Iterator<Item = &'a Signal>) -> CliResult<Self> {
        let listen = |&signal: &Signal| match unix::signal(SignalKind::from_raw(signal as i32)) {
            Ok(stream) => Ok((signal, stream)),
            Err(error) => Err(CliError::failed(format!("cannot listen for signals: {error}"))),
        };
        more.chain(&[Signal::SIGINT, Signal::SIGTERM]).map(listen).collect::<CliResult<_>>().map(Self)
    }

    pub(crate) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            let mut all = self.0.iter_mut();
            let received =
                all.find_map(|(signal, stream)| stream.poll_recv(context).is_ready().then_some(*signal));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Completes on the first of the [`Signals`]. It listens as soon as it is called, even before it is awaited.
pub(crate) fn interrupted() -> CliResult<impl Future<Output = ()>> {
    let mut signals = Signals::listen(&[])?;
    Ok(async move {
        signals.next().await;
    })
}

/// Reports an interruption to several tasks, now or later. While this exists, the signals do not end the process.
#[derive(Debug)]
pub(crate) struct Interrupt {
    received: watch::Receiver<bool>,
    _listener: JoinSet<()>,
}

impl Interrupt {
    /// Starts listening for an interrupt signal, such as Ctrl-C, in a background task.
    pub(crate) fn listen() -> CliResult<Self> {
        let interrupted = interrupted()?;
        let (interrupt, received) = watch::channel(false);
        let mut listener = JoinSet::new();
        listener.spawn(async move {
            interrupted.await;
            interrupt.send_replace(true);
            // Keep the sender: receivers must not see a closed channel.
            std::future::pending::<()>().await;
        });
        Ok(Self { received, _listener: listener })
    }

    /// Returns a receiver that turns true on the first signal.
    pub(crate) fn subscribe(&self) -> watch::Receiver<bool> {
        self.received.clone()
    }

    /// Whether a signal was received.
    pub(crate) fn received(&self) -> bool {
        *self.received.borrow()
    }
}

/// Ignores a signal from now on. Returns whether it was ignored already.
#[expect(unsafe_code, reason = "there is no safe way to ignore a signal")]
pub(crate) fn ignore(signal: Signal) -> bool {
    // SAFETY: this installs no handler, and the previous one is not called.
    matches!(unsafe { signal::signal(signal, SigHandler::SigIgn) }, Ok(SigHandler::SigIgn))
}
