//! `keys`, and the key pairs for a cluster that spans several hosts.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use consensusctl_cluster::config::key_file::KeyFileError;
use consensusctl_cluster::config::{Draft, MAX_NODES, key_file, new_cluster_id};
use consensusctl_cluster::keys::{file_name, owner};
use consensusctl_core::NodeId;
use consensusctl_core::text::counted;
use consensusctl_server::registry::{Entry, protocols};
use serde::Serialize;

use super::certificates::{self, CertifyArgs, IssueArgs, RotateArgs};
use super::rekey::{self, RekeyArgs};
use crate::{CliContext, CliError, CliResult};

/// The maximum number of clients: far more than any configuration written by hand has.
const MAX_CLIENTS: u64 = 1000;

#[derive(Debug, Subcommand)]
pub(crate) enum KeysCommand {
    /// Generate key pairs: write the private keys to files, and print configuration sections with the public keys
    #[command(after_help = "\
Examples:
  consensusctl keys generate --nodes 4 --out keys   fill in the addresses afterwards
  consensusctl keys generate --config cluster.toml --out keys

With --config, replace the members in the file with the printed sections.

`cluster new FILE --protocol pbft` writes a complete configuration, with keys.

Every host needs the same configuration, and only the private key and the certificate of its own node (see \
`consensusctl keys certify --help`):
  consensusctl node --id 2 --config cluster.toml --key node-2.key --create

For a cluster on a single machine, `cluster up` generates the keys.")]
    Generate(GenerateArgs),
    /// Issue new certificates for all members of a configuration, or one for a client
    #[command(after_help = "\
Examples:
  consensusctl keys certify --config cluster.toml
  consensusctl keys certify --config cluster.toml --client alice
  consensusctl keys certify --config cluster.toml --client shop --host shop.example.org
      for a gateway that serves other hosts

The certificates are written to the directory `keys` next to the configuration. Run this on the host that has the CA's \
key, `keys/authority.key`; if there are no certificates yet, a new CA is created. Then copy each file \
`keys/node-N.pem` to the host of node N; a running node reads it within a second. The old certificates remain valid.

A client's certificate is written to `keys/client-NAME.pem`, and works for `etcdctl --cert FILE --key FILE`, too. Clients \
need one only if the configuration says so; see [client_tls] in cluster.toml.

`cluster new` and `cluster up` issue certificates by themselves.")]
    Certify(CertifyArgs),
    /// Give all running nodes new private keys and certificates, on all hosts and without a restart
    #[command(after_help = "\
Example:
  consensusctl keys renew --config cluster.toml

Run this on the host that has the CA's key. Each node replaces its own file. `status` warns half a year before a \
certificate expires; the supervisor of a cluster on this machine renews them by itself.")]
    Renew(IssueArgs),
    /// Rotate the CA and all certificates of a running cluster, in three steps
    #[command(after_help = "\
Run this three times. Each step sends new certificates to all nodes, and runs only if all have received those of the \
previous step. The cluster keeps serving clients.

  1. The nodes begin to trust a new CA.
  2. They get certificates from it.
  3. They no longer trust the old one, which invalidates all older certificates.

Clients need the new `keys/authority.crt` after the first step, and a new certificate, if they use one, after \
the second.")]
    Rotate(RotateArgs),
    /// Add a client with its own signing key to a running PBFT cluster
    #[command(after_help = "\
Example:
  consensusctl keys add 1002 --config cluster.toml  for example for a gateway")]
    Add(RekeyArgs),
    /// Give a client or the operator of a running PBFT cluster a new signing key
    #[command(after_help = "\
Examples:
  consensusctl keys replace 1001      the key with which `kv` signs
  consensusctl keys replace operator  the key that signs membership and key changes

The old key is revoked at the same point in the log on all replicas, without a restart. For the key of a replica, see \
`member recover` and `member replace`.")]
    Replace(RekeyArgs),
    /// Revoke the certificates of a client, or the signing key of a PBFT client
    #[command(after_help = "\
Examples:
  consensusctl keys revoke --client alice   all her certificates so far; her connections end
  consensusctl keys revoke 1002             a signing key")]
    #[group(required = true, multiple = false)]
    Revoke {
        /// The id of a PBFT client
        #[arg(value_parser = consensusctl_cluster::config::parse_key_owner)]
        owner: Option<NodeId>,
        /// The name in the certificates
        #[arg(long, value_name = "NAME", value_parser = certificates::client_name)]
        client: Option<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct GenerateArgs {
    /// The number of members, with ids from 1 [default: those in --config]
    #[arg(long, value_name = "N")]
    nodes: Option<u64>,
    /// The number of clients, with ids from 1001
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(0..=MAX_CLIENTS))]
    clients: u64,
    /// The directory for the private keys; created if it does not exist, and nothing in it is overwritten
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

/// Ids of members, and where they listen.
pub(crate) type Addresses = Vec<(NodeId, String)>;

/// A new key pair, as printed in JSON.
#[derive(Debug, Serialize)]
pub(crate) struct KeyPair {
    id: NodeId,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<String>,
    public_key: String,
    key_file: PathBuf,
}

/// The key pairs of a cluster.
#[derive(Debug, Serialize)]
pub(crate) struct KeyPairs {
    members: Vec<KeyPair>,
    clients: Vec<KeyPair>,
    operator: KeyPair,
}

impl KeyPairs {
    /// Generates pairs for these members, a number of clients and the operator, and writes the private keys to `dir`.
    /// Overwrites nothing.
    pub(crate) fn generate(dir: &Path, members: Addresses, clients: u64) -> CliResult<Self> {
        let members: Vec<_> = members.into_iter().map(|(id, address)| (id, Some(address))).collect();
        let clients: Vec<_> =
            (NodeId::FIRST_CLIENT.0..).take(clients as usize).map(|id| (NodeId(id), None)).collect();
        let ids = members.iter().chain(&clients).map(|(id, _)| *id).chain([NodeId::OPERATOR]);
        // Check all files before writing the first.
        for file in ids.map(|id| dir.join(file_name(id))) {
            if file.exists() {
                return Err(CliError::failed(format!(
                    "{} already exists; no keys were generated",
                    file.display()
                ))
                .hint("a lost key cannot be restored: choose another directory"));
            }
        }
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.map_err(|error| CliError::cannot("create", dir, error))?;
        let operator = generate(dir, vec![(NodeId::OPERATOR, None)])?.remove(0);
        Ok(Self { members: generate(dir, members)?, clients: generate(dir, clients)?, operator })
    }

    /// The configuration sections with the public keys. Paths of private keys are relative to `dir`, the directory of
    /// the configuration, if they are below it.
    pub(crate) fn sections(&self, dir: &Path) -> String {
        let members = self.members.iter().map(|pair| section("member", pair, dir));
        let clients = self.clients.iter().map(|pair| section("client", pair, dir));
        let operator = format!("operator_key = \"{}\"", self.operator.public_key);
        [operator].into_iter().chain(members).chain(clients).collect::<Vec<_>>().join("\n\n")
    }
}

pub(crate) async fn run(context: &mut CliContext<'_>, command: &KeysCommand) -> CliResult {
    let args = match command {
        KeysCommand::Generate(args) => args,
        KeysCommand::Add(args) => return rekey::add(context, args).await,
        KeysCommand::Replace(args) => return rekey::replace(context, args).await,
        KeysCommand::Revoke { owner: Some(owner), .. } => return rekey::revoke(context, *owner).await,
        KeysCommand::Revoke { client, .. } => {
            return certificates::revoke(context, client.as_deref().unwrap_or_default()).await;
        }
        KeysCommand::Certify(args) => return certificates::certify(context, args),
        KeysCommand::Renew(args) => return certificates::renew(context, args).await,
        KeysCommand::Rotate(args) => return certificates::rotate(context, args).await,
    };
    let (members, named_id) = members(args, context.select.config.as_deref())?;
    let pairs = KeyPairs::generate(&args.out, members, args.clients)?;
    // A configuration without an id belongs to a new cluster.
    let id = named_id.unwrap_or_else(new_cluster_id);
    if context.out.is_json() {
        return context.out.document(&serde_json::json!({
            "cluster_id": format!("{id:016x}"), "members": pairs.members, "clients": pairs.clients,
            "operator_key": pairs.operator.public_key,
        }));
    }
    if named_id.is_none() {
        context.out.line(&format!("cluster_id = {id:#018x}\n"))?;
    }
    context.out.line(&pairs.sections(Path::new("")))?;
    let keys = counted((pairs.members.len() + pairs.clients.len() + 1) as u64, "private key", "private keys");
    context.out.note(&format!("wrote {keys} to {}: give each host only its own key", args.out.display()));
    Ok(())
}

/// Placeholder addresses for members whose hosts are not known yet.
pub(crate) fn placeholder_addresses(nodes: u64, entry: &Entry) -> CliResult<Addresses> {
    if !(1..=MAX_NODES as u64).contains(&nodes) {
        return Err(CliError::usage(format!("a cluster can have 1 to {MAX_NODES} nodes, not {nodes}")));
    }
    Ok(NodeId::up_to(nodes).map(|id| (id, format!("host-{id}:{}", entry.default_port))).collect())
}

/// The ids and addresses of the members that get keys, and the cluster's id if the configuration has one.
fn members(args: &GenerateArgs, file: Option<&Path>) -> CliResult<(Addresses, Option<u64>)> {
    let signing = protocols().find(|entry| entry.signs);
    if args.nodes.is_some() == file.is_some() {
        return Err(CliError::usage("name the members with either --nodes N or --config FILE"));
    }
    let Some(path) = file else {
        let entry = signing.ok_or_else(|| CliError::usage("none of the protocols uses keys"))?;
        return Ok((placeholder_addresses(args.nodes.unwrap_or_default(), entry)?, None));
    };
    let draft = Draft::load(path, None)?;
    let named_id = draft.named_id();
    let config = draft.into_new();
    if !config.entry().signs {
        return Err(CliError::usage(format!(
            "{} configures a {} cluster, which does not use keys",
            path.display(),
            config.protocol
        ))
        .hint(match signing {
            Some(entry) => format!("set `protocol = \"{}\"` in it", entry.name),
            None => "none of the protocols uses keys".to_owned(),
        }));
    }
    if !config.public_keys().is_empty() {
        return Err(CliError::usage(format!("{} already contains public keys", path.display()))
            .hint("to generate new ones, remove them from the file first"));
    }
    Ok((config.members.into_iter().map(|member| (member.id, member.address)).collect(), named_id))
}

fn generate(dir: &Path, owners: Vec<(NodeId, Option<String>)>) -> CliResult<Vec<KeyPair>> {
    let generate = |(id, address)| {
        let key_file = dir.join(file_name(id));
        let public_key = key_file::create(&key_file, &owner(id))?.public().to_string();
        Ok(KeyPair { id, address, public_key, key_file })
    };
    owners.into_iter().map(generate).collect()
}

fn section(kind: &str, pair: &KeyPair, dir: &Path) -> String {
    let quoted = |text: &str| toml::Value::String(text.to_owned()).to_string();
    let key_file = pair.key_file.strip_prefix(dir).unwrap_or(&pair.key_file);
    let address =
        pair.address.as_ref().map_or_else(String::new, |address| format!("address = {}\n", quoted(address)));
    format!(
        "[[{kind}]]\nid = {}\n{address}public_key = {}\nkey_file = {}",
        pair.id,
        quoted(&pair.public_key),
        quoted(&key_file.to_string_lossy())
    )
}

impl From<KeyFileError> for CliError {
    fn from(error: KeyFileError) -> Self {
        consensusctl_cluster::Error::from(error).into()
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_cluster::keys::ring;
    use consensusctl_protocols::pbft;

    use super::*;

    #[test]
    fn the_printed_sections_are_a_valid_configuration_with_matching_keys() {
        let temp = tempfile::tempdir().unwrap();
        let members = vec![(NodeId(1), "a:1".to_owned()), (NodeId(2), "b:1".to_owned())];
        let text = KeyPairs::generate(temp.path(), members, 1).unwrap().sections(Path::new(""));
        let config = Draft::parse(&text, Path::new("cluster.toml"), Some(pbft())).unwrap().into_new();
        assert_eq!(config.members[1].address, "b:1");
        for member in &config.members {
            ring(&config, member.id, member.key_file.as_ref().unwrap()).unwrap();
        }
        ring(&config, NodeId::FIRST_CLIENT, config.clients[0].key_file.as_ref().unwrap()).unwrap();
    }
}
