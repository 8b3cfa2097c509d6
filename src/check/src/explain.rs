//! Verdicts, and explanations for people.

use std::fmt::{self, Write as _};

use consensusctl_core::text::counted;
use consensusctl_kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, DeleteRangeResponse, KeyValue, LeaseOp, Op,
    PutRequest, RangeRequest, RangeResponse, Response, TxnOp, TxnOpResponse, TxnRequest, TxnResponse,
};
use serde::Serialize;

use crate::history::{CallOutcome, Operation};

/// The checker's verdict on a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Some order of the operations explains every reply.
    Passed(Summary),
    /// No order of the operations explains every reply.
    Violated(Explanation),
    /// The checker could not decide, for this reason. Never treat this as passed.
    Unknown(String),
}

/// What was checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Summary {
    /// Number of operations.
    pub operations: usize,
    /// Number of operations with unknown outcomes that may have changed something.
    pub unknown: usize,
    /// How many operations with unknown outcomes must have been executed to explain what other operations saw.
    pub unknown_executed: usize,
    /// The highest revision seen; zero for histories without revisions.
    pub revision: i64,
    /// How many times the search for an order had to backtrack.
    pub backtracks: u64,
}

/// The consistency guarantee that a history violates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Rule {
    /// A linearizable operation missed an operation that had completed before it began.
    RealTime,
    /// A reply contains a write that had not been requested yet.
    FromTheFuture,
    /// Two writes claim the same revision.
    OneWritePerRevision,
    /// A revision was seen that no operation can have created.
    UnexplainedRevision,
    /// A reply differs from what a correct store would have returned.
    WrongReply,
    /// A command of a session was executed twice.
    ExactlyOnce,
    /// A compacted revision was served, or a request was refused although its revision was not compacted.
    Compaction,
    /// No order of the operations explains all replies of one key.
    NoOrder,
    /// A watch was sent events out of order.
    WatchOrdered,
    /// A watch was sent an event twice.
    WatchUnique,
    /// A watch was sent the events of one revision in separate responses.
    WatchAtomic,
    /// A watch missed an event, or was sent a wrong one.
    WatchReliable,
    /// A watch did not begin at the revision that it asked for.
    WatchResumable,
    /// A watch missed a deletion at the revision of a compaction.
    WatchCompactedDeletion,
    /// A watch was sent a progress notification for a revision before it had been sent all events up to that revision.
    WatchBookmarkable,
    /// A watch was sent a progress notification below its start revision.
    WatchProgressBeforeStart,
    /// A progress notification is below a revision that its watch had already reached.
    WatchProgressOrdered,
    /// An event has a wrong previous value.
    WatchPrevKv,
    /// An event is wrong about whether it created its key.
    WatchIsCreate,
    /// A watch was sent an event that it did not ask for.
    WatchFilter,
}

impl Rule {
    /// A short description of the violated guarantee.
    pub const fn title(self) -> &'static str {
        match self {
            Self::RealTime => "an operation missed one that had completed before it began",
            Self::FromTheFuture => "a reply contains a write that had not been requested yet",
            Self::OneWritePerRevision => "two writes claim the same revision",
            Self::UnexplainedRevision => "no operation can have created a revision that was seen",
            Self::WrongReply => "a reply differs from what a correct store would have returned",
            Self::ExactlyOnce => "a command of a session was executed twice",
            Self::Compaction => "requests for compacted revisions were handled incorrectly",
            Self::NoOrder => "no order of the operations explains their replies",
            Self::WatchOrdered => "a watch was sent events out of order",
            Self::WatchUnique => "a watch was sent an event twice",
            Self::WatchAtomic => "a watch was sent the events of one revision apart",
            Self::WatchReliable => "a watch missed an event, or was sent a wrong one",
            Self::WatchResumable => "a watch did not begin at the revision that it asked for",
            Self::WatchCompactedDeletion => "a watch missed a deletion at the revision of a compaction",
            Self::WatchBookmarkable => "a progress notification overtook events that it covers",
            Self::WatchProgressBeforeStart => {
                "a watch was sent a progress notification below its start revision"
            }
            Self::WatchProgressOrdered => "a progress notification took a watch back to an earlier revision",
            Self::WatchPrevKv => "an event has a wrong previous value",
            Self::WatchIsCreate => "an event is wrong about whether it created its key",
            Self::WatchFilter => "a watch was sent an event that it did not ask for",
        }
    }
}

/// Why no correct store can have produced a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Explanation {
    /// The violated guarantee.
    pub rule: Rule,
    /// What happened, in one to three sentences.
    pub story: String,
    /// The operations that contradict each other, by line in the file; the one at fault comes first.
    pub lines: Vec<usize>,
    /// Descriptions of the operations that contradict each other, in the order of `lines`.
    pub operations: Vec<String>,
}

impl Explanation {
    pub(crate) fn new(rule: Rule, story: impl Into<String>, operations: &[&Operation]) -> Self {
        let mut explanation = Self { rule, story: story.into(), lines: Vec::new(), operations: Vec::new() };
        for operation in operations {
            explanation.involve(operation);
        }
        explanation
    }

    /// Adds an operation, unless it is there already.
    pub(crate) fn involve(&mut self, operation: &Operation) {
        // The end of a lease is not in the file.
        if operation.line > 0 && !self.lines.contains(&operation.line) {
            self.lines.push(operation.line);
            self.operations.push(describe(operation));
        }
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}: {}", self.rule.title(), self.story)?;
        self.operations.iter().try_for_each(|operation| writeln!(f, "  {operation}"))
    }
}

/// Returns the label for `operation` in the explanation of a violation, such as `line 12` or `the end of lease 7`.
pub(crate) fn name(operation: &Operation) -> String {
    match &operation.op {
        Op::Lease(LeaseOp::Revoke(lease)) => format!("the end of lease {lease}"),
        _ => format!("line {}", operation.line),
    }
}

/// Formats a time, such as `1.250340 s`.
pub(crate) fn seconds(us: u64) -> String {
    format!("{}.{:06} s", us / 1_000_000, us % 1_000_000)
}

/// Describes an operation in one line.
pub(crate) fn describe(operation: &Operation) -> String {
    let time = match operation.completed {
        Some(completed) => format!("{} to {}", seconds(operation.invoked), seconds(completed)),
        None => format!("{}, never returned", seconds(operation.invoked)),
    };
    let mut text = format!("line {}: client {}", operation.line, operation.client);
    if let Some(tag) = operation.session {
        let _ = write!(text, " (session {}, number {})", tag.session, tag.sequence);
    }
    if let Some(node) = operation.node {
        let _ = write!(text, " at node {node}");
    }
    let kind = if operation.consistency == crate::Consistency::Serializable { "serializable " } else { "" };
    let _ = write!(text, ", {time}: {kind}{}", op(&operation.op));
    let _ = match &operation.outcome {
        CallOutcome::Ok(reply) => write!(text, " -> {}", response(reply)),
        CallOutcome::Error(error) => write!(text, " -> error: {error}"),
        CallOutcome::Refused(why) => write!(text, " -> refused, never executed: {why}"),
        CallOutcome::Unknown(why) => write!(text, " -> outcome unknown: {why}"),
    };
    text
}

/// Formats bytes for people: as text where possible, and shortened.
pub(crate) fn show(bytes: &[u8]) -> String {
    const MAX_SHOWN_BYTES: usize = 40;
    let text = bytes[..bytes.len().min(MAX_SHOWN_BYTES)].escape_ascii().to_string();
    if bytes.len() > MAX_SHOWN_BYTES {
        format!("\"{text}…\" ({} bytes)", bytes.len())
    } else {
        format!("\"{text}\"")
    }
}

pub(crate) fn keys(key: &[u8], range_end: &[u8]) -> String {
    match range_end {
        [] => show(key),
        [0] => format!("all from {}", show(key)),
        _ => format!("{} up to {}", show(key), show(range_end)),
    }
}

pub(crate) fn op(op: &Op) -> String {
    match op {
        Op::Range(request) => range(request),
        Op::Put(request) => put(request),
        Op::DeleteRange(request) => delete(request),
        Op::Txn(request) => txn(request),
        Op::Compact(request) => format!("compact {}", request.revision),
        Op::OpenSession => "open a session".to_owned(),
        Op::ContinueCompaction => "continue the compaction".to_owned(),
        Op::Lease(op) => format!("{op:?}"),
        Op::Alarm(op) => format!("{op:?}"),
        op @ (Op::Auth(_) | Op::Configure(_) | Op::PinSnapshot) => format!("{op:?}"),
    }
}

fn range(request: &RangeRequest) -> String {
    let mut text = format!("get {}", keys(&request.key, &request.range_end));
    if request.revision > 0 {
        let _ = write!(text, " at revision {}", request.revision);
    }
    if request.limit > 0 {
        let _ = write!(text, " limit {}", request.limit);
    }
    if request.count_only {
        text.push_str(" count only");
    }
    text
}

fn put(request: &PutRequest) -> String {
    format!("put {} = {}", show(&request.key), show(&request.value))
}

fn delete(request: &DeleteRangeRequest) -> String {
    format!("delete {}", keys(&request.key, &request.range_end))
}

fn txn(request: &TxnRequest) -> String {
    let branch = |ops: &[TxnOp]| ops.iter().map(txn_op).collect::<Vec<_>>().join("; ");
    let compare: Vec<_> = request.compare.iter().map(condition).collect();
    let mut text = format!("if {} then {{{}}}", compare.join(" and "), branch(&request.success));
    if !request.failure.is_empty() {
        let _ = write!(text, " else {{{}}}", branch(&request.failure));
    }
    text
}

fn txn_op(op: &TxnOp) -> String {
    match op {
        TxnOp::Range(request) => range(request),
        TxnOp::Put(request) => put(request),
        TxnOp::DeleteRange(request) => delete(request),
        TxnOp::Txn(request) => txn(request),
    }
}

fn condition(compare: &Compare) -> String {
    let relation = match compare.result {
        CompareResult::Equal => "=",
        CompareResult::Greater => ">",
        CompareResult::Less => "<",
        CompareResult::NotEqual => "!=",
    };
    let (property, target) = match &compare.target {
        CompareTarget::Version(version) => ("version", version.to_string()),
        CompareTarget::Create(revision) => ("create", revision.to_string()),
        CompareTarget::Mod(revision) => ("mod", revision.to_string()),
        CompareTarget::Value(value) => ("value", show(value)),
        CompareTarget::Lease(lease) => ("lease", lease.to_string()),
    };
    format!("{property}({}) {relation} {target}", keys(&compare.key, &compare.range_end))
}

pub(crate) fn response(response: &Response) -> String {
    let text = match response {
        Response::Range(reply) => found(reply),
        Response::Put(reply) => match &reply.prev_kv {
            Some(before) => format!("was {}", key_value(before)),
            None => "done".to_owned(),
        },
        Response::DeleteRange(reply) => deleted(reply),
        Response::Txn(reply) => txn_reply(reply),
        Response::Compact(_) | Response::PinSnapshot(_) | Response::MembershipChange(_) => "done".to_owned(),
        Response::OpenSession(reply) => format!("session {}", reply.session),
        Response::Lease(reply) => format!("{:?}", reply.result),
        Response::Alarm(reply) => format!("{:?}", reply.alarms),
        Response::Auth(reply) => format!("{:?}", reply.result),
    };
    match response.revision() {
        0 => text,
        revision => format!("revision {revision}: {text}"),
    }
}

fn found(reply: &RangeResponse) -> String {
    const MAX_SHOWN_KEYS: usize = 4;
    if reply.kvs.is_empty() {
        return if reply.count == 0 {
            "nothing".to_owned()
        } else {
            counted(reply.count.unsigned_abs(), "key", "keys")
        };
    }
    let mut shown: Vec<_> = reply.kvs.iter().take(MAX_SHOWN_KEYS).map(key_value).collect();
    if reply.kvs.len() > MAX_SHOWN_KEYS {
        shown.push(format!("and {} more", reply.kvs.len() - MAX_SHOWN_KEYS));
    }
    shown.join(", ")
}

fn deleted(reply: &DeleteRangeResponse) -> String {
    match reply.prev_kvs.first() {
        Some(first) => format!("deleted {}, first {}", reply.deleted, key_value(first)),
        None => format!("deleted {}", reply.deleted),
    }
}

fn txn_reply(reply: &TxnResponse) -> String {
    let word = if reply.succeeded { "condition met" } else { "condition not met" };
    let parts: Vec<_> = reply
        .responses
        .iter()
        .map(|part| match part {
            TxnOpResponse::Range(reply) => found(reply),
            TxnOpResponse::Put(_) => "put".to_owned(),
            TxnOpResponse::DeleteRange(reply) => deleted(reply),
            TxnOpResponse::Txn(reply) => txn_reply(reply),
        })
        .collect();
    if parts.is_empty() { word.to_owned() } else { format!("{word}; {}", parts.join("; ")) }
}

/// Formats a key with its value and revisions.
pub(crate) fn key_value(kv: &KeyValue) -> String {
    if kv.mod_revision == 0 {
        return format!("{} = {}", show(&kv.key), show(&kv.value));
    }
    format!(
        "{} = {} (mod {}, version {}, created {})",
        show(&kv.key),
        show(&kv.value),
        kv.mod_revision,
        kv.version,
        kv.create_revision
    )
}
