//! A running node's dealings with its operating system: signals, and systemd.

use std::io::{self, IsTerminal as _};
use std::path::Path;
use std::time::Duration;

use consensusctl_cluster::config::{ClusterConfig, MemberConfig};
use consensusctl_cluster::{NodeServer, NodeStart, is_loopback, node_config};
use consensusctl_core::NodeId;
use consensusctl_core::text::{joined, one_line};
use consensusctl_net::tls::ClientPolicy;
use consensusctl_server::Handle;
use nix::sys::signal::Signal;
use sd_notify::NotifyState;

use super::warn_beyond_loopback;
use crate::shell::logging::Log;
use crate::shell::signals::Signals;
use crate::{CliContext, CliError, CliResult};

/// How often systemd gets the node's status.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(2);

/// Runs a node until it fails, a signal stops it, or the future `abandoned` completes. `load` reads the cluster's
/// configuration.
pub(crate) async fn serve(
    context: &mut CliContext<'_>,
    load: &dyn Fn() -> CliResult<ClusterConfig>,
    start: NodeStart,
    (mut signals, log): (Signals, &Log),
    abandoned: impl Future<Output = ()>,
) -> CliResult {
    let id = start.id;
    let data_dir = start.data_dir.clone();
    let mut config = load()?;
    let had_terminal = has_terminal();
    let node = node_config(&config, start)?;
    let address =
        config.member(id).map_or_default(|it| it.endpoints.listen.as_ref().unwrap_or(&it.address).clone());
    if config.client_tls != ClientPolicy::Certificate
        && let Some(address) = config.member(id).and_then(MemberConfig::exposed_address)
    {
        // A name that resolves to a loopback address does not keep the node from listening everywhere.
        let (_, port) = address.rsplit_once(':').unwrap_or_default();
        let is_widened = is_loopback(address) && node.listens_everywhere(port);
        let address = if is_widened { format!("0.0.0.0:{port}") } else { address.to_owned() };
        warn_beyond_loopback(context, &address, "anyone who can reach it can read and write the store");
    }
    let mut host = NodeServer::start(config.entry(), node).await?;
    tracing::info!(node = id.0, %address, "listening");
    announce(context, &config.name, id, &address, &data_dir)?;
    let mut abandoned = std::pin::pin!(abandoned);
    loop {
        tokio::select! {
            never = inform_systemd(host.handle()) => match never {},
            failure = host.failed() => host = host.recover(failure).await?,
            () = &mut abandoned => break,
            signal = signals.next() => match signal {
                // A terminal that was closed sends the same signal, and is none afterwards.
                Signal::SIGHUP if has_terminal() == had_terminal => match load().and_then(|new| reload(&mut config, &new, id, log)) {
                    Ok(()) => host.reload(&config),
                    Err(error) => tracing::warn!("keeps its settings: {}", one_line(&error.message)),
                },
                Signal::SIGINT => break,
                _ => {
                    tracing::info!(node = id.0, "stops because of {signal}");
                    break host.handle().retire().await;
                }
            },
        }
    }
    host.stop().await;
    tracing::info!(node = id.0, "stopped");
    Ok(())
}

fn has_terminal() -> bool {
    io::stdin().is_terminal() || io::stdout().is_terminal() || io::stderr().is_terminal()
}

fn reload(config: &mut ClusterConfig, new: &ClusterConfig, id: NodeId, log: &Log) -> CliResult {
    if new.cluster_id != config.cluster_id {
        return Err(CliError::usage("its file now has the id of another cluster"));
    }
    log.set_filter(&new.log.filter)?;
    let before = config.settings_of(id);
    let fixed = config.reload(new, id);
    let changed = config.settings_of(id).into_iter().filter(|(name, value)| before.get(name) != Some(value));
    tracing::info!(changed = joined(changed.map(|(name, _)| name)), "reloaded its settings");
    if !fixed.is_empty() {
        tracing::warn!("these settings change only with a restart: {}", joined(fixed));
    }
    Ok(())
}

/// Notifies systemd that the node has started. While the node responds, reports its problems, and pings the watchdog.
async fn inform_systemd(node: Handle) -> ! {
    // This fails only if there is no systemd to notify.
    let _ = sd_notify::notify(&[NotifyState::Ready]);
    let interval =
        sd_notify::watchdog_enabled().map_or(NOTIFY_INTERVAL, |limit| NOTIFY_INTERVAL.min(limit / 3));
    loop {
        tokio::time::sleep(interval).await;
        let Ok(status) = node.full_status(false).await else { continue };
        let problems: Vec<_> =
            status.problems().into_iter().map(|it| it.text).chain(status.replica.why).collect();
        let problems =
            if problems.is_empty() { "no problems".to_owned() } else { one_line(&problems.join("; ")) };
        let text = format!("{}: {problems}", status.replica.role.name());
        let _ = sd_notify::notify(&[NotifyState::Watchdog, NotifyState::Status(&text)]);
    }
}

/// Prints the only line on standard output; it tells a supervisor that the node serves.
fn announce(
    context: &mut CliContext<'_>,
    cluster: &str,
    id: NodeId,
    address: &str,
    data_dir: &Path,
) -> CliResult {
    if context.out.is_json() {
        let pid = std::process::id();
        return context.out.object(&serde_json::json!({
            "cluster": cluster, "id": id, "address": address, "pid": pid, "data_dir": data_dir,
        }));
    }
    let data = data_dir.display();
    context.out.line(&format!("node {id} of {cluster} listens on {address}; its data is in {data}"))
}
