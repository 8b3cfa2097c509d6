//! The limits of a client's requests.

/// The maximum number of commands in one request.
pub(crate) const MAX_COMMANDS: usize = 256;
/// The maximum total size of the commands in one request, in bytes.
///
/// A request with a single command may exceed this limit. A batch has room for several requests of this size.
pub(crate) const REQUEST_BYTES: usize = 256 * 1024;
/// The limit on how far a client may run ahead: the counters of its unanswered commands differ by less than this.
pub(crate) const REQUEST_SPAN: u64 = 1024;
