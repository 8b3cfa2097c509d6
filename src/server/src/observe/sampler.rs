//! [`Sampler`]: measures something at an interval while callers want it, and shares the result among them.
//!
//! Anyone may ask a port for its health. With a sampler, the cost does not depend on how many callers ask, or how often.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt as _};
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;

/// One measurement.
pub(crate) struct Sample<T> {
    pub(crate) value: T,
    /// The time until the next measurement.
    pub(crate) valid_for: Duration,
    /// Whether to take the next measurement even if no caller waits for it.
    pub(crate) continues: bool,
}

/// Takes a measurement periodically while callers need it, and shares the latest result among them. Dropping the
/// sampler stops the measurements.
pub(crate) struct Sampler<T> {
    /// The latest measurement. It is reset to `None` when measuring pauses for lack of callers.
    latest: watch::Sender<Option<T>>,
    wanted: Arc<Notify>,
    task: StopOnDrop,
}

/// Stops the measurements of a [`Sampler`] when dropped.
pub(crate) struct StopOnDrop(AbortHandle);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl<T: Clone + PartialEq + Send + Sync + 'static> Sampler<T> {
    /// Polls the endless stream `samples` whenever a measurement is due. With `at_once`, the first measurement does not
    /// wait for a caller. Must be called within a tokio runtime.
    pub(crate) fn start(samples: BoxStream<'static, Sample<T>>, at_once: bool) -> Self {
        let latest = watch::Sender::new(None);
        let wanted = Arc::new(Notify::new());
        let task = tokio::spawn(Self::run(samples, at_once, latest.clone(), Arc::clone(&wanted)));
        Self { latest, wanted, task: StopOnDrop(task.abort_handle()) }
    }

    /// Returns a guard that stops the measurements even if the sampler lives on. After that, [`get`](Self::get) may
    /// wait forever.
    pub(crate) fn stop_on_drop(&self) -> StopOnDrop {
        StopOnDrop(self.task.0.clone())
    }

    async fn run(
        mut samples: BoxStream<'static, Sample<T>>,
        mut continues: bool,
        latest: watch::Sender<Option<T>>,
        wanted: Arc<Notify>,
    ) {
        loop {
            while !continues && latest.is_closed() {
                latest.send_replace(None);
                wanted.notified().await;
            }
            let Some(sample) = samples.next().await else { return };
            if latest.borrow().as_ref() != Some(&sample.value) {
                latest.send_replace(Some(sample.value));
            }
            continues = sample.continues;
            tokio::time::sleep(sample.valid_for).await;
        }
    }

    /// Follows the measurements, which continue for as long as the receiver exists.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<T>> {
        let receiver = self.latest.subscribe();
        self.wanted.notify_one();
        receiver
    }

    /// Returns the latest measurement. If measuring was paused, resumes it and waits for the first result.
    pub(crate) async fn get(&self) -> T {
        let mut receiver = self.subscribe();
        let latest = receiver.wait_for(Option::is_some).await;
        latest.ok().and_then(|latest| latest.clone()).expect("the sampler holds a sender")
    }

    /// The latest measurement, without causing a new one.
    pub(crate) fn peek(&self) -> watch::Ref<'_, Option<T>> {
        self.latest.borrow()
    }
}
