//! [`RunningCluster`]: a cluster that belongs to somebody else.
//!
//! The clients use only keys under a random prefix, which are deleted at the end. Others may write meanwhile, so a watch
//! of the prefix tells which revisions are ours, and the history is [rebased](consensusctl_check::History::rebase) on
//! these.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use consensusctl_check::{Consistency, Invocation};
use consensusctl_client::{Client, Options};
use consensusctl_cluster::{Access, Error};
use consensusctl_core::NodeId;
use consensusctl_core::text::shell_word;
use consensusctl_kv::{CompactionRequest, DeleteRangeRequest, KeyRange, Op};
use consensusctl_load::PrefixWatch;
use consensusctl_scenario::{
    Action, ClientKind, Engine, Failure, Fault, Invalid, KillSignal, LinkEffect, Mistake, Process, Scenario,
};
use serde::Deserialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use toml::Spanned;

use super::{Control, Foreign, LinkConditions, NodeFault, System, shell};
use crate::scenario::driver::{Ended, Keep, RecordedRun, ScenarioRun};
use crate::scenario::soak::Usage;
use crate::scenario::{Diagnostics, POLL_INTERVAL, RunError, STEP_TIMEOUT};

/// The endpoints of a cluster, and how to cause faults in it.
#[derive(Clone, Debug)]
pub struct RunningCluster {
    /// The nodes, as `host:port`. The first is node 1.
    pub endpoints: Vec<String>,
    /// How to connect to the nodes.
    pub access: Access,
    /// The commands that cause and end faults.
    pub hooks: Hooks,
}

/// Shell commands that cause and end faults.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hooks {
    kill: Option<Spanned<String>>,
    start: Option<Spanned<String>>,
    pause: Option<Spanned<String>>,
    resume: Option<Spanned<String>>,
    cut: Option<Spanned<String>>,
    heal: Option<Spanned<String>>,
}

impl Hooks {
    /// Parses the text of a file with hooks.
    pub fn parse(text: &str) -> Result<Self, Mistake> {
        let hooks: Self = toml::from_str(text).map_err(|error| Mistake::of_toml(text, &error))?;
        let node = &["node", "host", "port"][..];
        let link = &["node", "host", "port", "to_node", "to_host", "to_port"][..];
        let Self { kill, start, pause, resume, cut, heal } = &hooks;
        for (hook, known) in [
            (kill, &["node", "host", "port", "signal"][..]),
            (start, node),
            (pause, node),
            (resume, node),
            (cut, link),
            (heal, node),
        ] {
            hook.iter().try_for_each(|command| shell::check(text, command, known))?;
        }
        Ok(hooks)
    }
}

impl RunningCluster {
    pub(crate) fn check(&self, scenario: &Scenario, engine: &Engine) -> Result<(), Mistake> {
        let compacts = || Invalid::new("a compaction would affect all keys, not only those of the test");
        if scenario.workload.clients.get(&ClientKind::Compactions) > Some(&0) {
            return Err(scenario.at("compactions", compacts()));
        }
        let Hooks { kill, start, pause, resume, cut, heal } = &self.hooks;
        scenario.check(engine, &|action| {
            let (names, hooks) = match action {
                Action::Start(ClientKind::Compactions, _) => return Err(compacts()),
                Action::Fault(Fault::Kill { .. } | Fault::Restart { .. }) => {
                    ("`kill` and `start`", [kill, start])
                }
                Action::Fault(Fault::Pause { .. } | Fault::Resume { .. }) => {
                    ("`pause` and `resume`", [pause, resume])
                }
                Action::Fault(Fault::Link(link)) if link.effect != LinkEffect::CUT => {
                    return Err(Invalid::new("hooks can only cut links")
                        .hint("with `random`, choose from --faults kill,pause,partition,cut"));
                }
                Action::Fault(Fault::Partition(_) | Fault::Link(_) | Fault::HealLinks) => {
                    ("`cut` and `heal`", [cut, heal])
                }
                other => return System::accepts(other),
            };
            let missing = || {
                Invalid::new(format!("this needs the hooks {names}"))
                    .hint("they belong in the file that --hooks names")
            };
            hooks.iter().all(|hook| hook.is_some()).then_some(()).ok_or_else(missing)
        })
    }
}

struct HookControl<'a> {
    cluster: &'a RunningCluster,
    /// The links between nodes that the `cut` hook may have left disconnected.
    cut: BTreeSet<(NodeId, NodeId)>,
    /// The task that runs the current hook, a shell command that injects or removes a fault.
    ///
    /// The task is kept when a scenario step is interrupted, so that it can be awaited. Otherwise, it could inject its
    /// fault after all faults have been removed.
    running: JoinSet<Result<(), Error>>,
}

impl HookControl<'_> {
    /// Runs the shell command `hook`, if given, and waits for it to finish.
    ///
    /// The command's placeholders are filled in with `signal` and with the ids and addresses of `node` and `to`.
    async fn run(
        &mut self,
        hook: Option<&Spanned<String>>,
        (node, to): (NodeId, NodeId),
        signal: &str,
    ) -> Result<(), Error> {
        let Some(hook) = hook else { return Ok(()) };
        let values = |id: NodeId| {
            let (host, port) = self.cluster.endpoints[id.position()].rsplit_once(':').unwrap_or_default();
            [
                id.to_string(),
                shell_word(host.rsplit('/').next().unwrap_or(host).trim_matches(['[', ']'])),
                shell_word(port),
            ]
        };
        let names = ["node", "host", "port", "to_node", "to_host", "to_port", "signal"];
        let values: Vec<_> = names
            .into_iter()
            .zip(values(node).into_iter().chain(values(to)).chain([signal.to_owned()]))
            .collect();
        let command = shell::fill(hook, &values);
        self.running.join_next().await;
        self.running.spawn(async move { shell::run(&command).await });
        self.running
            .join_next()
            .await
            .and_then(Result::ok)
            .unwrap_or_else(|| Err(Error::failed("a hook was aborted")))
    }
}

impl Control for HookControl<'_> {
    async fn set_node(&mut self, id: NodeId, fault: NodeFault) -> Result<(), Error> {
        let Hooks { kill, start, pause, resume, .. } = &self.cluster.hooks;
        let (hook, signal) = match fault {
            NodeFault::Kill(KillSignal::Kill) => (kill, "KILL"),
            NodeFault::Kill(KillSignal::Term) => (kill, "TERM"),
            NodeFault::Start => (start, ""),
            NodeFault::Pause => (pause, ""),
            NodeFault::Resume => (resume, ""),
        };
        self.run(hook.as_ref(), (id, id), signal).await
    }

    async fn set_links(&mut self, links: &LinkConditions) -> Result<(), Error> {
        let Hooks { cut, heal, .. } = &self.cluster.hooks;
        let ids = NodeId::up_to(self.cluster.endpoints.len() as u64);
        // A hook that fails must not keep the other nodes from being healed.
        let mut result = Ok(());
        for from in ids.clone() {
            // A hook heals all links from a node at once.
            if self.cut.iter().any(|link| link.0 == from && !links.is_cut(from, link.1)) {
                let healed = self.run(heal.as_ref(), (from, from), "").await;
                self.cut.retain(|link| link.0 != from || healed.is_err());
                result = result.and(healed);
            }
            for to in ids.clone().filter(|to| links.is_cut(from, *to)) {
                if self.cut.insert((from, to)) {
                    result = result.and(self.run(cut.as_ref(), (from, to), "").await);
                }
            }
        }
        result
    }
}

/// Runs the scenario, ends all faults even if it fails or is interrupted, and deletes its keys.
pub(crate) async fn run_on(
    running: &RunningCluster,
    run: &ScenarioRun<'_>,
) -> Result<(Ended, Keep), RunError> {
    let temp = tempfile::Builder::new().prefix("consensusctl-test-").tempdir();
    let temp = temp.map_err(|error| Error::io("cannot create a temporary directory", &error))?;
    let mut cluster = Foreign::new(
        HookControl { cluster: running, cut: BTreeSet::new(), running: JoinSet::new() },
        &running.endpoints,
        &running.access,
    )?;
    let prefix = format!("consensusctl-test/{:016x}/", rand::random::<u64>());
    let mut clients = cluster.clients(run, prefix.clone(), running.access.clone());
    let journal = Arc::clone(&clients.journal);
    let unusable = |error: consensusctl_client::Error| {
        Error::unreachable(format!("cannot use the keys under {prefix}: {}", error.of_read()))
    };
    let client =
        clients.connector.connect(Options { sessions: false, ..Options::DEFAULT }).await.map_err(unusable)?;
    let watch =
        run.until_interrupted(PrefixWatch::start(&clients.connector, &prefix)).await?.map_err(unusable)?;

    // Others may compact at any time, after which events lack their previous values.
    let op = Op::Compact(CompactionRequest { revision: i64::MAX });
    let _unknown = journal.attempt(Invocation {
        client: clients.new_id(),
        session: None,
        op,
        consistency: Consistency::Linearizable,
    });
    let driven = run.drive(&mut cluster, &mut clients).await;
    let healed = heal(&mut cluster).await;
    let ours = run.until_interrupted(watch.finish()).await;
    let deleted = if run.setup.keep { Ok(()) } else { delete(&client, journal.keys("")).await };
    let left = [
        healed.err().map(|error| format!("a fault has not ended: {error}")),
        deleted.err().map(|error| format!("the keys under {prefix} are not deleted: {error}")),
    ];
    let left = left.into_iter().flatten().reduce(|one, other| format!("{one}; {other}"));
    let (failure, ours) = match (driven, ours, &left) {
        (Ok(failure), Ok(ours), _) => (failure, ours),
        (.., Some(left)) => return Err(Error::failed(format!("interrupted, and {left}")).into()),
        _ => return Err(RunError::Interrupted),
    };
    let failure = match (failure, left) {
        (Some(failure), Some(left)) => {
            Some(Failure { found: format!("{}; also, {left}", failure.found), ..failure })
        }
        (failure, left) => failure.or(left.map(|left| Failure::new("nothing is left behind", left))),
    };
    let diagnostics =
        failure.as_ref().map(|_| Diagnostics::collect([], None, journal.observations().last_error.clone()));
    drop(clients);
    let mut history = RecordedRun::of(journal);
    if let Err(error) = &ours {
        history.history.header.about.extend(["; a violation in it may be false: ", &error.to_string()]);
        history.flaw = Some(error.clone().of_one_node());
    }
    history.history.rebase(&ours.unwrap_or_default());
    Ok((
        Ended { failure, history, diagnostics, outside_the_fault_model: None, usage: Usage::default() },
        Box::new(|| temp.keep()),
    ))
}

/// Deletes a range of keys, retrying for a limited time while the cluster is unavailable.
///
/// A delayed write may recreate a key, so the deletion is repeated every second until it finds no more keys.
async fn delete(
    client: &Client,
    KeyRange { key, range_end }: KeyRange,
) -> Result<(), consensusctl_client::Error> {
    let request = DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() };
    let began = Instant::now();
    let mut is_first = true;
    loop {
        let has_time = began.elapsed() < STEP_TIMEOUT / 2;
        match client.delete(request.clone()).await {
            Err(_) if has_time => sleep(POLL_INTERVAL).await,
            Ok(done) if std::mem::take(&mut is_first) || done.deleted > 0 && has_time => {
                sleep(Duration::from_secs(1)).await;
            }
            result => return result.map(drop),
        }
    }
}

/// Tries to end every fault. The error names each node that may still be paused or down.
async fn heal(cluster: &mut Foreign<HookControl<'_>>) -> Result<(), String> {
    let mut errors = Vec::from_iter(
        cluster.control.set_links(&LinkConditions::default()).await.err().map(|it| it.to_string()),
    );
    for (id, node) in &cluster.nodes {
        // If its kill has failed too, the node may be dead instead, but nothing here can tell.
        if node.may_be_paused
            && let Err(error) = cluster.control.set_node(*id, NodeFault::Resume).await
        {
            errors.push(format!("node {id} may still be paused: {error}"));
        }
        if node.process == Process::Stopped
            && let Err(error) = cluster.control.set_node(*id, NodeFault::Start).await
        {
            errors.push(format!("node {id} may still be down: {error}"));
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(errors.join("; ")) }
}
