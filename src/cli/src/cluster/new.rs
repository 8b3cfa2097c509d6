//! `cluster new`: writes the configuration of a cluster that spans several hosts, or gives one a new id.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use consensusctl_cluster::config::{
    ClusterConfig, Draft, Endpoints, is_valid_name, new_cluster_id, rewrite, with_cluster_id,
    write_checkpoint,
};
use consensusctl_cluster::{
    CA_KEY, CertificateTerms, KEYS, certify, certify_client, host_folder, link_host_folders,
    refuse_foreign_ca,
};
use consensusctl_core::text::counted;
use consensusctl_core::{NodeId, SuggestedCommand};
use consensusctl_net::tls::ClientPolicy;
use consensusctl_node::wall_time;
use consensusctl_server::registry;
use serde_json::json;

use crate::security::keys::{Addresses, KeyPairs, placeholder_addresses};
use crate::shell::{files, parse};
use crate::{CliContext, CliError, CliResult};

/// The name of the client that gets the first certificate.
const FIRST_CLIENT: &str = "app";

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  consensusctl cluster new cluster.toml --member 10.0.0.1:5001,10.0.0.2:5001,10.0.0.3:5001
  consensusctl cluster new cluster.toml --protocol pbft --nodes 4   with keys, but no addresses yet
  consensusctl cluster new cluster.toml                             add an id to an existing file
  consensusctl cluster new cluster.toml --replace-id                to start over with a new id

The id distinguishes this cluster from all others, even from one with the same members: nodes refuse data, links and \
signatures with a different id. Every host needs the same file, and the files keys/node-N.* of its own node, with which the nodes authenticate each other; the folder hosts/node-N has links to them. If other hosts can reach the members, \
clients need a certificate: keys/client-app.pem is the first, and `keys certify --client NAME` issues more. For a cluster on a \
single machine, use `cluster up` instead.")]
pub(crate) struct NewArgs {
    /// The configuration file to write, or to add an id to
    file: PathBuf,
    /// The protocol: raft, which tolerates crashes, or pbft, which also tolerates Byzantine faults [default: raft]
    #[arg(long)]
    protocol: Option<String>,
    /// The addresses of members 1, 2, and so on, as host:port or name=host:port, separated by commas
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = named_address)]
    member: Vec<(Option<String>, String)>,
    /// Serve clients on this port of each host, and only peers at the members' addresses
    #[arg(long, value_name = "PORT", requires = "member", value_parser = parse::port)]
    client_port: Option<u16>,
    /// Serve metrics and health checks on this port of each host, without TLS
    #[arg(long, value_name = "PORT", requires = "member", value_parser = parse::port)]
    metrics_port: Option<u16>,
    /// The number of members, if you want to fill in their addresses afterwards [default: 5 for raft, 4 for pbft]
    #[arg(long, value_name = "N", conflicts_with = "member")]
    nodes: Option<u64>,
    /// A file with a section `[pki]`, to use certificates from an external CA; see docs/how-to/pki.md
    #[arg(long, value_name = "FILE")]
    pki: Option<PathBuf>,
    /// Replace the cluster's id; nodes then refuse their old data
    #[arg(long, conflicts_with_all = ["protocol", "member", "nodes"])]
    replace_id: bool,
}

fn named_address(text: &str) -> Result<(Option<String>, String), String> {
    let (name, address) =
        text.split_once('=').map_or((None, text), |(name, address)| (Some(name.to_owned()), address));
    Ok((name, parse::address(address)?))
}

impl NewArgs {
    /// Adds each member's name, client address and metrics address to the TOML text of the `[[member]]` sections.
    fn with_endpoints(&self, sections: String) -> String {
        self.member.iter().fold(sections, |sections, (name, address)| {
            let at = |port: Option<u16>| Some(format!("{}:{}", address.rsplit_once(':')?.0, port?));
            let endpoints = Endpoints {
                name: name.clone(),
                client_address: at(self.client_port),
                metrics_listen: at(self.metrics_port),
                ..Endpoints::default()
            };
            let line = format!("\naddress = \"{address}\"");
            sections.replacen(
                &line,
                format!("{line}\n{}", toml::to_string(&endpoints).unwrap_or_default()).trim_end(),
                1,
            )
        })
    }
}

/// The result of `cluster new`: a summary of the configuration file that was written.
struct Written {
    id: u64,
    protocol: &'static str,
    members: usize,
    /// What was done, and what to do next.
    message: String,
}

pub(crate) fn run(context: &mut CliContext<'_>, args: &NewArgs) -> CliResult {
    if files::is_standard(&args.file) {
        return Err(CliError::usage("the configuration must be a file, because its keys go next to it"));
    }
    let exists = fs::symlink_metadata(&args.file).is_ok();
    let written = if exists { identify(context, args)? } else { create(context, args)? };
    if context.out.is_json() {
        let Written { id, protocol, members, .. } = written;
        return context.out.object(&json!({
            "file": args.file, "cluster_id": format!("{id:016x}"), "protocol": protocol, "members": members,
        }));
    }
    context.out.line(&written.message)
}

/// Gives an existing configuration an id.
fn identify(context: &CliContext<'_>, args: &NewArgs) -> CliResult<Written> {
    let path = &args.file;
    let shown = args.file.display();
    let new = SuggestedCommand::new("cluster new").arg(path.display());
    if args.protocol.is_some()
        || !args.member.is_empty()
        || args.nodes.is_some()
        || args.pki.is_some()
        || context.select.cluster.is_some()
    {
        return Err(CliError::usage(format!("{shown} already exists; nothing was changed")).hint(format!(
            "choose another directory; `{new}` without other options adds an id if there is none"
        )));
    }
    let converted = fs::read_to_string(path).ok().and_then(|text| registry::convert_settings(&text));
    if let Some(converted) = converted.filter(|_| args.replace_id) {
        rewrite(path, |_| Ok(converted))?;
    }
    let before = Draft::load(path, None)?.named_id();
    let replaced = match (before, args.replace_id) {
        (Some(id), false) => {
            return Err(CliError::failed(format!(
                "{shown} already has the id {id:016x}; nothing was changed"
            ))
            .hint(format!("to start over without that cluster's data, run: {}", new.flag("--replace-id"))));
        }
        (Some(id), true) => Some(id),
        (None, false) => None,
        (None, true) => {
            return Err(CliError::usage(format!("{shown} has no id to replace"))
                .hint(format!("to add one, run: {new}")));
        }
    };
    let id = new_cluster_id();
    rewrite(path, |text| with_cluster_id(text, path, id, wall_time().0))?;
    let mut config = ClusterConfig::load(path)?;
    if !config.bootstrap_members.is_empty() || !config.first_keys.is_empty() || config.checkpoint.is_some() {
        config.start_over();
        config.update_file(path)?;
        write_checkpoint(path, None)?;
    }
    let message = match replaced {
        None => {
            let files = certified(&config, path)?;
            format!("{shown} now has the id {id:016x}: before the first node starts, {files}")
        }
        Some(before) => format!(
            "{shown} now has the id {id:016x} instead of {before:016x}: copy it to every host, and move the nodes' \
             data directories and rollback markers there aside, because nodes refuse data with a different id"
        ),
    };
    Ok(Written { id, protocol: config.protocol, members: config.members.len(), message })
}

/// Writes a new configuration, and the keys that it needs.
fn create(context: &CliContext<'_>, args: &NewArgs) -> CliResult<Written> {
    let path = &args.file;
    let shown = args.file.display();
    if args.replace_id {
        return Err(CliError::usage(format!("cannot replace the id in {shown}: there is no such file")));
    }
    let entry = match &args.protocol {
        Some(name) => registry::named(name).map_err(CliError::usage)?,
        None => registry::default_protocol(),
    };
    let name = context.select.cluster.as_deref().unwrap_or(entry.name);
    if !is_valid_name(name) {
        return Err(CliError::usage(format!(
            "invalid cluster name {name:?}: use 1 to 64 letters, digits, `-`, `_` or `.`, beginning with a letter or digit"
        )));
    }
    let known = !args.member.is_empty();
    let members: Addresses = if known {
        (1..).map(NodeId).zip(args.member.iter().map(|(_, address)| address.clone())).collect()
    } else {
        placeholder_addresses(args.nodes.unwrap_or(entry.default_nodes), entry)?
    };
    let id = new_cluster_id();
    let count = members.len();
    let head = format!(
        "# The same on every host of the cluster.\nname = {}\ncluster_id = {id:#018x}\n\
         created_ms = {}\nprotocol = {}\n{}",
        toml::Value::String(name.to_owned()),
        wall_time().0,
        toml::Value::String(entry.name.to_owned()),
        // The nodes choose the quota, because they run on other machines.
        ClusterConfig { quota_bytes: None, ..ClusterConfig::generated(entry) }.store_settings()
    );
    let unsigned = |members: &[(NodeId, String)]| -> String {
        let section = |(id, address): &(NodeId, String)| {
            format!("[[member]]\nid = {id}\naddress = {}", toml::Value::String(address.clone()))
        };
        members.iter().map(section).collect::<Vec<_>>().join("\n\n")
    };
    // Check the content before writing any file.
    let read = |file: &PathBuf| {
        let text = files::open(file)
            .and_then(std::io::read_to_string)
            .map_err(|error| CliError::cannot("read", file, error))?;
        match text.parse::<toml::Table>() {
            Ok(table) if table.keys().eq(["pki"]) => Ok(format!("\n{}", text.trim_start_matches('\u{feff}'))),
            Ok(_) => Err(CliError::usage(format!(
                "{} must have a section [pki], and nothing else",
                file.display()
            ))),
            Err(error) => Err(CliError::usage(format!("{}: {error}", file.display()))),
        }
    };
    let security = args.pki.as_ref().map(read).transpose()?.unwrap_or_default();
    let text = format!("{head}\n{}\n{security}", args.with_endpoints(unsigned(&members)));
    let config = Draft::parse(&text, path, Some(entry))?.into_new();
    check_directory(path)?;
    let dir = path.parent().unwrap_or(Path::new(""));
    if config.pki.is_none() {
        refuse_foreign_ca(dir)?;
    }
    let sections = if entry.signs {
        KeyPairs::generate(&dir.join(KEYS), members, 1)?.sections(dir)
    } else {
        unsigned(&members)
    };
    let sections = args.with_endpoints(sections);
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(path)
        .map_err(|error| CliError::cannot("write", path, error))?;
    let written =
        file.write_all(format!("{head}\n{sections}\n{security}").as_bytes()).and_then(|()| file.sync_all());
    written.map_err(|error| CliError::cannot("write", path, error))?;
    let files = certified(&config, path)?;
    let next = if known { "" } else { "fill in the addresses, run `keys certify`, then " };
    let nodes = counted(count as u64, "node", "nodes");
    let message =
        format!("wrote {shown}, a {} cluster of {nodes} with the id {id:016x}: {next}{files}", entry.name);
    Ok(Written { id, protocol: entry.name, members: count, message })
}

/// Fails if the directory of the configuration file `path` already contains a cluster's CA key.
///
/// Creating a second cluster there would overwrite the first one's certificates, and make the nodes of both clusters
/// trust each other.
fn check_directory(path: &Path) -> CliResult {
    let keys = path.parent().unwrap_or(Path::new("")).join(KEYS);
    if !keys.join(CA_KEY).exists() {
        return Ok(());
    }
    Err(CliError::failed(format!(
        "{} already contains the keys of a cluster; nothing was changed",
        keys.display()
    ))
    .hint("put the configuration of each cluster into a directory of its own"))
}

/// Issues the certificates for the cluster whose configuration file is at `path`.
///
/// Returns a hint that tells the user which folder to copy to each host.
fn certified(config: &ClusterConfig, path: &Path) -> CliResult<String> {
    let dir = path.parent().unwrap_or(Path::new(""));
    certify(config, dir, &CertificateTerms::default())?;
    link_host_folders(config, path)?;
    let copy =
        format!("copy each folder {} to the host of node N with `scp -r`", host_folder(path, "N").display());
    Ok(match (config.client_tls, &config.pki) {
        (ClientPolicy::Certificate, None) => {
            let file = certify_client(dir, FIRST_CLIENT, &CertificateTerms::default())?;
            format!("{copy}; clients need a certificate, such as {}", file.display())
        }
        (ClientPolicy::Certificate, Some(_)) => {
            format!("{copy}; clients need a certificate that [pki.clients] lists")
        }
        _ => copy,
    })
}
