//! [`Eavesdropper`]: a client that tries to watch keys that it may or may not read.
//!
//! In runs with users, there is one at each honest node. It tries as soon as the node starts, and again whenever it was
//! refused. Its stream is admitted and checked by [`Freshness`] and [`WatchAccess`], as at a real node.

use std::sync::Arc;

use consensusctl_check::Consistency;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_core::{Index, StateMachine as _, probe};
use consensusctl_kv::{
    Action, AuthOp, AuthResponse, AuthResult, Command, Credential, EventBuffer, Freshness, Generator,
    KeyRange, KvError, Model, Op, Read, Reply, Response, Store, Update, WatchAccess, WatchCheck, WatchLimits,
    WatchRequest, WatchResponseKind,
};

use super::driver::{StreamDriver, StreamInput};
use crate::workload::kv::settings::WorkloadSettings;
use crate::workload::kv::{Asker, Kv};
use crate::world::World;

/// The maximum number of watches that an eavesdropper adds to a stream over time.
const MOST_WATCHES: usize = 6;

#[derive(Debug)]
pub(crate) struct Eavesdropper {
    rng: Rng,
    generator: Generator,
    /// The index that was committed when the eavesdropper's node started.
    started: Index,
    /// The log index at which the eavesdropper's first linearizable read was served. Reset to `None` when its node
    /// restarts.
    first: Option<Index>,
    attempt: Option<WatchAttempt>,
    pub(crate) sights: Vec<Sight>,
}

#[derive(Debug)]
struct WatchAttempt {
    credential: Credential,
    /// The keys of each watch. A watch's id is its position plus one.
    keys: Vec<KeyRange>,
    /// The lowest log index whose state the node may use to check this attempt's permissions.
    since: Index,
    stage: AttemptStage,
}

#[derive(Debug)]
enum AttemptStage {
    /// The client waits for a linearizable read to finish.
    ///
    /// The read determines the state that the node must reach before it checks whether the client may watch the keys.
    Reading,
    CatchingUp(Index),
    /// The permission check has passed. The watch is created the next time that the stream is served.
    Admitted(WatchCheck),
    Watching(Box<StreamDriver>),
}

/// A record that an [`Eavesdropper`] was sent changes. It is used later to verify that the eavesdropper was permitted
/// to see them.
#[derive(Debug)]
pub(crate) struct Sight {
    /// A read request that succeeds only if the eavesdropper may watch the keys.
    question: Read,
    /// The revision of the last change that the eavesdropping client was sent.
    revision: i64,
    /// The start of the range of log indices, ending at `until`, in which the eavesdropper's permission is checked.
    ///
    /// The eavesdropper must have been allowed to watch the keys at some index in this range at which the store had
    /// reached `revision`.
    since: Index,
    until: Index,
}

fn question(credential: &Credential, action: Action) -> Read {
    Read { credential: credential.clone(), op: Op::Auth(AuthOp::Check(action)) }
}

fn draw_keys(generator: &Generator, rng: &mut Rng) -> KeyRange {
    Some(generator.key_range(rng)).filter(|keys| !keys.is_empty()).unwrap_or(KeyRange::ALL)
}

/// Builds a request to watch the last range in `keys`. The watch id is the length of `keys`.
fn last_request(keys: &[KeyRange]) -> WatchRequest {
    WatchRequest { id: keys.len() as i64, keys: keys[keys.len() - 1].clone(), ..WatchRequest::default() }
}

impl Eavesdropper {
    pub(crate) fn new(rng: Rng, settings: &WorkloadSettings) -> Self {
        let generator = Generator { keys: Arc::clone(&settings.keys), ..Generator::default() };
        Self { rng, generator, started: Index::ZERO, first: None, attempt: None, sights: Vec::new() }
    }

    /// Notes that the eavesdropper's node has started, and which index was committed then.
    pub(crate) fn on_start(&mut self, committed: Index) {
        self.started = committed;
        self.first = None;
        self.attempt = None;
    }

    /// Begins an attempt to watch random keys with a random credential. Returns whether a linearizable read must come
    /// before the permission check.
    fn begin(&mut self, committed: Index) -> bool {
        let Self { rng, generator, .. } = self;
        let keys = vec![draw_keys(generator, rng)];
        let user = Credential::Certificate((*rng.pick(&Generator::USERS)).to_owned());
        let credential = if rng.chance(300) { Credential::Anonymous } else { user };
        // Calls such as `Status` ask for less than a watch does.
        let (freshness, since) = if rng.chance(300) {
            (Freshness::SinceStart, self.started)
        } else {
            (WatchAccess::FRESHNESS, committed)
        };
        let read_point = freshness.read_point(self.first);
        self.attempt = Some(WatchAttempt {
            credential,
            keys,
            since,
            stage: read_point.map_or(AttemptStage::Reading, AttemptStage::CatchingUp),
        });
        read_point.is_none()
    }

    /// Handles the reply to the linearizable read that is made before this client's permissions are checked.
    ///
    /// On success, the current attempt waits for the node to apply the log up to the index in the reply. Otherwise, the
    /// attempt is abandoned.
    pub(crate) fn on_read_point(&mut self, reply: Option<&Reply>) {
        let Some(Ok(Response::Auth(AuthResponse { result: AuthResult::Status(status), .. }))) = reply else {
            self.attempt = None;
            return;
        };
        self.first.get_or_insert(status.applied);
        self.attempt.iter_mut().for_each(|attempt| attempt.stage = AttemptStage::CatchingUp(status.applied));
    }

    /// Offers an update to the eavesdropper's stream. The node has published the changes up to `revision` before it.
    pub(crate) fn on_update(&mut self, update: &Update, revision: i64) {
        if let Some(WatchAttempt { stage: AttemptStage::Watching(driver), .. }) = &mut self.attempt {
            driver.on_update(update, revision);
        }
    }

    /// Checks that the stream has woken up for a new authorization if its user has lost permission to watch. `events`
    /// must be up to date with `store`.
    pub(crate) fn check_woken(&self, store: &Store, events: &EventBuffer) -> CheckResult {
        let Some(WatchAttempt { credential, stage: AttemptStage::Watching(driver), .. }) = &self.attempt
        else {
            return Ok(());
        };
        let action = || Action::Watch(driver.stream.watches.keys().cloned().collect());
        let will_be_checked = !driver.is_asleep() && !driver.stream.is_authorized(events);
        if will_be_checked || store.query(&question(credential, action())).is_ok() {
            return Ok(());
        }
        let detail = format!(
            "{credential:?} has lost a permission by index {}, but its stream is not checked again",
            store.applied()
        );
        Err(Violation::new("permissions-hold", detail).at(store.applied()))
    }

    /// Takes the next step of the eavesdropper's stream, or ends it.
    pub(crate) fn serve(&mut self, store: &Store, events: &EventBuffer) -> CheckResult {
        let Some(WatchAttempt { credential, keys, since, stage }) = &mut self.attempt else { return Ok(()) };
        let may = |action| store.query(&question(credential, action)).is_ok();
        let passes = |check: &WatchCheck| may(check.action.clone());
        let goes_on = match stage {
            AttemptStage::Reading => true,
            AttemptStage::CatchingUp(read_point) if store.applied() < *read_point => true,
            AttemptStage::CatchingUp(_) if store.applied() < *since => {
                let detail =
                    format!("index {} decides about a caller, but {since} was committed", store.applied());
                return Err(Violation::new("access-rests-on-fresh-state", detail).at(store.applied()));
            }
            AttemptStage::CatchingUp(_) => {
                let check = WatchAccess::before_creating(keys[0].clone(), events);
                let is_allowed = passes(&check);
                *stage = AttemptStage::Admitted(check);
                is_allowed
            }
            AttemptStage::Admitted(check) => {
                let mut driver = Box::new(StreamDriver::new(WatchLimits::default(), events));
                driver.inputs.push_back(StreamInput::Create(last_request(keys), Some(check.clone())));
                *stage = AttemptStage::Watching(driver);
                return self.serve(store, events);
            }
            // A repair has rolled the state back.
            AttemptStage::Watching(_) if store.revision() < events.through() => false,
            AttemptStage::Watching(driver) => {
                if keys.len() < MOST_WATCHES && self.rng.chance(100) {
                    let more = draw_keys(&self.generator, &mut self.rng);
                    let check = WatchAccess::before_creating(more.clone(), events);
                    if passes(&check) {
                        keys.push(more);
                        driver.inputs.push_back(StreamInput::Create(last_request(keys), Some(check)));
                    }
                }
                let Some(turn) = driver.run(events, may) else {
                    probe!("a stream of watches loses its permission");
                    self.attempt = None;
                    return Ok(());
                };
                for response in turn.responses {
                    let WatchResponseKind::Changes { changes, .. } = response.what else { continue };
                    self.sights.extend(changes.last().map(|last| Sight {
                        question: question(
                            credential,
                            Action::Watch(vec![keys[response.id as usize - 1].clone()]),
                        ),
                        revision: last.revision(),
                        since: *since,
                        until: store.applied(),
                    }));
                }
                if let Some(lacking) = turn.read {
                    let past = store.missed_changes(&lacking, usize::MAX);
                    driver.inputs.push_back(StreamInput::Past(past));
                }
                true
            }
        };
        self.attempt.take_if(|_| !goes_on);
        Ok(())
    }
}

/// The deliveries to eavesdroppers ([`Sight`]s) that are not yet known to have been permitted, highest revision first.
pub(crate) struct OpenSights<'a>(Vec<&'a Sight>);

impl<'a> OpenSights<'a> {
    pub(crate) fn new(sights: impl Iterator<Item = &'a Sight>) -> Self {
        let mut sights: Vec<_> = sights.collect();
        sights.sort_by_key(|sight| -sight.revision);
        Self(sights)
    }

    /// Checks that eavesdroppers had permission to read the data that they were sent. `model` is the state after slot
    /// `index`.
    ///
    /// Each delivery must be permitted at some index within its own range of slots. Deliveries that `model` permits are
    /// removed from this list. Fails if a delivery reaches the end of its range without being permitted.
    pub(crate) fn judge(&mut self, model: &mut Model, index: Index) -> CheckResult {
        for sight in self.0.split_off(self.0.partition_point(|sight| sight.revision > model.revision())) {
            if index >= sight.since && model.read(&sight.question, &Err(KvError::Malformed)).is_ok() {
                continue;
            }
            if index >= sight.until.max(sight.since) {
                let Sight { question: Read { credential, op }, revision, since, .. } = sight;
                let detail = format!(
                    "{credential:?} is sent revision {revision}, but fails `{op}` from index {since} on"
                );
                return Err(Violation::new("permissions-hold", detail).at(*since));
            }
            self.0.push(sight);
        }
        Ok(())
    }
}

impl<P: Simulated> World<P, Kv> {
    /// Starts a new attempt by node `n`'s eavesdropper, a client that tries to watch keys for which it may lack
    /// permission.
    ///
    /// Does nothing while an earlier attempt is in progress.
    pub(crate) fn eavesdrop(&mut self, n: usize) {
        let programs = &mut self.workload.programs[n];
        let is_idle = programs.eavesdropper.attempt.is_none() && programs.stream.is_some();
        if self.workload.settings.has_users
            && self.progress.quiet.is_none()
            && is_idle
            && programs.eavesdropper.begin(self.observed.agreement.last())
        {
            let caller = programs.ask(n, Asker::Eavesdropper);
            let op = Op::Auth(AuthOp::Status);
            let command = Command { session: None, op };
            self.request(
                n,
                caller,
                Self::request_for(Credential::Anonymous, command, Some(Consistency::Linearizable)),
            );
        }
    }
}
