//! The engine of the playground: a [`Session`] of the simulator behind a JSON interface.
//!
//! The script `build` compiles this crate to WebAssembly, and puts it behind the web UI as a static site.
//! `page/engine.js` calls the compiled module. The crate also builds natively, for its tests.
//!
//! | `call` | other fields | response |
//! |---|---|---|
//! | `protocols` | | `protocols`: a [`ProtocolInfo`] for each |
//! | `open` | `link`: a [`Link`] | a frame at the link's time |
//! | `advance` | `to_us` | a frame |
//! | `step` | | a frame after the next [step](Session::step) |
//! | `rewind` | `to_us` | a frame, as after `open` |
//! | `act` | `request`: as the web UI sends it to a real cluster | a frame with `commands` |
//! | `evidence` | | `charges`: a [`Charge`] for each piece |
//! | `keys` | `query`: a [`KeyQuery`] | a [`KeyListing`] |
//!
//! A *frame* has the state of the session, and what has happened since the last frame. If a call fails, the response
//! has `error` and `hint` instead.

#[cfg(target_family = "wasm")]
mod exports;
mod request;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use consensusctl_core::NodeId;
use consensusctl_core::simulation::Simulated;
use consensusctl_core::text::joined;
use consensusctl_pbft::Pbft;
use consensusctl_raft::Raft;
use consensusctl_scenario::Invalid;
use consensusctl_sim::{Failure, Link, Session, Tracing, UserAnswer};
use consensusctl_telemetry::Event;
use consensusctl_telemetry::scene::{Charge, KeyListing, KeyQuery, ProtocolInfo, Sample, Scene};
use request::UiRequest;
use serde::{Deserialize, Serialize};

/// Limits the trace events in one response to as many as the web UI keeps.
const TRACING: Tracing = Tracing::Last(20_000);

/// A function that opens a session of one particular protocol from the session's URL.
type Opener = fn(&str) -> Result<Box<dyn AnySession>, Invalid>;

/// Returns the protocols that the playground offers, each with a function that opens a session. The first is the
/// default.
fn protocols() -> [(ProtocolInfo, Opener); 2] {
    fn of<P: Simulated>() -> (ProtocolInfo, Opener) {
        (ProtocolInfo::of::<P>(), |link| Ok(Box::new(Session::<P>::open(Link::parse::<P>(link)?, TRACING)?)))
    }
    [of::<Raft>(), of::<Pbft>()]
}

/// A request to the playground. Times are floating-point numbers, as in JavaScript. They are rounded down.
#[derive(Deserialize)]
#[serde(tag = "call", rename_all = "kebab-case")]
enum PlaygroundCall {
    Protocols,
    Open {
        #[serde(default)]
        link: String,
    },
    Advance {
        to_us: f64,
    },
    Step,
    Rewind {
        to_us: f64,
    },
    Act {
        request: serde_json::Value,
    },
    Evidence,
    Keys {
        query: KeyQuery,
    },
}

#[derive(Serialize)]
#[serde(untagged)]
enum Response {
    Protocols { protocols: Vec<ProtocolInfo> },
    Frame(Box<Frame>),
    Evidence { charges: Vec<Charge> },
    Keys(KeyListing),
    Failed { error: String, hint: Option<String> },
}

#[derive(Serialize)]
struct Frame {
    now_us: u64,
    link: String,
    digest: String,
    scene: Scene,
    events: Vec<Event>,
    samples: BTreeMap<NodeId, VecDeque<Sample>>,
    answers: Vec<UserAnswer>,
    /// All user actions of the session, including those scheduled for later. Each is a time in microseconds and the
    /// equivalent line of a shell script.
    actions: Vec<(u64, String)>,
    failure: Option<Failure>,
    /// The `consensusctl` command lines that would repeat on a real cluster what the user has just done in the
    /// playground.
    commands: Vec<String>,
}

/// Holds the session that was opened last.
#[derive(Default)]
pub struct Playground {
    session: Option<Box<dyn AnySession>>,
}

impl Playground {
    /// Answers a call. The call and the answer are JSON.
    pub fn call(&mut self, call: &[u8]) -> Vec<u8> {
        let call =
            serde_json::from_slice(call).map_err(|error| Invalid::new(format!("invalid request: {error}")));
        let response = call.and_then(|call| self.respond(call));
        let response =
            response.unwrap_or_else(|Invalid { message, hint }| Response::Failed { error: message, hint });
        serde_json::to_vec(&response).expect("the keys of all maps are texts or numbers")
    }

    fn respond(&mut self, call: PlaygroundCall) -> Result<Response, Invalid> {
        let mut commands = Vec::new();
        match call {
            PlaygroundCall::Protocols => {
                return Ok(Response::Protocols { protocols: protocols().map(|(info, _)| info).into() });
            }
            PlaygroundCall::Evidence => {
                return Ok(Response::Evidence { charges: self.session()?.evidence() });
            }
            PlaygroundCall::Keys { query } => return self.session()?.keys(&query).map(Response::Keys),
            PlaygroundCall::Open { link } => self.session = Some(open(&link)?),
            PlaygroundCall::Advance { to_us } => self.session()?.advance(to_us as u64)?,
            PlaygroundCall::Step => self.session()?.step()?,
            PlaygroundCall::Rewind { to_us } => self.session()?.rewind(to_us as u64)?,
            PlaygroundCall::Act { request } => {
                let request = UiRequest::parse(&request)?;
                let words = request.words();
                commands = self.session()?.act(&words.iter().map(String::as_str).collect::<Vec<_>>())?;
                commands.extend(request.kv_command());
            }
        }
        let commands = commands.iter().map(|words| format!("consensusctl {words}")).collect();
        Ok(Response::Frame(Box::new(self.session()?.frame(commands))))
    }

    fn session(&mut self) -> Result<&mut Box<dyn AnySession>, Invalid> {
        self.session.as_mut().ok_or_else(|| Invalid::new("there is no cluster yet").hint("call `open` first"))
    }
}

fn open(link: &str) -> Result<Box<dyn AnySession>, Invalid> {
    let protocols = protocols();
    let name = Link::protocol_of(link).unwrap_or(protocols[0].0.name);
    let (_, open) = protocols.iter().find(|(info, _)| info.name == name).ok_or_else(|| {
        let names = joined(protocols.iter().map(|(info, _)| info.name));
        Invalid::new(format!("unknown protocol {name}")).hint(format!("the protocols are {names}"))
    })?;
    open(link)
}

/// A [`Session`] of any protocol.
trait AnySession {
    fn advance(&mut self, to_us: u64) -> Result<(), Invalid>;
    fn step(&mut self) -> Result<(), Invalid>;
    fn rewind(&mut self, to_us: u64) -> Result<(), Invalid>;
    fn act(&mut self, words: &[&str]) -> Result<Vec<String>, Invalid>;
    fn evidence(&self) -> Vec<Charge>;
    fn keys(&self, query: &KeyQuery) -> Result<KeyListing, Invalid>;
    fn frame(&mut self, commands: Vec<String>) -> Frame;
}

impl<P: Simulated> AnySession for Session<P> {
    fn advance(&mut self, to_us: u64) -> Result<(), Invalid> {
        self.advance(to_us)
    }

    fn step(&mut self) -> Result<(), Invalid> {
        self.step()
    }

    fn rewind(&mut self, to_us: u64) -> Result<(), Invalid> {
        self.rewound(to_us).map(|session| *self = session)
    }

    fn act(&mut self, words: &[&str]) -> Result<Vec<String>, Invalid> {
        self.act(words)
    }

    fn evidence(&self) -> Vec<Charge> {
        self.evidence()
    }

    fn keys(&self, query: &KeyQuery) -> Result<KeyListing, Invalid> {
        self.keys(query)
    }

    fn frame(&mut self, commands: Vec<String>) -> Frame {
        Frame {
            now_us: self.now_us(),
            link: self.link().to_string(),
            digest: format!("{:016x}", self.digest()),
            scene: self.scene(),
            events: self.take_events(),
            samples: self.take_samples(),
            answers: self.take_answers(),
            actions: self.link().actions().map(|(at_us, text)| (at_us, text.to_owned())).collect(),
            failure: self.failure(),
            commands,
        }
    }
}
