//! `keys add`, `keys replace` and `keys revoke`: change signing keys on a running cluster.

use std::path::Path;

use clap::Args;
use consensusctl_cluster::config::parse_key_owner;
use consensusctl_cluster::keys::owner;
use consensusctl_core::NodeId;
use serde_json::json;

use crate::{CliContext, CliResult};

/// Arguments of `keys add` and `keys replace`.
#[derive(Debug, Args)]
pub(crate) struct RekeyArgs {
    /// The key's owner: the id of a client, or `operator`
    #[arg(value_parser = parse_key_owner)]
    owner: NodeId,
}

pub(crate) async fn add(context: &mut CliContext<'_>, args: &RekeyArgs) -> CliResult {
    let file = context.cluster().await?.add_key(args.owner).await?;
    report(context, args.owner, &file, "the key")
}

pub(crate) async fn replace(context: &mut CliContext<'_>, args: &RekeyArgs) -> CliResult {
    let file = context.cluster().await?.replace_key(args.owner).await?;
    report(context, args.owner, &file, "the old key is revoked, and the new one")
}

fn report(context: &mut CliContext<'_>, id: NodeId, file: &Path, key: &str) -> CliResult {
    let owner = owner(id);
    if context.out.is_json() {
        return context.out.document(&json!({ "owner": owner, "key_file": file }));
    }
    context.out.line(&format!("{owner}: {key} is in {}", file.display()))?;
    context.out.note("whoever uses it also needs the changed configuration file; the nodes do not");
    Ok(())
}

pub(crate) async fn revoke(context: &mut CliContext<'_>, id: NodeId) -> CliResult {
    context.cluster().await?.revoke_key(id).await?;
    let owner = owner(id);
    context.out.result(&json!({ "owner": owner, "revoked": true }), &format!("{owner}: the key is revoked"))
}
