//! [`History`]: what a single copy of a state machine does with the calls of a seed.

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Rng, Simulated};
use crate::encoding::{Checks, decode, decode_call, encode, encode_call};
use crate::machine::AnyMachine as _;

/// How many commands a copy gets. It encodes its state after each, which takes quadratic time if the state grows.
const COMMANDS: usize = 200;

/// A rule that a run has broken.
#[derive(Debug)]
pub(super) struct Violation {
    pub(super) name: &'static str,
    pub(super) detail: String,
}

impl Violation {
    pub(super) fn new(name: &'static str, detail: String) -> Self {
        Self { name, detail }
    }
}

/// When a copy is replaced by what it reads back from its encoded state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Restarts {
    Never,
    AfterEachCommand,
}

/// The replies and the states of one copy, in order, each with its description.
pub(super) struct History(Vec<(String, Bytes)>);

impl History {
    /// Gives a new copy commands and queries in turn. Fails at the first mistake that needs no other copy to show.
    pub(super) fn record<M: Simulated>(seed: u64, restarts: Restarts) -> Result<Self, Violation> {
        let mut rng = Rng::new(seed, 0);
        let mut machine = M::default();
        encode_state(&machine, "before the first command,")?;
        let mut history = Self(Vec::new());
        for number in 1..=COMMANDS {
            let command = M::draw_command(&mut rng);
            let name = format!("command {number}, {},", describe(&command));
            history.call(&name, &command, |command| machine.apply(command))?;

            let when = format!("after {name}");
            machine.check().map_err(|why| Violation::new("invariant", format!("{when} {why}")))?;
            let state = encode_state(&machine, &when)?;
            if restarts == Restarts::AfterEachCommand {
                machine = decode(&state).map_err(|why| unreadable(&format!("the state {when}"), &why))?;
            }
            history.0.push((format!("the state {when}"), state));

            let query = M::draw_query(&mut rng);
            let name = format!("query {number}, {},", describe(&query));
            history.call(&name, &query, |query| machine.query(query))?;
        }
        Ok(history)
    }

    /// Passes `call` to `method` as a node would, and records the reply.
    fn call<C, R>(&mut self, name: &str, call: &C, method: impl FnOnce(C) -> R) -> Result<(), Violation>
    where
        C: Serialize + DeserializeOwned,
        R: Serialize + DeserializeOwned,
    {
        let received = encode_call(call).and_then(|bytes| decode_call(&bytes, Checks::All));
        let received = received.map_err(|why| unreadable(name, &why))?;
        let reply = catch_unwind(AssertUnwindSafe(|| method(received))).map_err(|panic| {
            let message = panic.downcast_ref::<String>().map(String::as_str);
            let message = message.or_else(|| panic.downcast_ref().copied()).unwrap_or("no message");
            Violation::new("panic", format!("{name} panics: {message}"))
        })?;
        let description = format!("the reply to {name}");
        let reply = encode(&reply).map_err(|why| unreadable(&description, &why))?;
        self.0.push((description, reply.bytes));
        Ok(())
    }

    /// Describes the first reply or state in which two histories differ.
    pub(super) fn difference(&self, other: &Self) -> Option<&str> {
        let ((description, _), _) = self.0.iter().zip(&other.0).find(|(own, other)| own.1 != other.1)?;
        Some(description)
    }
}

fn encode_state<M: Simulated>(machine: &M, when: &str) -> Result<Bytes, Violation> {
    machine.encode_state().map_err(|why| Violation::new("serialization", format!("{when} {why}")))
}

fn unreadable(what: &str, why: &str) -> Violation {
    Violation::new("serialization", format!("{what} does not read back as it was written: {why}"))
}

/// Shows a call as JSON, because it need not implement `Debug`.
fn describe(call: &impl Serialize) -> String {
    match serde_json::to_string(call) {
        Ok(json) => format!("`{json:.200}`"),
        Err(_) => "which JSON cannot show".to_owned(),
    }
}
