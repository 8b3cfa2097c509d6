//! Reads Jepsen's histories of registers: its logs, and its files of EDN maps.
//!
//! Both are sequences of events. A process invokes `:read`, `:write` or `:cas`, and later completes it with `:ok`, `:fail`
//! or `:info` (unknown). The result is a history without revisions. Only the order of the events counts, not their times.

use std::collections::BTreeMap;
use std::io::Read;

use bytes::Bytes;
use clojure_reader::edn::{self, Edn};
use clojure_reader::error::Code;
use consensusctl_kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, DeleteRangeResponse, KeyValue, Op, PutRequest,
    PutResponse, RangeRequest, RangeResponse, Response, TxnOp, TxnRequest, TxnResponse,
};

use super::format::{FormatError, invalid};
use super::{CallOutcome, Consistency, Fact, Header, History, Operation};

/// The maximum size of a Jepsen file, in bytes. The whole file is read into memory. A history of this size would be far
/// too long to check anyway.
const MAX_BYTES: u64 = 256 << 20;

/// The maximum size of one event, in bytes.
const MAX_EVENT_BYTES: usize = 64 << 10;
/// The maximum number of collections and `#` tags in one event of a Jepsen history.
///
/// This bounds the nesting depth. Deep nesting is dangerous because it takes quadratic time to parse, and because
/// values are compared and dropped recursively.
const MAX_COLLECTIONS: usize = 1024;

/// The key used for operations in a Jepsen history that do not name a register.
const REGISTER: &str = "register";

/// The types of events, as a log has them.
const TYPES: [&str; 4] = [":invoke", ":ok", ":fail", ":info"];

/// An invocation or a completion by a client.
struct JepsenEvent<'a> {
    line: usize,
    process: u64,
    /// Jepsen's `:type`, without its colon.
    kind: &'a str,
    /// Jepsen's `:f`, without its colon.
    function: &'a str,
    value: &'a Edn<'a>,
    /// Whether a `:fail` of a `:cas` in this event would mean that the register held another value. In general, `:fail`
    /// means only that the operation did not happen. The text logs of Jepsen's test of etcd are the exception, unless the
    /// line shows an error.
    can_report_mismatch: bool,
    /// Nanoseconds since the start, if the file has times.
    time: Option<u64>,
}

/// Pairs invocations with their completions.
#[derive(Default)]
struct Pairing {
    history: History,
    /// The operation that each process has invoked and not completed yet.
    open: BTreeMap<u64, Operation>,
    /// The time and the `:f` of each event of the nemesis, Jepsen's fault injector.
    nemesis: Vec<(u64, String)>,
    /// The time of the last event, in microseconds.
    now: u64,
}

pub(super) fn read(input: impl Read) -> Result<History, FormatError> {
    let mut bytes = Vec::new();
    input
        .take(MAX_BYTES + 1)
        .read_to_end(&mut bytes)
        .map_err(|source| FormatError::Io { line: 1, source })?;
    if bytes.len() as u64 > MAX_BYTES {
        let why = format!("this is no consensusctl history, and Jepsen's may have {} MiB", MAX_BYTES >> 20);
        return Err(invalid(1, why));
    }
    let text = String::from_utf8_lossy(&bytes);
    let mut pairing = Pairing::default();
    let content = skip_blanks(&text);
    let content = content.strip_prefix(['[', '(']).map_or(content, skip_blanks);
    if content.starts_with(['{', '#']) {
        pairing.read_maps(&text, content)?;
    } else {
        (1..).zip(text.lines()).try_for_each(|(line, text)| pairing.read_log_line(line, text))?;
    }
    let Pairing { mut history, open, nemesis, now } = pairing;
    history.facts = faults(&nemesis, now);
    history.operations.extend(open.into_values());
    if history.operations.is_empty() {
        return Err(invalid(1, "this is neither a consensusctl history nor one of Jepsen's"));
    }
    Ok(History { header: Header { source: "Jepsen".to_owned(), ..Header::default() }, ..history })
}

/// Turns the events of Jepsen's fault injector (the nemesis) into faults, by pairing events such as `start` and `stop`.
///
/// Each event appears twice: when it is invoked, and when it completes. A fault that is never stopped lasts until
/// `end`.
fn faults(nemesis: &[(u64, String)], end: u64) -> Vec<Fact> {
    let has = |name: &str| nemesis.iter().any(|(_, function)| function == name);
    let start_restarts = has("kill") && !has("stop");
    let mut facts: Vec<Fact> = Vec::new();
    // By the function that ends it: the last fault, while it lasts.
    let mut open: BTreeMap<String, Option<usize>> = BTreeMap::new();
    for (at, function) in nemesis {
        let ended_by = match function.as_str() {
            "kill" if start_restarts => Some("start".to_owned()),
            "start" if start_restarts => None,
            "pause" => Some("resume".to_owned()),
            other => other.strip_prefix("start").map(|fault| format!("stop{fault}")),
        };
        let fact = |until| Fact { at: *at, until, what: format!("nemesis {function}") };
        if let Some(ended_by) = ended_by {
            open.entry(ended_by).or_default().get_or_insert_with(|| {
                facts.push(fact(Some(end)));
                facts.len() - 1
            });
        } else if let Some(fault) = open.get_mut(function) {
            if let Some(index) = fault.take() {
                facts[index].until = Some(*at);
            }
        } else {
            facts.push(fact(None));
        }
    }
    facts
}

/// Skips what EDN ignores: white space, commas and comments.
fn skip_blanks(mut text: &str) -> &str {
    loop {
        text = text.trim_start_matches(|c: char| c.is_whitespace() || c == ',');
        if !text.starts_with(';') {
            return text;
        }
        text = text.split_once('\n').map_or("", |(_, rest)| rest);
    }
}

/// Parses the first value of a text that begins on `line`, and returns the rest.
fn parse(line: usize, text: &str) -> Result<(Edn<'_>, &str), FormatError> {
    let parse_up_to = |end: usize| {
        let (value, rest) = edn::read(&text[..end])?;
        Ok::<_, clojure_reader::error::Error>((value, &text[end - rest.len()..]))
    };
    // Most events are too short to exceed a limit, which saves counting.
    let short = text.floor_char_boundary(MAX_COLLECTIONS);
    if let Some(parsed) = parse_up_to(short).ok().filter(|(_, rest)| text.len() - rest.len() < short) {
        return Ok(parsed);
    }
    let allowed = &text[..text.floor_char_boundary(MAX_EVENT_BYTES)];
    let end =
        allowed.match_indices(['{', '[', '(', '#']).nth(MAX_COLLECTIONS).map_or(allowed.len(), |it| it.0);
    let too_large = || {
        let why =
            format!("an event may have {} KiB and {MAX_COLLECTIONS} collections", MAX_EVENT_BYTES >> 10);
        invalid(line, why)
    };
    let (value, rest) = parse_up_to(end).map_err(|error| match error.code {
        Code::UnexpectedEOF if end < text.len() => too_large(),
        code => invalid(line + error.line.map_or(0, |lines| lines - 1), format!("invalid EDN: {code:?}")),
    })?;
    if end < text.len() && text.len() - rest.len() == end { Err(too_large()) } else { Ok((value, rest)) }
}

impl Pairing {
    /// Reads maps from `rest`, which is the end of `text`. The maps may be inside a vector or a list.
    fn read_maps(&mut self, text: &str, mut rest: &str) -> Result<(), FormatError> {
        let mut line = 1;
        let mut counted = 0;
        while !rest.is_empty()
            && !rest.strip_prefix([']', ')']).is_some_and(|end| skip_blanks(end).is_empty())
        {
            let offset = text.len() - rest.len();
            line += text[std::mem::replace(&mut counted, offset)..offset].matches('\n').count();
            let (map, after) = parse(line, rest)?;
            self.read_map(line, &map)?;
            rest = skip_blanks(after);
        }
        Ok(())
    }

    fn read_map(&mut self, line: usize, map: &Edn<'_>) -> Result<(), FormatError> {
        // Newer versions write records, such as `#jepsen.history.Op{…}`.
        let map = if let Edn::Tagged(_, inner) = map { inner } else { map };
        let field = |name: &'static str| map.get(&Edn::key(name));
        let number =
            |name| if let Some(Edn::Int(number)) = field(name) { u64::try_from(*number).ok() } else { None };
        let (Some(Edn::Key(kind)), Some(Edn::Key(function))) = (field("type"), field("f")) else {
            return Err(invalid(line, "expected a map with the keywords `:type` and `:f`"));
        };
        let nil = Edn::Nil;
        let time = number("time");
        match (number("process"), field("process")) {
            (Some(process), _) => {
                let value = field("value").unwrap_or(&nil);
                self.add(&JepsenEvent {
                    line,
                    process,
                    kind,
                    function,
                    value,
                    can_report_mismatch: false,
                    time,
                })
            }
            (None, Some(Edn::Key(_))) => {
                self.add_nemesis(line, time, function);
                Ok(())
            }
            _ => Err(invalid(line, "`:process` must be a number, or a keyword such as `:nemesis`")),
        }
    }

    /// Parses one line of a Jepsen text log, and records the event in it. Lines without an event are skipped.
    ///
    /// An event stands at the end of its line. It consists of a process, a type, a function, a value and an optional
    /// error.
    fn read_log_line(&mut self, line: usize, text: &str) -> Result<(), FormatError> {
        let (mut process, mut rest) = first_word(text);
        let kind = loop {
            let (word, after) = first_word(rest);
            rest = after;
            match word {
                "" => return Ok(()),
                kind if TYPES.contains(&kind) => break &kind[1..],
                other => process = other,
            }
        };
        let (function, rest) = first_word(rest);
        let Some(function) = function.strip_prefix(':') else { return Ok(()) };
        if process == ":nemesis" {
            self.add_nemesis(line, None, function);
        }
        let Ok(process) = process.parse() else { return Ok(()) };
        // Otherwise, the last line of a log that was cut off could become a read of `nil`.
        if skip_blanks(rest).is_empty() {
            return Err(invalid(line, "the event has no value"));
        }
        let (value, error) = parse(line, rest)?;
        // A failure may also show its error in place of its value.
        let can_report_mismatch = error.trim().is_empty() && !matches!(value, Edn::Key(_) | Edn::Str(_));
        self.add(&JepsenEvent {
            line,
            process,
            kind,
            function,
            value: &value,
            can_report_mismatch,
            time: None,
        })
    }

    /// Returns the timestamp for the next event of a Jepsen history, in microseconds.
    ///
    /// `time` is the event's recorded time in nanoseconds. If it is missing, the line number is used as the timestamp.
    /// The result is raised if necessary, so that timestamps strictly increase.
    fn advance(&mut self, line: usize, time: Option<u64>) -> u64 {
        self.now = time.map_or(line as u64, |nanoseconds| nanoseconds / 1000).max(self.now + 1);
        self.now
    }

    fn add_nemesis(&mut self, line: usize, time: Option<u64>, function: &str) {
        let at = self.advance(line, time);
        self.nemesis.push((at, function.to_owned()));
    }

    fn add(&mut self, event: &JepsenEvent<'_>) -> Result<(), FormatError> {
        let line = event.line;
        let client = event.process;
        let now = self.advance(line, event.time);
        match (event.kind, self.open.remove(&client)) {
            ("invoke", None) => {
                let operation = Operation {
                    line,
                    client,
                    session: None,
                    op: request(event).map_err(|why| invalid(line, why))?,
                    consistency: Consistency::Linearizable,
                    node: None,
                    invoked: now,
                    completed: None,
                    outcome: CallOutcome::Unknown("never returned".to_owned()),
                };
                self.open.insert(client, operation);
            }
            ("invoke", Some(open)) => {
                let why = format!("process {client} has not completed its operation of line {}", open.line);
                return Err(invalid(line, why));
            }
            (_, Some(open)) => {
                let outcome = outcome(&open.op, event).map_err(|why| invalid(line, why))?;
                self.history.operations.push(Operation { completed: Some(now), outcome, ..open });
            }
            (_, None) => return Err(invalid(line, format!("process {client} has invoked no operation"))),
        }
        Ok(())
    }
}

/// The first word of a text, and the rest.
fn first_word(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    text.split_once(char::is_whitespace).unwrap_or((text, ""))
}

fn pair<'a, 'e>(value: &'a Edn<'e>) -> Option<(&'a Edn<'e>, &'a Edn<'e>)> {
    let (Edn::Vector(items) | Edn::List(items)) = value else { return None };
    if let [first, second] = &items[..] { Some((first, second)) } else { None }
}

/// The content of a register, as its text in EDN. `nil` is a register without content.
fn content(value: &Edn<'_>) -> Result<Option<Bytes>, String> {
    match value {
        Edn::Nil => Ok(None),
        Edn::Int(_) | Edn::Str(_) | Edn::Key(_) | Edn::Bool(_) => Ok(Some(value.to_string().into())),
        _ => Err("a register holds an integer, a string, a keyword, a boolean or nil".to_owned()),
    }
}

/// Returns the key of the register that an event concerns, and the event's value without that key. In a history with
/// several registers, Jepsen writes values as `[key value]`.
fn register_of<'a>(event: &JepsenEvent<'a>) -> Result<(Bytes, &'a Edn<'a>), String> {
    match pair(event.value).filter(|(_, own)| event.function != "cas" || pair(own).is_some()) {
        Some((key, own)) => Ok((content(key)?.ok_or("the key of a register cannot be nil")?, own)),
        None => Ok((REGISTER.into(), event.value)),
    }
}

fn request(event: &JepsenEvent<'_>) -> Result<Op, String> {
    if !["read", "write", "cas"].contains(&event.function) {
        return Err(format!(
            "only :read, :write and :cas can be checked, not :{}",
            event.function.escape_debug()
        ));
    }
    let (key, value) = register_of(event)?;
    let put = |value| PutRequest { key: key.clone(), value, ..PutRequest::default() };
    let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
    Ok(match event.function {
        "read" => Op::Range(RangeRequest { key, ..RangeRequest::default() }),
        "write" => content(value)?.map_or(Op::DeleteRange(delete), |value| Op::Put(put(value))),
        _ => {
            let (old, new) = pair(value).ok_or("the value of :cas must be [old new]")?;
            let write = content(new)?.map_or(TxnOp::DeleteRange(delete), |value| TxnOp::Put(put(value)));
            let target = content(old)?.map_or(CompareTarget::Version(0), CompareTarget::Value);
            let compare = Compare { result: CompareResult::Equal, target, key, range_end: Bytes::new() };
            Op::Txn(TxnRequest { compare: vec![compare], success: vec![write], failure: Vec::new() })
        }
    })
}

/// The outcome of an operation, according to the event that completes it. As in Porcupine, a compare-and-set that fails
/// without an error has found another value.
fn outcome(op: &Op, event: &JepsenEvent<'_>) -> Result<CallOutcome, String> {
    let swapped = |succeeded| Response::Txn(TxnResponse { succeeded, ..TxnResponse::default() });
    Ok(CallOutcome::Ok(match (event.kind, event.function, op) {
        ("info", ..) => return Ok(CallOutcome::Unknown("Jepsen's :info".to_owned())),
        ("fail", "cas", Op::Txn(_)) if event.can_report_mismatch => swapped(false),
        ("fail", ..) => return Ok(CallOutcome::Refused("Jepsen's :fail".to_owned())),
        ("ok", "cas", Op::Txn(_)) => swapped(true),
        ("ok", "write", Op::Put(_)) => Response::Put(PutResponse::default()),
        ("ok", "write", Op::DeleteRange(_)) => Response::DeleteRange(DeleteRangeResponse::default()),
        ("ok", "read", Op::Range(range)) => {
            let (key, value) = register_of(event)?;
            if key != range.key {
                return Err("the read was invoked on another register".to_owned());
            }
            let kvs =
                Vec::from_iter(content(value)?.map(|value| KeyValue { key, value, ..KeyValue::default() }));
            Response::Range(RangeResponse { count: kvs.len() as i64, kvs, ..RangeResponse::default() })
        }
        ("ok", ..) => return Err("the process has invoked another function".to_owned()),
        _ => return Err("`:type` must be :invoke, :ok, :fail or :info".to_owned()),
    }))
}
