//! [`TestCluster`]: the cluster that a script drives, with clients at work on it.

mod faults;
mod faulty_clients;
mod gateway;
mod members;
mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use consensusctl_client::{Consistency, Error as ClientError, Options};
use consensusctl_cluster::{Cluster, ClusterStatus, Condition, Connector, NodeInfo, NodeState, ObservedNode};
use consensusctl_core::machine::MAX_INCARNATIONS;
use consensusctl_core::{Proof, Role};
use consensusctl_kv::PutRequest;
use consensusctl_server::registry::Entry;
use tokio::time::{sleep, timeout};

use super::load::{
    BRIEF, FIRST_EXTRA_CALLER, Journal, PATIENT, RecordingClient, Workload, audit, everything, one,
};
use super::{Failure, STEP_TIMEOUT, Scenario, StepResult};

/// How often the status is polled while a script waits: often enough to see most leaders, but no load of its own.
const POLL: Duration = Duration::from_millis(50);
/// For calls to a node without a quorum: the timeout is long enough for several elections.
const NO_QUORUM: Options = Options { timeout: Duration::from_secs(3), ..BRIEF };

/// A cluster under load, with the steps that scripts are made of: inject a fault, wait for a condition, check a result.
pub struct TestCluster {
    cluster: Cluster,
    nodes: Vec<NodeInfo>,
    /// How clients connect.
    connector: Connector,
    protocol: &'static Entry,
    faults: u64,
    /// The initial adversaries, with their attacks.
    pub(super) initial_adversaries: &'static [(u64, &'static str)],
    /// The current adversaries.
    adversaries: Vec<u64>,
    /// The nodes that have ever run an attack that can leave proof.
    may_be_convicted: BTreeSet<u64>,
    /// Whether the protocol tolerates this many adversaries. Otherwise nothing is guaranteed.
    within_fault_model: bool,
    journal: Arc<Journal>,
    load: Workload,
    /// The leader seen in each epoch.
    leaders: BTreeMap<u64, u64>,
    next_caller: u64,
    on_progress: Box<dyn Fn(&str) + Send>,
}

impl TestCluster {
    /// Starts the clients of a scenario on a running cluster. `on_progress` is called with a description of each step.
    pub(super) async fn start(
        cluster: Cluster,
        scenario: &Scenario,
        protocol: &'static Entry,
        journal: Arc<Journal>,
        seed: u64,
        on_progress: Box<dyn Fn(&str) + Send>,
    ) -> Result<Self, Failure> {
        let failed = |why: String| Failure::new("the clients can start", why);
        let info = cluster.info().await.map_err(|error| failed(error.to_string()))?;
        let nodes = info.nodes;
        let connector = Connector::to_local(cluster.dir()).map_err(|error| failed(error.to_string()))?;
        let adversaries = scenario.adversaries();
        let honest: Vec<NodeInfo> =
            nodes.iter().filter(|node| !adversaries.contains(&node.id)).cloned().collect();
        let load = Workload::start(&journal, &connector, &honest, seed)
            .await
            .map_err(|error| failed(error.to_string()))?;
        let initial_adversaries = scenario.cluster.adversaries.unwrap_or_default();
        let may_be_convicted =
            initial_adversaries.iter().filter(|(_, how)| may_convict(protocol, Some(*how)));
        Ok(Self {
            cluster,
            nodes,
            connector,
            protocol,
            faults: scenario.faults(protocol),
            initial_adversaries,
            may_be_convicted: may_be_convicted.map(|(id, _)| *id).collect(),
            adversaries,
            within_fault_model: scenario.outside_the_fault_model(protocol).is_none(),
            journal,
            load,
            leaders: BTreeMap::new(),
            next_caller: FIRST_EXTRA_CALLER,
            on_progress,
        })
    }

    /// How many faults the cluster tolerates.
    pub fn faults(&self) -> usize {
        self.faults as usize
    }

    /// The ids of all nodes.
    pub fn nodes(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    /// The protocol that the cluster runs.
    pub fn protocol(&self) -> &'static Entry {
        self.protocol
    }

    /// The ids of the current adversaries.
    pub fn adversaries(&self) -> Vec<u64> {
        self.adversaries.clone()
    }

    /// The ids of the nodes that are honest now.
    pub fn honest(&self) -> Vec<u64> {
        self.others(&self.adversaries)
    }

    /// All nodes except these.
    pub fn others(&self, than: &[u64]) -> Vec<u64> {
        self.nodes().into_iter().filter(|id| !than.contains(id)).collect()
    }

    /// A group of `size` nodes that includes `member`.
    pub(crate) fn group_with(&self, member: u64, size: usize) -> Vec<u64> {
        [member].into_iter().chain(self.others(&[member])).take(size).collect()
    }
}

/// Waiting and checking.
impl TestCluster {
    /// Waits for a leader that a majority follows.
    pub(crate) async fn wait_for_leader(&mut self) -> Result<u64, Failure> {
        let status = self.wait_until("a node leads", |status| status.leader.is_some()).await?;
        Ok(status.leader.unwrap_or_default())
    }

    /// Waits until a node other than `former` leads.
    pub(crate) async fn wait_for_other_leader(&mut self, former: u64) -> Result<u64, Failure> {
        let what = format!("a node other than {former} leads");
        let status = self.wait_until(&what, |status| status.leader.is_some_and(|id| id != former)).await?;
        Ok(status.leader.unwrap_or_default())
    }

    /// Waits until `more` further writes of the clients have been acknowledged.
    pub async fn wait_for_writes(&mut self, more: u64) -> StepResult {
        let before = self.journal.acknowledged();
        self.progress(&format!("waiting for {more} writes"));
        if timeout(STEP_TIMEOUT, self.journal.wait_for_writes(before + more)).await.is_ok() {
            return Ok(());
        }
        let got = self.journal.acknowledged() - before;
        Err(Failure::new(
            format!("{more} more writes are acknowledged"),
            format!("only {got} were within {STEP_TIMEOUT:?}"),
        ))
    }

    /// Gives the clients up to `limit` to have `more` further writes acknowledged. It is no failure if they are not.
    pub(crate) async fn try_writes(&mut self, more: u64, limit: Duration) {
        let before = self.journal.acknowledged();
        self.progress(&format!("trying {more} writes, which may fail"));
        let _ = timeout(limit, self.journal.wait_for_writes(before + more)).await;
    }

    /// Waits until each of these nodes has executed everything that the leader (or an honest node, if there is no
    /// leader) has executed by now.
    pub(crate) async fn wait_until_caught_up(&mut self, ids: &[u64]) -> StepResult {
        let applied = |status: &ClusterStatus| status.reference().and_then(ObservedNode::applied);
        let what = "a leader reports its applied index";
        let status = self.wait_until(what, |status| applied(status).is_some()).await?;
        let target = applied(&status);
        let there = |node: &ObservedNode| !ids.contains(&node.id) || node.applied() >= target;
        let what = format!("nodes {ids:?} have executed up to index {}", target.unwrap_or_default());
        self.wait_until(&what, |status| status.nodes.iter().all(there)).await.map(drop)
    }

    /// Waits until a node has stopped because of an error.
    pub(crate) async fn wait_until_failed(&mut self, id: u64) -> StepResult {
        let failed = |node: &ObservedNode| node.id == id && node.state == NodeState::Failed;
        let what = format!("node {id} stops because its disk failed");
        self.wait_until(&what, |status| status.nodes.iter().any(failed)).await.map(drop)
    }

    /// Waits until all nodes are healthy.
    pub async fn wait_until_healthy(&mut self) -> StepResult {
        self.wait_until("the cluster is healthy", |status| Condition::Ready.missing(status).is_none())
            .await
            .map(drop)
    }

    /// Waits until the leader's log no longer reaches back to index `held`, so that a node whose log ends there needs a
    /// snapshot.
    pub(crate) async fn wait_for_snapshot_beyond(&mut self, held: u64) -> StepResult {
        let mut newest = 0;
        let compacted = async {
            loop {
                let leader = self.wait_for_leader().await?;
                newest = self.report_of(leader).await.map_or(newest, |report| report.replica.snapshot);
                // A few entries below a snapshot are kept, but fewer than a hundred.
                if newest > held + 100 {
                    return Ok(());
                }
                sleep(POLL).await;
            }
        };
        timeout(STEP_TIMEOUT, compacted).await.unwrap_or_else(|_| {
            let expected = format!("the leader has a snapshot well beyond index {held}");
            Err(Failure::new(expected, format!("its newest is at index {newest}")))
        })
    }

    /// The last index in a node's log.
    pub(crate) async fn last_index_of(&mut self, id: u64) -> Result<u64, Failure> {
        let report = self.report_of(id).await;
        report.map(|report| report.replica.last).map_err(|error| {
            Failure::new(format!("node {id} reports the last index of its log"), error.to_string())
        })
    }

    /// Checks that none of these nodes acknowledges a write. Each is asked separately.
    pub(crate) async fn expect_writes_refused(&mut self, ids: &[u64]) -> StepResult {
        self.progress(&format!("checking that nodes {ids:?} acknowledge no writes"));
        let mut tried = Vec::new();
        for id in ids {
            let caller = self.caller_for(*id, NO_QUORUM).await?;
            tried.push(tokio::spawn(async move {
                let put = PutRequest { key: "no-quorum".into(), value: "x".into(), ..PutRequest::default() };
                caller.put(put).await
            }));
        }
        for (id, tried) in ids.iter().zip(tried) {
            if let Ok(Ok(response)) = tried.await {
                let found = format!("node {id} acknowledged one as revision {}", response.revision);
                return Err(Failure::new("no write is acknowledged without a quorum", found));
            }
        }
        Ok(())
    }

    /// Asks one node for a linearizable and a serializable read. The checker judges both.
    pub async fn read_from(&mut self, id: u64) -> StepResult {
        let caller = self.caller_for(id, PATIENT).await?;
        let failed = |error: ClientError| Failure::new(format!("node {id} serves reads"), error.to_string());
        caller.get(everything(), Consistency::Linearizable).await.map_err(failed)?;
        caller.get(everything(), Consistency::Serializable).await.map_err(failed)?;
        Ok(())
    }

    /// Waits until these nodes have caught up, and then reads from each of them.
    pub(crate) async fn read_from_each(&mut self, ids: &[u64]) -> StepResult {
        self.wait_until_caught_up(ids).await?;
        for id in ids {
            self.read_from(*id).await?;
        }
        Ok(())
    }

    /// Waits until the status marks exactly the adversaries as malicious.
    pub(crate) async fn wait_until_adversaries_are_shown(&mut self) -> StepResult {
        let adversaries = self.adversaries();
        let shown = move |status: &ClusterStatus| {
            status.nodes.iter().all(|node| node.malicious.is_some() == adversaries.contains(&node.id))
        };
        self.wait_until("the status marks exactly the lying nodes", shown).await.map(drop)
    }

    /// Waits until an honest node holds evidence against each of these nodes, whose attack was `how`. Does nothing
    /// if that attack need not leave proof.
    pub(crate) async fn wait_until_convicted(&mut self, adversaries: &[u64], how: &str) -> StepResult {
        if self.protocol.attack_kind(Some(how)).is_none_or(|how| how.proof != Proof::Due) {
            return Ok(());
        }
        let what = format!("an honest node holds evidence against each of {adversaries:?}");
        let convicted = |status: &ClusterStatus, id: &u64| status.convicted.iter().any(|one| one.id == *id);
        let all = |status: &ClusterStatus| adversaries.iter().all(|id| convicted(status, id));
        self.wait_until(&what, all).await.map(drop)
    }

    /// Runs one client for each name, all at the same time. Each writes the key of that name `times` times. Returns how
    /// often each key was written in the end.
    pub(crate) async fn write_own_keys(
        &mut self,
        names: &[&'static str],
        times: u64,
    ) -> Result<Vec<i64>, Failure> {
        self.progress(&format!("{} clients write {times} times each", names.len()));
        let mut writing = Vec::new();
        for name in names {
            let caller = self.new_caller().await?;
            writing.push(tokio::spawn(write_times(caller, name, times)));
        }
        let mut versions = Vec::new();
        for (name, writing) in names.iter().zip(writing) {
            let failed =
                |why: String| Failure::new(format!("the client of {name} writes {times} times"), why);
            let written = writing.await.map_err(|error| failed(error.to_string()))?;
            versions.push(written.map_err(|error| failed(error.to_string()))?);
        }
        Ok(versions)
    }

    /// A client that had to begin a new incarnation, because so many others have used its key that the replicas dropped
    /// the first.
    pub(crate) async fn client_in_new_incarnation(&mut self) -> Result<RecordingClient, Failure> {
        self.record_action("so many clients come and go that an idle one must begin a new incarnation");
        let read = async |caller: &RecordingClient| {
            let found = caller.get(one("incarnation"), Consistency::Linearizable).await;
            found.map(drop).map_err(|error| Failure::new("a new client reads", error.to_string()))
        };
        let idle = self.new_caller().await?;
        read(&idle).await?;
        for _ in 0..MAX_INCARNATIONS {
            read(&self.new_caller().await?).await?;
        }
        read(&idle).await?;
        Ok(idle)
    }

    /// Starts clients that each watch all keys from the first revision on. At the end, each must have got every change.
    pub(crate) async fn add_watchers(&mut self, count: usize) -> StepResult {
        self.progress(&format!("{count} more clients watch all keys"));
        for _ in 0..count {
            let watcher = self.new_caller().await?.watch();
            self.load.watchers.push(watcher);
        }
        Ok(())
    }

    /// Starts clients that take a lock in turns. At the end, no two of them may have had it at the same time.
    pub(crate) async fn add_lock_users(&mut self, count: usize) -> StepResult {
        self.progress(&format!("{count} more clients take a lock in turns"));
        for _ in 0..count {
            let caller = self.new_caller().await?;
            self.load.add_lock_user(caller);
        }
        Ok(())
    }

    /// Starts clients that check how long leases last.
    pub(crate) async fn add_lease_holders(&mut self, count: usize) -> StepResult {
        self.progress(&format!("{count} more clients hold leases"));
        for _ in 0..count {
            let caller = self.new_caller().await?;
            self.load.add_lease_holder(caller);
        }
        Ok(())
    }

    /// Waits until clients have taken the lock and made `more` further writes.
    pub(crate) async fn wait_for_locks(&mut self, more: i64) -> StepResult {
        let taken = |journal: &Journal| journal.observations().guarded.increments;
        let before = taken(&self.journal);
        self.progress(&format!("waiting until the lock was taken {more} times"));
        let awaited = async {
            while taken(&self.journal) < before + more {
                sleep(POLL).await;
            }
        };
        let awaited = timeout(STEP_TIMEOUT, awaited).await;
        awaited.map_err(|_| {
            let got = taken(&self.journal) - before;
            Failure::new(
                format!("the lock is taken {more} more times"),
                format!("only {got} times within {STEP_TIMEOUT:?}"),
            )
        })
    }

    async fn new_caller(&mut self) -> Result<RecordingClient, Failure> {
        self.next_caller += 1;
        let caller = RecordingClient::for_cluster(self.next_caller, &self.connector, &self.journal).await;
        caller.map_err(|error| Failure::new("clients can connect", error.to_string()))
    }

    /// Checks a condition once, without waiting for it.
    pub fn expect(&self, holds: bool, expected: &str, found: impl Display) -> StepResult {
        if holds { Ok(()) } else { Err(Failure::new(expected, found.to_string())) }
    }

    /// Waits until the status meets a condition. Every status seen on the way must uphold invariants 3 and 4.
    pub async fn wait_until(
        &mut self,
        what: &str,
        holds: impl Fn(&ClusterStatus) -> bool,
    ) -> Result<ClusterStatus, Failure> {
        self.progress(&format!("waiting until {what}"));
        let mut last = "the cluster did not report its status".to_owned();
        let awaited = async {
            loop {
                match self.status().await {
                    Ok(status) if holds(&status) => return Ok(status),
                    Ok(status) => last = status.why.join("; "),
                    Err(failure) => return Err(failure),
                }
                sleep(POLL).await;
            }
        };
        let awaited = timeout(STEP_TIMEOUT, awaited).await;
        awaited.unwrap_or_else(|_| Err(Failure::new(what, format!("not within {STEP_TIMEOUT:?}: {last}"))))
    }

    async fn status(&mut self) -> Result<ClusterStatus, Failure> {
        let status = self.cluster.status(true).await;
        let status = status.map_err(|error| Failure::new("the supervisor answers", error.to_string()))?;
        self.check_invariants(&status)?;
        Ok(status)
    }

    /// Invariants 3 and 4.
    fn check_invariants(&mut self, status: &ClusterStatus) -> StepResult {
        if !self.within_fault_model {
            return Ok(());
        }
        if let Some(wronged) = status.convicted.iter().find(|one| !self.may_be_convicted.contains(&one.id)) {
            let expected = "only nodes that signed something wrong are convicted";
            return Err(Failure::new(expected, wronged.to_string()));
        }
        let claims = status.nodes.iter().filter(|node| node.role() == Some(Role::Leader));
        for (epoch, id) in claims.filter_map(|node| Some((node.epoch()?, node.id))) {
            let seen = *self.leaders.entry(epoch).or_insert(id);
            if seen != id {
                let found = format!("nodes {seen} and {id} both led in epoch {epoch}");
                return Err(Failure::new("an epoch has one leader", found));
            }
        }
        Ok(())
    }

    /// Records an action on the cluster in the history, and reports it as progress.
    fn record_action(&self, what: &str) -> String {
        self.journal.fact(what);
        self.progress(what);
        what.to_owned()
    }

    fn progress(&self, what: &str) {
        (self.on_progress)(what);
    }

    fn address(&self, id: u64) -> Result<&NodeInfo, Failure> {
        let missing = || Failure::new(format!("there is a node {id}"), "there is none");
        self.nodes.iter().find(|node| node.id == id).ok_or_else(missing)
    }

    async fn report_of(&self, id: u64) -> Result<consensusctl_telemetry::NodeStatus, ClientError> {
        let missing = |failure: Failure| ClientError::Unreachable { message: failure.to_string() };
        self.cluster.access().control_client(&self.address(id).map_err(missing)?.address)?.status(true).await
    }

    async fn caller_for(&mut self, id: u64, options: Options) -> Result<RecordingClient, Failure> {
        self.next_caller += 1;
        let caller =
            RecordingClient::for_node(self.next_caller, self.address(id)?, &self.journal, options).await;
        caller.map_err(|error| Failure::new(format!("clients can connect to node {id}"), error.to_string()))
    }
}

/// What is the same at the end of every scenario.
impl TestCluster {
    /// Stops the clients, waits until all nodes have converged, and reads everything back. Outside the fault model
    /// nothing is guaranteed, so it does nothing there.
    pub(super) async fn finish(&mut self) -> StepResult {
        if !self.within_fault_model {
            return Ok(());
        }
        self.progress("waiting for the last answers");
        self.load.stop().await;
        let caller = self.new_caller().await?;
        // The end of a lease deletes its keys.
        self.wait_for_leases_to_end(&caller).await?;
        self.wait_until("all nodes have converged", |status| Condition::Converged.missing(status).is_none())
            .await?;
        audit(&caller, &mut self.load.watchers).await
    }

    async fn wait_for_leases_to_end(&self, caller: &RecordingClient) -> StepResult {
        let ended = async {
            while !matches!(caller.leases().await, Ok(0)) {
                sleep(POLL).await;
            }
        };
        let ended = timeout(STEP_TIMEOUT, ended).await;
        ended.map_err(|_| Failure::new("all leases end", format!("some last longer than {STEP_TIMEOUT:?}")))
    }

    /// The cluster's current status, for a report.
    pub(super) async fn last_status(&mut self) -> Option<ClusterStatus> {
        self.cluster.status(true).await.ok()
    }

    /// Aborts the clients, so that none of them holds the journal any more.
    pub(super) async fn abort_clients(mut self) {
        self.load.abort().await;
    }
}

/// Writes a key `times` times, and then reads how many times it was written.
pub(super) async fn write_times(
    caller: RecordingClient,
    key: &'static str,
    times: u64,
) -> Result<i64, ClientError> {
    for time in 0..times {
        let value = format!("{key} {time}").into();
        caller.put(PutRequest { key: key.into(), value, ..PutRequest::default() }).await?;
    }
    let found = caller.get(one(key), Consistency::Linearizable).await?;
    Ok(found.kvs.first().map_or(0, |kv| kv.version))
}

/// Whether a node with this attack can rightly be convicted.
fn may_convict(protocol: &Entry, how: Option<&str>) -> bool {
    protocol.attack_kind(how).is_some_and(|attack_kind| attack_kind.proof != Proof::Never)
}
