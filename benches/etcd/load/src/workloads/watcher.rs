//! A stream of watches that checks its events.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use etcd_client::{Client, WatchOptions, WatchResponse, WatchStream};

pub(super) struct Watcher {
    stream: WatchStream,
    watches: BTreeMap<i64, Watch>,
}

struct Watch {
    /// The key or the prefix that is watched.
    key: String,
    /// The revision of the latest response's last event, or 0.
    revision: i64,
}

impl Watcher {
    /// Opens a stream, and waits until its first watch is created.
    pub(super) async fn open(client: &Client, key: String, options: WatchOptions) -> Result<Self> {
        let mut watch_client = client.watch_client().max_decoding_message_size(usize::MAX);
        let stream = watch_client.watch(key.as_str(), Some(options)).await?;
        let mut watcher = Self { stream, watches: BTreeMap::new() };
        watcher.await_creation(key).await?;
        Ok(watcher)
    }

    /// Adds a watch of one key. No event may arrive in the meantime.
    pub(super) async fn add(&mut self, key: String) -> Result<()> {
        self.stream.watch(key.as_str(), None).await?;
        self.await_creation(key).await
    }

    /// Receives a response, and returns the number of its events. Each must be new, in order, and of a watched key.
    pub(super) async fn receive(&mut self) -> Result<usize> {
        let response = self.next_response().await?;
        if response.events().is_empty() {
            return Ok(0);
        }
        let watch = self.watches.get_mut(&response.watch_id()).context("got events of an unknown watch")?;
        // The events of one revision arrive in one response.
        let mut min_revision = watch.revision + 1;
        for event in response.events() {
            let entry = event.kv().context("an event has no key")?;
            ensure!(
                entry.key().starts_with(watch.key.as_bytes()),
                "the watch of {} got another key",
                watch.key
            );
            ensure!(entry.mod_revision() >= min_revision, "the watch of {} got an old event", watch.key);
            min_revision = entry.mod_revision();
        }
        watch.revision = min_revision;
        Ok(response.events().len())
    }

    async fn await_creation(&mut self, key: String) -> Result<()> {
        let response = self.next_response().await?;
        ensure!(response.created(), "the watch of {key} was not created: {response:?}");
        self.watches.insert(response.watch_id(), Watch { key, revision: 0 });
        Ok(())
    }

    async fn next_response(&mut self) -> Result<WatchResponse> {
        let response = self.stream.message().await?.context("a stream of watches has ended")?;
        ensure!(!response.canceled(), "a watch was cancelled: {response:?}");
        Ok(response)
    }
}
