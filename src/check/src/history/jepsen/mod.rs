//! Reads Jepsen's histories of registers: its logs, and its files of EDN maps.
//!
//! Both are sequences of events. A process invokes `:read`, `:write` or `:cas`, and later completes it with `:ok`, `:fail`
//! or `:info` (unknown). The result is a history without revisions. Only the order of the events counts, not their times.
//!
//! Whatever may change the meaning of an operation is either understood or refused, never skipped.

mod registers;

use std::collections::BTreeMap;
use std::io::Read;

use clojure_reader::edn::{self, Edn};
use clojure_reader::error::Code;
use registers::{FUNCTIONS, JepsenEvent, RegisterCall};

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

/// The types of events, as a log has them.
const TYPES: [&str; 4] = [":invoke", ":ok", ":fail", ":info"];

/// The fields of a map that are read.
const FIELDS: [&str; 7] = ["type", "f", "process", "key", "value", "time", "index"];
/// The fields of a map that tell where and how an operation ran, but not what it did.
const REMARKS: [&str; 8] = ["node", "host", "thread", "latency", "error", "exception", "debug", "final?"];

/// An operation that a process has invoked and not completed yet.
struct Invoked {
    operation: Operation,
    call: RegisterCall,
    /// The latest `:time` up to the invocation.
    latest_time: Option<u64>,
}

/// Pairs invocations with their completions.
#[derive(Default)]
struct Pairing {
    history: History,
    open: BTreeMap<u64, Invoked>,
    /// Whether operations name their registers. Either all do, or none.
    has_keys: Option<bool>,
    /// The latest `:time` of a client's event so far.
    latest_time: Option<u64>,
    last_index: Option<u64>,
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
    let text = str::from_utf8(&bytes).map_err(|error| {
        let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
        invalid(line, "the text is not UTF-8")
    })?;
    let mut pairing = Pairing::default();
    let content = skip_blanks(text);
    let content = content.strip_prefix(['[', '(']).map_or(content, skip_blanks);
    if content.starts_with(['{', '#']) {
        pairing.read_maps(text, content)?;
    } else {
        (1..).zip(text.lines()).try_for_each(|(line, text)| pairing.read_log_line(line, text))?;
    }
    let Pairing { mut history, open, nemesis, now, .. } = pairing;
    history.facts = faults(&nemesis, now);
    history.operations.extend(open.into_values().map(|invoked| invoked.operation));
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
        text = text.split_once(['\n', '\r']).map_or("", |(_, rest)| rest);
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
        let time = number("time");
        if let Some(index) = number("index")
            && self.last_index.replace(index) > Some(index)
        {
            return Err(invalid(
                line,
                "`:index` decreases: the events must be in the order in which they happened",
            ));
        }
        let Some(process) = number("process") else {
            let is_fault = match field("process") {
                Some(Edn::Key(name)) => {
                    name == "nemesis" || kind == "info" && !FUNCTIONS.contains(&&**function)
                }
                _ => false,
            };
            if !is_fault {
                return Err(invalid(line, "`:process` must be a number, or `:nemesis`"));
            }
            self.add_nemesis(line, time, function);
            return Ok(());
        };
        // The other types say all there is to say about an outcome, and their further fields describe the error.
        if kind == "invoke" || kind == "ok" {
            check_fields(line, map)?;
        }
        self.add(&JepsenEvent {
            line,
            process,
            kind,
            function,
            key: field("key"),
            value: field("value"),
            can_report_mismatch: false,
            time,
        })
    }

    /// Parses one line of a Jepsen text log, and records the event in it. Lines without an event are skipped.
    ///
    /// An event stands at the end of its line. It consists of a process, a type, a function, a value and an optional
    /// error.
    fn read_log_line(&mut self, line: usize, text: &str) -> Result<(), FormatError> {
        let Some(([process, kind, function], rest)) = find_event(text) else {
            return check_no_event(line, text);
        };
        if process == ":nemesis" {
            self.add_nemesis(line, None, function);
            return Ok(());
        }
        let Ok(process) = process.parse() else { return check_no_event(line, text) };
        // Otherwise, the last line of a log that was cut off could become a read of `nil`.
        if skip_blanks(rest).is_empty() {
            return Err(invalid(line, "the event has no value"));
        }
        let (value, error) = parse(line, rest)?;
        if matches!(kind, "invoke" | "ok") && !skip_blanks(error).is_empty() {
            return Err(invalid(
                line,
                "the event has more than one value; write a key and its value as [key value]",
            ));
        }
        // A failure may also show its error in place of its value.
        let can_report_mismatch = error.trim().is_empty() && matches!(value, Edn::Vector(_) | Edn::List(_));
        self.add(&JepsenEvent {
            line,
            process,
            kind,
            function,
            key: None,
            value: Some(&value),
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
        self.latest_time = self.latest_time.max(event.time);
        match (event.kind, self.open.remove(&client)) {
            ("invoke", None) => {
                let call = RegisterCall::of(event).map_err(|why| invalid(line, why))?;
                if *self.has_keys.get_or_insert(call.key.is_some()) != call.key.is_some() {
                    return Err(invalid(line, "some operations name their register, and others do not"));
                }
                let operation = Operation {
                    line,
                    client,
                    session: None,
                    op: call.request(),
                    consistency: Consistency::Linearizable,
                    node: None,
                    invoked: now,
                    completed: None,
                    outcome: CallOutcome::Unknown("never returned".to_owned()),
                };
                self.open.insert(client, Invoked { operation, call, latest_time: self.latest_time });
            }
            ("invoke", Some(Invoked { operation, .. })) => {
                let why =
                    format!("process {client} has not completed its operation of line {}", operation.line);
                return Err(invalid(line, why));
            }
            (_, Some(Invoked { operation, call, latest_time })) => {
                // A process reads the clock before it records an event, so neighbours may have their times swapped. But
                // an operation cannot end before an event that was recorded before the operation began.
                if event.time.is_some() && event.time < latest_time {
                    let why =
                        "by its `:time`, this operation ended before earlier lines: sort the events by time";
                    return Err(invalid(line, why));
                }
                let outcome = call.outcome(event).map_err(|why| invalid(line, why))?;
                self.history.operations.push(Operation { completed: Some(now), outcome, ..operation });
            }
            (_, None) => return Err(invalid(line, format!("process {client} has invoked no operation"))),
        }
        Ok(())
    }
}

/// Refuses a map with an unknown field, which could name a register, a condition or a result.
fn check_fields(line: usize, map: &Edn<'_>) -> Result<(), FormatError> {
    let Edn::Map(fields) = map else { return Ok(()) };
    for field in fields.keys() {
        if !matches!(field, Edn::Key(name) if FIELDS.contains(&&**name) || REMARKS.contains(&&**name)) {
            let why = format!(
                "unknown field `{}`: rename it to `:key` if it names the register, or remove it if it has no bearing \
                 on the verdict",
                field.to_string().escape_debug()
            );
            return Err(invalid(line, why));
        }
    }
    Ok(())
}

/// Finds the process, the type and the function in a line of a log. Returns them, the latter two without their colons,
/// and the rest of the line.
fn find_event(text: &str) -> Option<([&str; 3], &str)> {
    let (mut process, mut rest) = first_word(text);
    while !rest.is_empty() {
        let (word, after) = first_word(rest);
        if TYPES.contains(&word) {
            let (function, value) = first_word(after);
            return Some(([process, &word[1..], function.strip_prefix(':')?], value));
        }
        process = word;
        rest = after;
    }
    None
}

/// Refuses a line of a log that has no valid event, but looks like an operation on a register.
fn check_no_event(line: usize, text: &str) -> Result<(), FormatError> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let is_type = |word: &str| TYPES.iter().any(|kind| kind[1..] == *word.trim_start_matches(':'));
    let is_function = |word: &str| FUNCTIONS.contains(&word.trim_start_matches(':'));
    let is_garbled = |words: &[&str]| {
        let has_process = words[0].parse::<u64>().is_ok();
        match (is_type(words[1]), is_function(words[2])) {
            (true, true) => has_process || words[1].starts_with(':'),
            (false, true) => has_process && words[2].starts_with(':'),
            (true, false) => has_process && words[1].starts_with(':'),
            (false, false) => false,
        }
    };
    // The analysis at the end of a log also shows operations as maps, but inside other collections.
    let is_map = text.starts_with(['{', '#'])
        && parse(line, text).is_ok_and(|(value, _)| {
            let map = if let Edn::Tagged(_, inner) = &value { inner } else { &value };
            map.get(&Edn::key("process")).is_some()
        });
    if is_map || words.windows(3).any(is_garbled) {
        return Err(invalid(line, "an event in a log has the form `3 :invoke :write 1`"));
    }
    Ok(())
}

/// The first word of a text, and the rest.
fn first_word(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    text.split_once(char::is_whitespace).unwrap_or((text, ""))
}
