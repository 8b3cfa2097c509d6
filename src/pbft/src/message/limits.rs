//! The limits of a client's requests.

/// The maximum number of commands in one request.
pub(crate) const MAX_COMMANDS: usize = 256;
/// The maximum total size of the commands in one request, in bytes.
///
/// A request with a single command may exceed this limit. A batch has room for several requests of this size.
pub(crate) const REQUEST_BYTES: usize = 256 * 1024;
/// The limit on how far a client may run ahead: the counters of its unanswered commands differ by less than this.
pub(crate) const REQUEST_SPAN: u64 = 1024;

/// Of this many commands of a replica's built-in client, one is [spot-checked](is_spot_checked).
const COMMANDS_PER_SPOT_CHECK: u64 = 256;

/// Whether the peers send REPLYs for the command with this counter even to a replica that executes the command itself.
///
/// The replica compares these REPLYs, to notice a peer that gives wrong results. The first command is among them.
pub(crate) fn is_spot_checked(counter: u64) -> bool {
    counter % COMMANDS_PER_SPOT_CHECK == 1
}
