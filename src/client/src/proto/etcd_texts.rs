//! The texts that are part of etcd's wire protocol. No other module of the client recognises an error by its text.
//!
//! A node sends a [`Reason`](super::Reason) with its errors. etcd itself sends only a text, and so does the response
//! that cancels a watch.

use consensusctl_kv::KvError;
use tonic::{Code, Status};

/// The error of the store that etcd reports with this message.
pub(crate) fn store_error(message: &str) -> Option<KvError> {
    KvError::ALL.into_iter().find(|error| error.to_string() == message)
}

/// Whether `status` is the error with which a Go gRPC server, such as etcd, reports an unknown service.
///
/// The message text is checked too, because a proxy's HTTP 404 also results in the code `Unimplemented`.
pub(crate) fn is_unknown_service(status: &Status) -> bool {
    status.code() == Code::Unimplemented && status.message().starts_with("unknown service")
}

/// Whether a node has cancelled a watch for lack of memory, so that another node may still serve the watch.
///
/// Only the gRPC code counts, which the reason carries in the same form as etcd's reasons.
pub(crate) fn is_out_of_watch_memory(cancel_reason: &str) -> bool {
    cancel_reason.starts_with("rpc error: code = ResourceExhausted ")
}

#[cfg(test)]
mod tests {
    use consensusctl_kv::WatchError;

    use super::*;

    #[test]
    fn a_lack_of_memory_is_recognised_by_its_code() {
        assert!(is_out_of_watch_memory(&WatchError::NoMemory.to_string()));
        assert!(!is_out_of_watch_memory(&WatchError::TooMany.to_string()));
    }
}
