//! Writes and reads histories as JSON lines. `docs/reference/history-format.md` describes the format.

use std::io::{self, BufRead, Read as _, Write};

use consensusctl_core::NodeId;
use consensusctl_kv as kv;
use serde::{Deserialize, Serialize};

use super::{CallOutcome, Consistency, Fact, Header, History, Operation, WatchRecord, jepsen};

/// The version of the format that this module writes, and the only one it reads.
const FORMAT_VERSION: u32 = 1;

/// The longest line allowed, to avoid reading a file that is not a history into memory.
const MAX_LINE_BYTES: u64 = 64 << 20;

/// Why a file could not be read as a history.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum FormatError {
    /// Reading `line`, counted from 1, failed.
    #[error("line {line}: {source}")]
    Io { line: usize, source: io::Error },
    /// The text at `line` and `column`, both counted from 1, is invalid.
    #[error("line {line}, column {column}: {why}")]
    Invalid { line: usize, column: usize, why: String },
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct HeaderLine {
    history: String,
    version: u32,
    #[serde(default)]
    protocol: String,
    #[serde(default)]
    source: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    started: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    about: String,
}

/// A line of a history file, other than the header. It holds an operation, a watch, or a timestamped note (`at` and
/// `fact`).
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    at: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    until: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fact: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    client: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    session: Option<kv::SessionTag>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    node: Option<NodeId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    invoked: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    completed: Option<u64>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    serializable: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    op: Option<kv::Op>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    outcome: Option<CallOutcome>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    watch: Option<WatchRecord>,
}

fn write_line<W: Write>(out: &mut W, line: &impl Serialize) -> io::Result<()> {
    let mut text = serde_json::to_vec(line).map_err(io::Error::other)?;
    text.push(b'\n');
    out.write_all(&text)
}

impl History {
    /// Parses a history file: ours if it begins with a JSON object, and otherwise Jepsen's. Blank lines and a byte order
    /// mark are skipped.
    pub fn read(mut input: impl BufRead) -> Result<Self, FormatError> {
        let mut history = Self::default();
        let mut text = Vec::new();
        let mut line = 0;
        let mut has_header = false;
        loop {
            text.clear();
            line += 1;
            let read = (&mut input).take(MAX_LINE_BYTES).read_until(b'\n', &mut text);
            if read.map_err(|source| FormatError::Io { line, source })? == 0 {
                break;
            }
            let text = text.strip_prefix("\u{feff}".as_bytes()).filter(|_| line == 1).unwrap_or(&text);
            if text.trim_ascii().is_empty() {
                continue;
            }
            if has_header {
                history.add(line, text)?;
            } else if is_json(text) {
                history.header = read_header(line, text)?;
                has_header = true;
            } else {
                let blank_lines = io::repeat(b'\n').take(line as u64 - 1);
                return jepsen::read(blank_lines.chain(text).chain(input));
            }
        }
        if has_header {
            Ok(history)
        } else {
            Err(invalid(1, "the file is empty; a history starts with a header line"))
        }
    }

    /// Writes the history, facts first.
    pub fn write<W: Write>(&self, mut out: W) -> io::Result<W> {
        let Header { protocol, source, started, about } = self.header.clone();
        let history = "consensusctl".to_owned();
        let version = FORMAT_VERSION;
        write_line(&mut out, &HeaderLine { history, version, protocol, source, started, about })?;
        for Fact { at, until, what } in self.facts.iter().cloned() {
            write_line(&mut out, &Line { at: Some(at), until, fact: Some(what), ..Line::default() })?;
        }
        for operation in &self.operations {
            // Its `line` is not written, because its position in the file determines it.
            let line = Line {
                client: Some(operation.client),
                session: operation.session,
                node: operation.node,
                invoked: Some(operation.invoked),
                completed: operation.completed,
                serializable: operation.consistency == Consistency::Serializable,
                op: Some(operation.op.clone()),
                outcome: Some(operation.outcome.clone()),
                ..Line::default()
            };
            write_line(&mut out, &line)?;
        }
        for watch in &self.watches {
            write_line(&mut out, &Line { watch: Some(watch.clone()), ..Line::default() })?;
        }
        out.flush()?;
        Ok(out)
    }

    fn add(&mut self, number: usize, text: &[u8]) -> Result<(), FormatError> {
        let line: Line = parse(number, text)?;
        let Line { client, session, node, invoked, completed, serializable, .. } = line;
        let describes_call = client.or(invoked).or(completed).is_some()
            || session.is_some()
            || node.is_some()
            || serializable
            || line.outcome.is_some();
        if describes_call && line.op.is_none() {
            return Err(invalid(number, "the line has fields of an operation, but no `op`"));
        }
        if line.until.is_some() && line.fact.is_none() {
            return Err(invalid(number, "only a fact has `until`; an operation ends at `completed`"));
        }
        match (line.at, line.fact, line.op, line.watch) {
            (None, None, None, Some(watch)) => self.watches.push(WatchRecord { line: number, ..watch }),
            (Some(at), Some(_), None, None) if line.until.is_some_and(|until| until < at) => {
                return Err(invalid(number, "`until` is before `at`"));
            }
            (Some(at), Some(what), None, None) => self.facts.push(Fact { at, until: line.until, what }),
            (None, None, Some(op), None) => {
                let operation = Operation {
                    line: number,
                    client: client.ok_or_else(|| invalid(number, "`client` is missing"))?,
                    session,
                    op,
                    consistency: if serializable {
                        Consistency::Serializable
                    } else {
                        Consistency::Linearizable
                    },
                    node,
                    invoked: invoked.ok_or_else(|| invalid(number, "`invoked` is missing"))?,
                    completed,
                    outcome: line.outcome.ok_or_else(|| invalid(number, "`outcome` is missing"))?,
                };
                validate(&operation)?;
                self.operations.push(operation);
            }
            _ => {
                let why = "expected an operation (`client`, `invoked`, `op`, `outcome`), a `watch` or a fact (`at`, `fact`)";
                return Err(invalid(number, why));
            }
        }
        Ok(())
    }
}

/// Whether a line begins like a JSON object. The keys of Jepsen's maps begin with a colon.
fn is_json(line: &[u8]) -> bool {
    let inside = line.trim_ascii_start().strip_prefix(b"{").map(<[u8]>::trim_ascii_start);
    inside.is_some_and(|inside| inside.starts_with(b"\"") || inside.starts_with(b"}"))
}

fn read_header(line: usize, text: &[u8]) -> Result<Header, FormatError> {
    let header: HeaderLine = parse(line, text)?;
    if header.history != "consensusctl" {
        return Err(invalid(line, "this is not a consensusctl history"));
    }
    if header.version != FORMAT_VERSION {
        let why = format!("format version {} is not supported, only {FORMAT_VERSION}", header.version);
        return Err(invalid(line, why));
    }
    let HeaderLine { protocol, source, started, about, .. } = header;
    Ok(Header { protocol, source, started, about })
}

fn parse<'a, T: Deserialize<'a>>(line: usize, text: &'a [u8]) -> Result<T, FormatError> {
    serde_json::from_slice(text).map_err(|error| {
        let whole = error.to_string();
        let why = whole.split(" at line ").next().unwrap_or(&whole).to_owned();
        FormatError::Invalid { line, column: error.column().max(1), why }
    })
}

pub(super) fn invalid(line: usize, why: impl Into<String>) -> FormatError {
    FormatError::Invalid { line, column: 1, why: why.into() }
}

/// Checks that an operation read from a history file is well-formed. For example, it must not complete before it was
/// invoked.
fn validate(operation: &Operation) -> Result<(), FormatError> {
    let fail = |why: &str| Err(invalid(operation.line, why));
    if operation.completed.is_some_and(|completed| completed < operation.invoked) {
        return fail("`completed` is before `invoked`");
    }
    let answered = matches!(operation.outcome, CallOutcome::Ok(_) | CallOutcome::Error(_));
    if answered && operation.completed.is_none() {
        return fail("an operation with a reply needs a `completed` time");
    }
    if operation.consistency == Consistency::Serializable && !operation.op.is_read_only() {
        return fail("only reads can be `serializable`");
    }
    if let CallOutcome::Ok(response) = &operation.outcome {
        if !answers(&operation.op, response) {
            return fail("the reply does not match the kind of operation");
        }
        if response.revision() < 0 {
            return fail("a revision cannot be negative");
        }
    }
    Ok(())
}

fn answers(op: &kv::Op, response: &kv::Response) -> bool {
    matches!(
        (op, response),
        (kv::Op::Range(_), kv::Response::Range(_))
            | (kv::Op::Put(_), kv::Response::Put(_))
            | (kv::Op::DeleteRange(_), kv::Response::DeleteRange(_))
            | (kv::Op::Txn(_), kv::Response::Txn(_))
            | (kv::Op::Compact(_), kv::Response::Compact(_))
            | (kv::Op::OpenSession, kv::Response::OpenSession(_))
    )
}
