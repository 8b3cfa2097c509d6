//! The metadata that is sent along with etcd's messages.

use consensusctl_core::{Digest, NodeId, unhex};
use consensusctl_kv::SessionTag;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::{Request, Status};

use super::names::{LEADER, MAX_RESULT, ONE_PAGE, OUTCOME, SESSION, STATE};
use super::requests::Malformed;

/// What an error says about the execution of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Execution {
    /// The command was not and will not be executed.
    NeverExecuted,
    /// The command may have been executed, or may be later.
    Unknown,
}

impl Execution {
    const fn text(self) -> &'static str {
        match self {
            Self::NeverExecuted => "never-executed",
            Self::Unknown => "unknown",
        }
    }
}

/// Adds a write's session id and sequence number to its metadata, so that the cluster executes the write only once.
pub(crate) fn set_session(metadata: &mut MetadataMap, tag: SessionTag) {
    metadata.insert(SESSION, ascii(&format!("{}-{}", tag.session, tag.sequence)));
}

/// A size limit that a client sets on a result. The node sends an error instead of a larger result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ResultLimit {
    /// The result must fit into one reply of the store. The node must not assemble a larger result from pages, because
    /// this client could not receive it.
    OnePage,
    /// The result may also have no more than this many bytes.
    AtMost(usize),
}

impl ResultLimit {
    pub(crate) fn mark<T>(self, mut request: Request<T>) -> Request<T> {
        request.metadata_mut().insert(ONE_PAGE, MetadataValue::from_static("1"));
        if let Self::AtMost(bytes) = self {
            limit_result(request.metadata_mut(), bytes);
        }
        request
    }
}

/// Limits the result of a call to `bytes`, unless the call has a limit already.
pub(crate) fn limit_result(metadata: &mut MetadataMap, bytes: usize) {
    if !metadata.contains_key(MAX_RESULT) {
        metadata.insert(MAX_RESULT, bytes.into());
    }
}

/// The size limit that a client has set on a result, in bytes.
pub fn max_result_of(metadata: &MetadataMap) -> Option<usize> {
    metadata.get(MAX_RESULT)?.to_str().ok()?.parse().ok()
}

/// Parses a write's session id and sequence number from its gRPC metadata. Returns `Ok(None)` if the metadata names no
/// session.
pub fn session_of(metadata: &MetadataMap) -> Result<Option<SessionTag>, Malformed> {
    let Some(value) = metadata.get(SESSION) else { return Ok(None) };
    let tag = value.to_str().ok().and_then(parse_tag).ok_or(Malformed::Session)?;
    Ok(Some(tag))
}

/// Adds metadata to a snapshot request that selects the state with this digest.
pub fn set_state(metadata: &mut MetadataMap, digest: &Digest) {
    metadata.insert(STATE, ascii(&digest.to_string()));
}

/// Reads the digest of the state that a snapshot request selects; `None` if the request selects no state.
pub fn state_of(metadata: &MetadataMap) -> Result<Option<Digest>, Malformed> {
    let Some(value) = metadata.get(STATE) else { return Ok(None) };
    let digest = value.to_str().ok().and_then(|text| unhex(text).ok()).ok_or(Malformed::State)?;
    Ok(Some(Digest(digest)))
}

fn parse_tag(text: &str) -> Option<SessionTag> {
    let (session, sequence) = text.split_once('-')?;
    let tag = SessionTag { session: parse_number(session)?, sequence: parse_number(sequence)? };
    (tag.sequence > 0).then_some(tag)
}

/// Parses a number. Accepts only digits, since `str::parse` would also accept a sign.
fn parse_number(text: &str) -> Option<u64> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) { text.parse().ok() } else { None }
}

/// Records in the metadata of the gRPC error `status` whether the failed command may have been executed.
pub fn set_outcome(status: &mut Status, outcome: Execution) {
    status.metadata_mut().insert(OUTCOME, MetadataValue::from_static(outcome.text()));
}

/// Whether the command may have been executed; `None` if the error does not say, as when it comes from etcd or a proxy.
pub fn outcome_of(status: &Status) -> Option<Execution> {
    let text = status.metadata().get(OUTCOME)?.to_str().ok()?;
    [Execution::NeverExecuted, Execution::Unknown].into_iter().find(|outcome| outcome.text() == text)
}

/// Adds the leader's id to an error.
pub fn set_leader(status: &mut Status, leader: NodeId) {
    status.metadata_mut().insert(LEADER, ascii(&leader.to_string()));
}

/// The leader's id, if the error contains it.
pub fn leader_of(status: &Status) -> Option<NodeId> {
    status.metadata().get(LEADER)?.to_str().ok().and_then(parse_number).map(NodeId)
}

fn ascii(text: &str) -> MetadataValue<Ascii> {
    text.parse().expect("digits and hyphens are ASCII")
}
