//! [`Script`]: runs the steps of a scenario. [`Scenario::check`] finds their mistakes beforehand.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use std::vec;

use consensusctl_core::simulation::Rng;
use consensusctl_core::{AttackKind, FaultModel, MessageKind, NodeId};

use crate::active::ActiveFaults;
use crate::faults::list;
use crate::random::RandomArgs;
use crate::step::{Instruction, ScriptStep, StepContext, Unclear, WaitCondition, is_in_name};
use crate::{
    Action, AttackSpec, ClientKind, Failure, Fault, FaultSpan, Invalid, Mistake, Process, Result, Scenario,
    View,
};

/// The number of the random number stream from which random faults are drawn. The simulator's own streams have lower
/// numbers.
const RNG_STREAM: u64 = 10_000;

/// The maximum number of iterations of each loop in the dry run that validates a scenario.
const REHEARSED_ROUNDS: usize = 32;

/// The number of steps after which the dry run that validates a scenario stops repeating loops.
const REHEARSED_STEPS: usize = 500;

/// The maximum number of node ids in the dry run that validates a scenario.
const REHEARSED_NODES: u64 = 200;

/// What a script needs to know about the engine that runs it: a real cluster, the simulator or another system.
#[derive(Clone, Debug)]
pub struct Engine {
    /// The name of the protocol or system.
    pub name: String,
    /// Determines the default size, and how many faults are tolerated.
    pub fault_model: FaultModel,
    /// The attacks that nodes can run.
    pub attacks: &'static [AttackKind],
    /// The types of messages that link faults can name.
    pub message_kinds: &'static [MessageKind],
    /// Whether the engine can do a rolling restart. If not, the script restarts one node after another.
    pub rolls: bool,
    /// Whether nodes report their snapshots, and when they are candidates.
    pub has_details: bool,
}

impl Engine {
    /// An engine about whose protocol nothing more is known.
    pub fn new(name: &str, fault_model: FaultModel) -> Self {
        Self {
            name: name.to_owned(),
            fault_model,
            attacks: &[],
            message_kinds: &[],
            rolls: false,
            has_details: false,
        }
    }

    pub(crate) fn needs_attacks(&self) -> Result<&'static AttackKind> {
        self.attacks
            .first()
            .ok_or_else(|| Invalid::new(format!("the nodes of {} cannot be made to lie", self.name)))
    }

    pub(crate) fn check_attack(&self, attack: &AttackSpec) -> Result<()> {
        attack.complete(self.needs_attacks()?.name, 0).check(self.attacks).map_err(Invalid::new)
    }
}

/// What the caller of `Script::next` has to do next.
#[derive(Debug, PartialEq, Eq)]
pub enum Next {
    /// Carry out the action, then call `Script::next` again with the cluster's new state.
    Do(Action),
    /// Call `Script::next` again a little later.
    Wait,
    /// All steps are done.
    Done,
}

/// The interpreter of a scenario's steps. It decides what happens next, and leaves all I/O to its caller.
#[derive(Debug)]
pub struct Script {
    engine: Engine,
    steps: Vec<ScriptStep>,
    /// How many of the steps have begun.
    begun: usize,
    /// The steps into which the current step has expanded.
    expansion: VecDeque<String>,
    /// The open loops: the position of the first step, the variable, and its remaining values.
    loops: Vec<(usize, String, vec::IntoIter<String>)>,
    variables: BTreeMap<String, String>,
    last_leader: Option<NodeId>,
    actions: VecDeque<Action>,
    /// The condition that the script waits for, when the wait began, and the wait's timeout.
    waiting: Option<(WaitCondition, Duration, Duration)>,
    /// The current step `random`, and when it ends.
    random: Option<(RandomArgs, Duration)>,
    rng: Rng,
    faults: ActiveFaults,
    available_within: Option<Duration>,
    /// Whether the faults that were left after the last step have been ended.
    is_healed: bool,
}

impl Script {
    /// Begins the steps of a scenario that has passed [`Scenario::check`]. `seed` determines the random faults.
    pub fn new(scenario: &Scenario, engine: Engine, seed: u64) -> Self {
        let mut steps = scenario.steps.clone();
        if !scenario.expect.convicted.is_empty() {
            let line = scenario.at("convicted", Invalid::new("")).line;
            steps.push(ScriptStep {
                line,
                text: format!("wait convicted {}", list(&scenario.expect.convicted)),
            });
        }
        let mut faults = ActiveFaults::default();
        let ids = scenario.cluster.malicious.keys().copied().collect();
        faults.apply(&Fault::SetAttack { ids, attack: Some(AttackSpec::always(None)) }, Duration::ZERO);
        Self {
            engine,
            steps,
            begun: 0,
            expansion: VecDeque::new(),
            loops: Vec::new(),
            variables: BTreeMap::new(),
            last_leader: None,
            actions: VecDeque::new(),
            waiting: None,
            random: None,
            rng: Rng::new(seed, RNG_STREAM),
            faults,
            available_within: scenario.expect.available_within,
            is_healed: false,
        }
    }

    /// Decides what to do next.
    pub fn next(&mut self, view: &View) -> Result<Next, Failure> {
        let gap = view.writes.longest_gap(view.now);
        if let Some(limit) = self.available_within.filter(|limit| gap > *limit) {
            let expected = format!("a write is acknowledged at least every {limit:?}");
            return Err(Failure::new(expected, format!("there was none for {gap:.1?}")));
        }
        loop {
            if let Some(action) = self.next_action(view) {
                return Ok(Next::Do(action));
            }
            if let Some((condition, since, limit)) =
                self.waiting.take_if(|(condition, ..)| !condition.holds(view))
            {
                if view.now > since + limit && !matches!(condition, WaitCondition::Time(_)) {
                    let found = format!("not within {limit:?}: {}", condition.found(view));
                    return Err(Failure::new(condition.to_string(), found));
                }
                self.waiting = Some((condition, since, limit));
                return Ok(Next::Wait);
            }
            self.waiting = None;
            let Some(text) = self.next_text(view) else {
                if std::mem::replace(&mut self.is_healed, true) {
                    return Ok(Next::Done);
                }
                self.actions.extend(self.faults.healing(view, false).into_iter().map(Action::Fault));
                // This ends the last gap between writes.
                self.expansion.extend(self.available_within.map(|_| "wait 1 write".to_owned()));
                continue;
            };
            match self.evaluate(&text, view) {
                // Even a loop that does nothing must let the engine run.
                Ok(Instruction::End) if self.repeat() => return Ok(Next::Wait),
                Ok(instruction) => self.begin(instruction, view),
                Err(Unclear::NoLeader(limit)) => {
                    self.expansion.push_front(text);
                    self.waiting = Some((WaitCondition::Reference, view.now, limit));
                    return Ok(Next::Wait);
                }
                Err(Unclear::Invalid(why)) => return Err(Failure::new("the step is possible", why)),
            }
        }
    }

    /// The total number of acknowledged writes that the script is waiting for, or `None` if it is not waiting for
    /// writes. Until that total is reached, the script only checks its time limits.
    pub fn awaited_writes(&self) -> Option<u64> {
        if let Some((WaitCondition::Writes(before, more), ..)) = self.waiting {
            Some(before + more)
        } else {
            None
        }
    }

    /// The current step, with its line.
    pub fn step(&self) -> Option<String> {
        let ScriptStep { line, text } =
            self.steps.get(self.begun.checked_sub(1)?).filter(|_| !self.is_healed)?;
        Some(format!("line {line}: {text}"))
    }

    /// All faults so far, with their durations.
    pub fn into_spans(self, now: Duration) -> Vec<FaultSpan> {
        self.faults.into_spans(now)
    }

    /// The next action of the current step that has an effect.
    fn next_action(&mut self, view: &View) -> Option<Action> {
        loop {
            let mut action = self.actions.pop_front()?;
            let needs = if matches!(action, Action::Fault(Fault::Pause { .. })) {
                Process::Running
            } else {
                Process::Paused
            };
            if let Action::Fault(Fault::Pause { ids } | Fault::Resume { ids }) = &mut action {
                ids.retain(|id| view.process(*id) == Some(needs));
                if ids.is_empty() {
                    continue;
                }
            }
            if let Action::Fault(fault) = &action {
                self.faults.apply(fault, view.now);
            }
            return Some(action);
        }
    }

    fn next_text(&mut self, view: &View) -> Option<String> {
        self.random.take_if(|(_, until)| view.now >= *until);
        if let Some((RandomArgs { faults, every, .. }, _)) =
            self.random.as_ref().filter(|_| self.expansion.is_empty())
        {
            let tolerated = self.engine.fault_model.max_faulty(view.nodes.len());
            self.expansion.extend(self.rng.pick(faults).steps(view, tolerated, *every, &mut self.rng));
        }
        self.expansion.pop_front().or_else(|| {
            let text = self.steps.get(self.begun)?.text.clone();
            self.begun += 1;
            Some(text)
        })
    }

    fn evaluate(&mut self, text: &str, view: &View) -> Result<Instruction, Unclear> {
        let mut parts = text.split('$');
        let mut text = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let (name, rest) = part.split_at(part.find(|c| !is_in_name(c)).unwrap_or(part.len()));
            let unknown = || {
                Invalid::new(format!("`${name}` has no value"))
                    .hint(format!("for example: let {name} = leader"))
            };
            text.extend([self.variables.get(name).ok_or_else(unknown)?, rest]);
        }
        StepContext { view, engine: &self.engine, last_leader: &mut self.last_leader }.evaluate(&text)
    }

    fn begin(&mut self, instruction: Instruction, view: &View) {
        match instruction {
            Instruction::Do(actions) => match &actions[..] {
                [Action::Fault(Fault::Restart { ids, rolling: true })] if !self.engine.rolls => {
                    let restart = |id| {
                        [
                            format!("kill --signal term {id}"),
                            format!("cluster restart {id}"),
                            format!("wait caught-up {id}"),
                        ]
                    };
                    self.expansion.extend(ids.iter().flat_map(restart));
                }
                _ => self.actions.extend(actions),
            },
            Instruction::Heal => {
                self.actions.extend(self.faults.healing(view, true).into_iter().map(Action::Fault));
            }
            Instruction::Wait(condition, limit) => self.waiting = Some((condition, view.now, limit)),
            Instruction::Let(name, value) => drop(self.variables.insert(name, value)),
            Instruction::Loop(name, values) => {
                self.loops.push((self.begun, name, values.into_iter()));
                self.repeat();
            }
            Instruction::End => drop(self.loops.pop()),
            Instruction::Random(args) => {
                self.random = Some((
                    RandomArgs { every: args.every.min(args.lasts), ..args.clone() },
                    view.now + args.lasts,
                ));
            }
        }
    }

    /// Begins the next round of the innermost loop, if it has one.
    fn repeat(&mut self) -> bool {
        let Some((first, name, values)) = self.loops.last_mut() else { return false };
        let Some(value) = values.next() else { return false };
        self.variables.insert(name.clone(), value);
        self.begun = *first;
        true
    }
}

/// A callback that returns an error for an action that the system under test does not support.
type Accepts<'a> = &'a dyn Fn(&Action) -> Result<()>;

impl Scenario {
    /// Finds the first mistake in the steps, or the first thing that the engine cannot do.
    pub fn check(&self, engine: &Engine, accepts: Accepts<'_>) -> Result<(), Mistake> {
        let nodes = self.cluster.nodes(engine.fault_model);
        self.check_protocol(&engine.name)?;
        for (id, attack) in &self.cluster.malicious {
            let exists =
                (1..=nodes).contains(&id.0).then_some(()).ok_or(Invalid::no_such_node(*id, 1..=nodes));
            let checked = engine.check_attack(&AttackSpec::always(Some(attack.clone()))).and(exists);
            checked.map_err(|why| self.at("malicious", why))?;
        }
        if self.cluster.malicious.len() as u64 == nodes {
            return Err(self.at("malicious", Invalid::new("at least one node must be honest")));
        }
        // Whether a step such as `partition leader 1` makes sense depends on who leads.
        let mut mistakes = NodeId::up_to(nodes)
            .map(|leader| self.rehearse(engine, View::of_idle(nodes, leader), accepts).err());
        let all: Option<Vec<Mistake>> = mistakes.by_ref().collect();
        all.and_then(|all| all.into_iter().rev().max_by_key(|mistake| mistake.line)).map_or(Ok(()), Err)
    }

    /// Refuses any other protocol or system than the one that the scenario names.
    pub fn check_protocol(&self, name: &str) -> Result<(), Mistake> {
        let other = self.cluster.protocol.as_ref().filter(|protocol| *protocol != name);
        other.map_or(Ok(()), |protocol| {
            Err(self.at("protocol", Invalid::new(format!("it is for {protocol}, not for {name}"))))
        })
    }

    /// Returns the nodes that become Byzantine during the scenario's steps.
    ///
    /// Returns `None` if that depends on which node is the leader.
    pub fn later_adversaries(&self, engine: &Engine) -> Option<BTreeSet<NodeId>> {
        let nodes = self.cluster.nodes(engine.fault_model);
        let with = |leader| {
            let adversaries = std::cell::RefCell::new(BTreeSet::new());
            let note = |action: &Action| {
                if let Action::Fault(Fault::SetAttack { ids, attack: Some(_) }) = action {
                    adversaries.borrow_mut().extend(ids.iter().copied());
                }
                Ok(())
            };
            self.rehearse(engine, View::of_idle(nodes, leader), &note).ok().map(|()| adversaries.take())
        };
        let mut outcomes: BTreeSet<BTreeSet<NodeId>> = NodeId::up_to(nodes).filter_map(with).collect();
        outcomes.pop_first().filter(|_| outcomes.is_empty())
    }

    /// Validates the steps in a dry run against `view`, without a real cluster. Only the first iterations of long loops
    /// are evaluated.
    fn rehearse(&self, engine: &Engine, mut view: View, accepts: Accepts<'_>) -> Result<(), Mistake> {
        let mut script = Script::new(self, engine.clone(), 0);
        let mut clients = self.workload.clients.clone();
        let mut evaluated = 0;
        let mut rehearse = |script: &mut Script, text: &str| {
            let instruction = script.evaluate(text, &view).map_err(|unclear| match unclear {
                Unclear::Invalid(why) => why,
                Unclear::NoLeader(_) => Invalid::new("there is no leader"),
            })?;
            match &instruction {
                Instruction::Wait(condition, _) => check_condition(condition, engine, &clients)?,
                Instruction::Random(RandomArgs { faults, every, .. }) => {
                    let steps =
                        faults.iter().flat_map(|fault| fault.steps(&view, 1, *every, &mut script.rng));
                    script.expansion.extend(steps);
                }
                _ => {}
            }
            evaluated += 1;
            match instruction {
                Instruction::End if evaluated < REHEARSED_STEPS && script.repeat() => {}
                Instruction::Loop(name, mut values) => {
                    values.truncate(REHEARSED_ROUNDS);
                    script.begin(Instruction::Loop(name, values), &view);
                }
                other => script.begin(other, &view),
            }
            for action in std::mem::take(&mut script.actions) {
                accepts(&action)?;
                let size = view.nodes.len() as u64;
                // New nodes get higher ids. Which ones leave is not known yet.
                let size = match action {
                    Action::Scale(nodes) => size + nodes - 1,
                    Action::Replace(_) => size + 1,
                    Action::Start(kind, count) => {
                        *clients.entry(kind).or_default() += count;
                        size
                    }
                    _ => size,
                };
                view = View::of_idle(size.min(REHEARSED_NODES), view.leader.unwrap_or(NodeId(1)));
            }
            Ok(())
        };
        let last = self.expect.available_within.map(|_| ScriptStep {
            line: self.at("available_within", Invalid::new("")).line,
            text: "wait 1 write".to_owned(),
        });
        script.steps.extend(last);
        while let Some(ScriptStep { line, text }) = script.steps.get(script.begun).cloned() {
            script.begun += 1;
            script.expansion.push_back(text);
            while let Some(text) = script.expansion.pop_front() {
                rehearse(&mut script, &text).map_err(|why: Invalid| why.at(line))?;
            }
        }
        Ok(())
    }
}

/// Refuses a condition that can never be seen to hold.
fn check_condition(
    condition: &WaitCondition,
    engine: &Engine,
    clients: &BTreeMap<ClientKind, u64>,
) -> Result<()> {
    let has = |kind| clients.get(&kind).is_some_and(|count| *count > 0);
    let lacks = |what: &str| {
        Err(Invalid::new(format!("there are no clients for {what}"))
            .hint(format!("set `{what}` in [workload]")))
    };
    match condition {
        WaitCondition::Writes(..) if !has(ClientKind::Writes) && !has(ClientKind::Transactions) => {
            lacks("writes")
        }
        WaitCondition::Locks(..) if !has(ClientKind::Locks) => lacks("locks"),
        WaitCondition::Candidate | WaitCondition::Snapshot(_) | WaitCondition::Failed(_)
            if !engine.has_details =>
        {
            Err(Invalid::new(format!("{} does not report this", engine.name)))
        }
        _ => Ok(()),
    }
}
