//! [`Routine`]: what the step `run` can do. These are the few things that no fault or other step can say.

use consensusctl_client::{Consistency, Error};
use consensusctl_core::NodeId;
use consensusctl_core::machine::MAX_INCARNATIONS;
use consensusctl_scenario::{Failure, Invalid};
use futures_util::future::try_join_all;
use tokio::task::JoinSet;

use super::gateway::TestGateway;
use super::{OwnCluster, StepResult, members, step_failed};
use crate::scenario::load::{RecordingClient, ScenarioClients, one, put};

/// The number of writes that a test client makes after it has started a new incarnation.
const RENEWED_WRITES: u64 = 5;

/// A routine that the step `run` can name. `docs/reference/scenarios.md` describes each routine.
pub(super) enum Routine {
    ReplaceWhileKilling { old: NodeId, victim: NodeId },
    Backup,
    RenewCertificates,
    LoseData(NodeId),
    CopyData(NodeId),
    RestoreData(NodeId),
    WriteAsNewClients { times: u64, keys: Vec<String> },
    WriteThroughGateway(String),
    RenewClient,
    WriteAsRenewedClient,
    StartImpostors,
    ExpectImpostorsIgnored,
    Equivocate(String),
    ExpectRootUnchallenged,
    ExpectWarning,
}

/// The state that is kept between the `run` steps of a scenario.
#[derive(Default)]
pub(super) struct RoutineState {
    pub(super) gateway: Option<TestGateway>,
    pub(super) impostors: JoinSet<StepResult>,
    renewed: Option<RecordingClient>,
}

impl RoutineState {
    pub(super) async fn end(&mut self) {
        self.impostors.shutdown().await;
        *self = Self::default();
    }
}

impl Routine {
    pub(super) fn parse(words: &[String]) -> Result<Self, Invalid> {
        let number =
            |text: &str| text.parse().map_err(|_| Invalid::new(format!("expected one number, not `{text}`")));
        let node = |text: &str| number(text).map(NodeId);
        Ok(match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["replace-while-killing", old, victim] => {
                Self::ReplaceWhileKilling { old: node(old)?, victim: node(victim)? }
            }
            ["backup"] => Self::Backup,
            ["renew-certificates"] => Self::RenewCertificates,
            ["lose-data", id] => Self::LoseData(node(id)?),
            ["copy-data", id] => Self::CopyData(node(id)?),
            ["restore-data", id] => Self::RestoreData(node(id)?),
            ["write-as-new-clients", times, _, ..] => {
                Self::WriteAsNewClients { times: number(times)?, keys: words[2..].to_vec() }
            }
            ["write-through-gateway", key] => Self::WriteThroughGateway(key.to_owned()),
            ["renew-client"] => Self::RenewClient,
            ["write-as-renewed-client"] => Self::WriteAsRenewedClient,
            ["start-impostors"] => Self::StartImpostors,
            ["expect-impostors-ignored"] => Self::ExpectImpostorsIgnored,
            ["equivocate", key] => Self::Equivocate(key.to_owned()),
            ["expect-root-unchallenged"] => Self::ExpectRootUnchallenged,
            ["expect-warning"] => Self::ExpectWarning,
            _ => {
                let unknown = Invalid::new(format!("there is no routine `{}`", words.join(" ")));
                return Err(
                    unknown.hint("docs/reference/scenarios.md lists the routines and their arguments")
                );
            }
        })
    }
}

impl OwnCluster {
    /// Runs a command of the program on this cluster, as an operator would.
    async fn run_command(&self, words: &[&str]) -> StepResult {
        let dir = self.cluster.dir();
        let mut command = tokio::process::Command::new(&self.program);
        command.args(words).args(["--cluster", dir.name()]).kill_on_drop(true);
        command.arg("--state-dir").args(dir.path().parent());
        let output = command.output().await.map_err(step_failed)?;
        if output.status.success() {
            return Ok(());
        }
        Err(step_failed(String::from_utf8_lossy(&output.stderr).trim()))
    }

    pub(super) async fn run_routine(
        &mut self,
        routine: Routine,
        clients: &mut ScenarioClients,
    ) -> StepResult {
        let dir = self.cluster.dir();
        match routine {
            Routine::ReplaceWhileKilling { old, victim } => self.replace_while_killing(old, victim).await,
            Routine::Backup => {
                let file = dir.path().with_file_name("latest.backup").display().to_string();
                // A backup never replaces a file.
                let _ = std::fs::remove_file(&file);
                self.run_command(&["backup", "save", &file, "--timeout", "60s"]).await
            }
            Routine::RenewCertificates => self.run_command(&["keys", "renew"]).await,
            Routine::LoseData(id) => self.lose_data(id).await,
            Routine::CopyData(id) => members::copy_data(dir, id).map_err(step_failed),
            Routine::RestoreData(id) => members::restore_data(dir, id).map_err(step_failed),
            Routine::WriteAsNewClients { times, keys } => {
                let mut callers = Vec::new();
                for _ in &keys {
                    callers.push(clients.caller().await?);
                }
                let writing =
                    callers.chunks(1).zip(&keys).map(|(caller, key)| write_once(caller, key, times));
                try_join_all(writing).await.map(drop)
            }
            Routine::WriteThroughGateway(key) => self.write_through_gateway(&key, clients).await,
            Routine::RenewClient => {
                // So many others use the client's key that the replicas drop its first incarnation.
                let idle = clients.caller().await?;
                version_of(&idle, "incarnation").await?;
                for _ in 0..MAX_INCARNATIONS {
                    version_of(&clients.caller().await?, "incarnation").await?;
                }
                version_of(&idle, "incarnation").await?;
                self.routines.renewed = Some(idle);
                Ok(())
            }
            Routine::WriteAsRenewedClient => {
                let renewed = self
                    .routines
                    .renewed
                    .take()
                    .ok_or_else(|| step_failed("`run renew-client` must come first"))?;
                write_once(&[renewed], "renewed", RENEWED_WRITES).await
            }
            Routine::StartImpostors => self.start_impostors(clients),
            Routine::ExpectImpostorsIgnored => self.expect_impostors_ignored(clients).await,
            Routine::Equivocate(key) => self.write_equivocating(&key, clients).await,
            Routine::ExpectRootUnchallenged => self.expect_root_unchallenged(clients).await,
            Routine::ExpectWarning => self
                .wait_until("the status shows a warning", |status| !status.warnings.is_empty())
                .await
                .map(drop),
        }
    }
}

/// Lets each of these clients write a new key `times` times, and checks that each write was executed once.
pub(super) async fn write_once(callers: &[RecordingClient], key: &str, times: u64) -> StepResult {
    let write = async |caller: &RecordingClient| {
        for time in 0..times {
            caller.put(put(caller.key(key), format!("{key} {time}").into())).await?;
        }
        Ok(())
    };
    let written = try_join_all(callers.iter().map(write)).await;
    written.map_err(|error: Error| Failure::new(format!("clients can write {key}"), error))?;
    expect_version(&callers[0], key, callers.len() as u64 * times).await
}

/// Checks how often a key was written.
pub(super) async fn expect_version(caller: &RecordingClient, key: &str, writes: u64) -> StepResult {
    match version_of(caller, key).await? {
        version if version == writes => Ok(()),
        version => Err(Failure::new(
            format!("exactly {writes} writes of {key} are executed"),
            format!("it has version {version}"),
        )),
    }
}

async fn version_of(caller: &RecordingClient, key: &str) -> Result<u64, Failure> {
    let found = caller.get(one(caller.key(key)), Consistency::Linearizable).await;
    let found = found.map_err(|error| Failure::new(format!("{key} can be read"), error))?;
    Ok(found.kvs.first().map_or(0, |kv| kv.version as u64))
}
