//! `etcd`: a node with etcd's flags.

use std::env;
use std::ffi::OsString;
use std::path::Path;

use clap::Args;
use consensusctl_cluster::{EtcdFlags, EtcdNode, has_objection};
use consensusctl_server::ETCD_VERSION;

use super::serve;
use crate::cluster::provenance::check_for_etcd;
use crate::shell::logging;
use crate::shell::signals::Signals;
use crate::{CliContext, CliResult, Exit};

const NAME: &str = "etcd";

const USAGE: &str = "\
Run a node with etcd's flags and ETCD_* variables. The program also does this if it is named `etcd`.

Usage: consensusctl etcd [FLAGS]";

const OTHERS: &str = "Other flags of etcd cause a warning, or an error if it is unsafe to ignore them.\n\
                      See docs/reference/etcd-flags.md.";

#[derive(Debug, Args)]
#[command(after_help = format!("Flags:\n{}\n{OTHERS}", EtcdFlags::help()))]
pub(crate) struct EtcdArgs {
    /// The flags, which must directly follow `consensusctl etcd`
    flags: Vec<String>,
}

/// Returns this process's command-line arguments, adjusted for the `etcd` subcommand.
///
/// If the program was invoked under the name `etcd`, that subcommand is inserted. `--` is inserted after the
/// subcommand, so that etcd's flags, such as `--name`, are not parsed as global options.
pub(crate) fn arguments() -> Vec<OsString> {
    let mut args: Vec<_> = env::args_os().collect();
    if args.first().is_some_and(|program| Path::new(program).ends_with(NAME)) {
        args.insert(1, NAME.into());
    }
    if args.get(1).is_some_and(|command| command == NAME) {
        args.insert(2, "--".into());
    }
    args
}

pub(crate) async fn run(context: &mut CliContext<'_>, args: &EtcdArgs) -> CliResult {
    let text = |text: OsString| text.to_string_lossy().into_owned();
    let mut flags =
        EtcdFlags::parse(&args.flags, env::vars_os().map(|(name, value)| (text(name), text(value))))?;
    if flags.is_set("help") {
        return context.out.line(&format!("{USAGE}\n\nFlags:\n{}\n{OTHERS}", EtcdFlags::help()));
    }
    if flags.is_set("version") {
        return context.out.line(&format!(
            "etcd Version: {ETCD_VERSION}\nconsensusctl Version: {}",
            env!("CARGO_PKG_VERSION")
        ));
    }
    let log = logging::start(context.log.as_deref(), &flags.log()?)?;
    loop {
        let prepared = flags.prepare(context.state().ok(), &|backup| check_for_etcd(context, backup)).await;
        for warning in flags.warnings.drain(..) {
            tracing::warn!("{warning}");
        }
        let EtcdNode { config, start, lock: _lock } = prepared?;
        let data_dir = start.data_dir.clone();
        let signals = Signals::of_node()?;
        match serve(context, &|| Ok(config.clone()), start, (signals, &log), std::future::pending()).await {
            // Scripts look for etcd's words, and services would start the node again after another exit code.
            Err(error) if error.exit == Exit::Removed => {
                tracing::warn!(
                    "the member has been permanently removed from the cluster; to add it again, run `etcdctl member add`, \
                     empty --data-dir, and start with --initial-cluster-state existing"
                );
                return Ok(());
            }
            Err(_) if has_objection(&data_dir) => {}
            result => return result,
        }
    }
}
