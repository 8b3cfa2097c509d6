//! Requests for watches, and the responses that their clients get.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Change, Compacted, ErrorClass, KeyRange, KvError};

/// How many watches a stream may have.
pub(crate) const MAX_WATCHES_PER_STREAM: usize = 10_000;

/// What a client wants to watch.
#[expect(clippy::struct_excessive_bools, reason = "they are independent, as in etcd's API")]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WatchRequest {
    /// The id that the client has chosen; 0 to have one assigned.
    pub id: i64,
    /// The key or range that is watched.
    pub keys: KeyRange,
    /// The revision at which the watch starts, or 0 to start after the store's current revision.
    pub start_revision: i64,
    /// Also send the previous key-value pairs.
    pub prev_kv: bool,
    /// Leave out writes.
    pub no_put: bool,
    /// Leave out deletions.
    pub no_delete: bool,
    /// Regularly send the revision if there are no changes.
    pub progress_notify: bool,
    /// Split responses that are large.
    pub fragment: bool,
}

impl WatchRequest {
    /// Whether a change concerns the watched keys, and passes the watch's filters.
    pub fn selects(&self, change: &Change) -> bool {
        self.keys.contains(&change.kv.key) && !(if change.is_deletion { self.no_delete } else { self.no_put })
    }
}

/// A message to a client about a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchResponse {
    /// The id of the watch; -1 if the response concerns no single watch.
    pub id: i64,
    /// All changes up to this revision have been sent.
    pub revision: i64,
    /// What the response says.
    pub what: WatchResponseKind,
}

/// The kinds of responses.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum WatchResponseKind {
    /// The watch exists now.
    Created,
    /// The watch was not created.
    Refused(WatchError),
    /// The client has cancelled the watch.
    Cancelled,
    /// The watch has ended, because changes that it has not sent yet were compacted.
    Compacted(Compacted),
    /// The watch has ended, because changes that it has not sent yet cannot be read, for this reason.
    Failed(String),
    /// `changes` in order, to be sent with the previous key-value pairs if `prev_kv` is set. With `more`, another
    /// fragment of the same revision follows.
    Changes { changes: Vec<Arc<Change>>, prev_kv: bool, more: bool },
    /// The changes that this request selects in the response's revision. They are too many to hold, so the server reads them
    /// from the store while it sends them, in fragments if the request allows that.
    LargeRevision(WatchRequest),
    /// There were no changes up to the response's revision.
    Progress,
}

/// Why a watch is not created. Where etcd has the same error, the text is the same, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The range ends before it begins.
    #[error("mvcc: watcher range is empty")]
    EmptyRange,
    /// The first revision is negative.
    #[error("{}", KvError::Compacted)]
    NegativeRevision,
    /// There is already a watch with this id.
    #[error("mvcc: duplicate watch ID provided on the WatchStream")]
    DuplicateId,
    /// The watches of all clients take too much memory.
    #[error(
        "rpc error: code = ResourceExhausted desc = the node's watches have reached their memory limit: cancel some, \
         or use another node"
    )]
    NoMemory,
    /// The caller may not read the keys.
    #[error("rpc error: code = {} desc = {}", code_of(*.0), .0)]
    Denied(KvError),
    /// The stream has too many watches.
    #[error(
        "this stream has {MAX_WATCHES_PER_STREAM} watches, which is the limit: cancel some, or open another stream"
    )]
    TooMany,
}

/// A request to read past changes from the store, so that a lagging watch can catch up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatchUpRead {
    /// The key or range that is watched.
    pub keys: KeyRange,
    /// The first revision that the watch has not been sent.
    pub from: i64,
    /// Whether the watch wants the previous key-value pairs.
    pub prev_kv: bool,
}

/// The name of an error's code, as etcd writes it when it refuses a watch.
fn code_of(error: KvError) -> &'static str {
    match error.class() {
        ErrorClass::PermissionDenied => "PermissionDenied",
        ErrorClass::Unauthenticated => "Unauthenticated",
        _ => "InvalidArgument",
    }
}
