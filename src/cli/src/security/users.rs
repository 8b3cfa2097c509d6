//! `user`, `role` and `auth`: authentication and role-based access control.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use consensusctl_client::proto::Reason;
use consensusctl_client::{Error, Options, hash_password};
use consensusctl_cluster::Connector;
use consensusctl_core::text::one_line;
use consensusctl_kv::{Access, AuthOp, AuthResult, AuthStatus, KeyRange, KvError, Permission, ROOT};
use serde_json::json;

use crate::kv::connect::ConnectArgs;
use crate::kv::failure::{KvFailure, explained};
use crate::kv::span::span;
use crate::shell::parse::positive_duration;
use crate::shell::password::new_password;
use crate::{CliContext, CliResult, Output};

/// The options that these commands share, and the subcommand of one of them.
#[derive(Args, Clone, Debug)]
pub(crate) struct AuthArgs<C: Subcommand> {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    /// How long to try before giving up
    #[arg(long, global = true, value_name = "TIME", default_value = "5s", value_parser = positive_duration)]
    pub(crate) timeout: Duration,
    #[command(subcommand)]
    pub(crate) command: C,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum UserCommand {
    /// Create a user; asks for the password, or reads it from standard input
    Add {
        /// The name of the new user
        name: String,
        /// Set no password; the user authenticates only with a certificate
        #[arg(long)]
        no_password: bool,
    },
    /// Delete a user
    Delete {
        /// The user to delete
        name: String,
    },
    /// Change a user's password; clients that logged in with the old one must log in again
    Passwd {
        /// The user whose password to change
        name: String,
    },
    /// Grant a role to a user
    Grant {
        /// The user's name
        name: String,
        /// The role to grant; `root` and `consensusctl-backup` are built in
        role: String,
    },
    /// Revoke a role from a user
    Revoke {
        /// The user's name
        name: String,
        /// The role to revoke
        role: String,
    },
    /// Print a user's roles
    Show {
        /// The user to show
        name: String,
    },
    /// Print the names of all users
    List,
}

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum RoleCommand {
    /// Create a role
    Add {
        /// The name of the new role
        name: String,
    },
    /// Delete a role, and revoke it from all users
    Delete {
        /// The role to delete
        name: String,
    },
    /// Allow a role to use a key, or all keys with a prefix
    #[command(after_help = "Examples:\n  consensusctl role grant editor read-write colour\n  \
                            consensusctl role grant shop read --prefix shop/")]
    Grant {
        /// The role's name
        name: String,
        /// The kind of access to allow
        access: AccessArg,
        /// The key, or with --prefix the prefix
        key: String,
        /// All keys that begin with KEY; an empty KEY stands for all keys
        #[arg(long)]
        prefix: bool,
    },
    /// Revoke a permission from a role
    Revoke {
        /// The role's name
        name: String,
        /// The key, or with --prefix the prefix
        key: String,
        /// All keys that begin with KEY, as when the permission was granted
        #[arg(long)]
        prefix: bool,
    },
    /// Print the permissions of a role
    Show {
        /// The role to show
        name: String,
    },
    /// Print the names of all roles
    List,
}

#[derive(Subcommand, Clone, Debug)]
#[command(after_help = "\
Example:
  consensusctl user add root                 asks for a password
  consensusctl auth enable                   from now on, every request needs a permission
  consensusctl role add shop --user root
  consensusctl role grant shop read-write --prefix shop/ --user root
  consensusctl user add alice --user root
  consensusctl user grant alice shop --user root
  consensusctl kv put shop/open yes --user alice")]
pub(crate) enum AuthCommand {
    /// Enable authentication; requires a user `root`, who is granted the role `root`
    Enable,
    /// Disable authentication, and allow all requests
    Disable,
    /// Print whether authentication is enabled
    Status,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum AccessArg {
    Read,
    Write,
    ReadWrite,
}

impl From<AccessArg> for Access {
    fn from(access: AccessArg) -> Self {
        match access {
            AccessArg::Read => Self::Read,
            AccessArg::Write => Self::Write,
            AccessArg::ReadWrite => Self::ReadWrite,
        }
    }
}

pub(crate) async fn user(context: &mut CliContext<'_>, args: AuthArgs<UserCommand>) -> CliResult {
    let op = match args.command {
        UserCommand::Add { name, no_password: true } => AuthOp::AddUser { name, password: None },
        UserCommand::Add { name, .. } => {
            let password = Some(hash_password(new_password(&name)?).await);
            AuthOp::AddUser { name, password }
        }
        UserCommand::Passwd { name } => {
            let password = hash_password(new_password(&name)?).await;
            AuthOp::SetPassword { name, password }
        }
        UserCommand::Delete { name } => AuthOp::DeleteUser(name),
        UserCommand::Grant { name: user, role } => AuthOp::GrantRole { user, role },
        UserCommand::Revoke { name: user, role } => AuthOp::RevokeRole { user, role },
        UserCommand::Show { name } => AuthOp::ShowUser(name),
        UserCommand::List => AuthOp::ListUsers,
    };
    execute(context, &args.connect, args.timeout, op).await
}

pub(crate) async fn role(context: &mut CliContext<'_>, args: AuthArgs<RoleCommand>) -> CliResult {
    let keys = |key: String, prefix| {
        let (key, range_end) = span(key.into_bytes().into(), prefix);
        KeyRange { key, range_end }
    };
    let op = match args.command {
        RoleCommand::Add { name } => AuthOp::AddRole(name),
        RoleCommand::Delete { name } => AuthOp::DeleteRole(name),
        RoleCommand::Grant { name: role, access, key, prefix } => {
            let permission = Permission { keys: keys(key, prefix), access: access.into() };
            AuthOp::GrantPermission { role, permission }
        }
        RoleCommand::Revoke { name: role, key, prefix } => {
            AuthOp::RevokePermission { role, keys: keys(key, prefix) }
        }
        RoleCommand::Show { name } => AuthOp::ShowRole(name),
        RoleCommand::List => AuthOp::ListRoles,
    };
    execute(context, &args.connect, args.timeout, op).await
}

pub(crate) async fn auth(context: &mut CliContext<'_>, args: AuthArgs<AuthCommand>) -> CliResult {
    let op = match args.command {
        AuthCommand::Enable => AuthOp::Enable,
        AuthCommand::Disable => AuthOp::Disable,
        AuthCommand::Status => AuthOp::Status,
    };
    execute(context, &args.connect, args.timeout, op).await
}

async fn execute(
    context: &mut CliContext<'_>,
    connect: &ConnectArgs,
    timeout: Duration,
    op: AuthOp,
) -> CliResult {
    let connector = connect.connector(context).await?;
    let result = call(&connector, timeout, &op).await;
    print(
        context.out,
        explained(
            result.map_err(KvFailure::from).map_err(|it| if op.is_read_only() { it.of_read() } else { it }),
            &connector,
        )
        .await?,
    )
}

async fn call(connector: &Connector, timeout: Duration, op: &AuthOp) -> Result<AuthResult, Error> {
    let client = connector.connect(Options { timeout, ..Options::default() }).await?;
    let mut result = client.auth(op.clone()).await;
    let lacks_role =
        matches!(&result, Err(Error::Refused { reason: Some(Reason::Store(KvError::RootRoleMissing)), .. }));
    if lacks_role {
        // As with etcd's tools, `root` gets the role without being asked.
        client.auth(AuthOp::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() }).await?;
        result = client.auth(op.clone()).await;
    }
    client.close().await;
    result
}

fn print(out: &mut Output, result: AuthResult) -> CliResult {
    match result {
        AuthResult::Done | AuthResult::Challenge(_) | AuthResult::BcryptChallenge(..) if out.is_json() => {
            out.document(&json!({}))
        }
        AuthResult::Done | AuthResult::Challenge(_) | AuthResult::BcryptChallenge(..) => out.line("OK"),
        AuthResult::Status(AuthStatus { enabled, revision, .. }) if out.is_json() => {
            out.document(&json!({ "enabled": enabled, "revision": revision }))
        }
        AuthResult::Status(AuthStatus { enabled: true, .. }) => {
            out.line("enabled: everyone needs permissions")
        }
        AuthResult::Status(AuthStatus { enabled: false, .. }) => {
            out.line("disabled: everyone may do everything")
        }
        AuthResult::Names(names) if out.is_json() => out.document(&names),
        AuthResult::Names(names) => names.iter().try_for_each(|name| out.line(&one_line(name))),
        AuthResult::Permissions(permissions) => {
            let rows = permissions.iter().map(|Permission { keys, access }| {
                let key = text_of(&keys.key);
                let end = text_of(&keys.range_end);
                let access = match access {
                    Access::Read => "read",
                    Access::Write => "write",
                    Access::ReadWrite => "read-write",
                };
                (access, key, end, keys)
            });
            if out.is_json() {
                let rows = rows
                    .map(|(access, key, end, _)| json!({ "access": access, "key": key, "range_end": end }));
                return out.document(&rows.collect::<Vec<_>>());
            }
            for (access, key, end, keys) in rows {
                let keys = match &keys.range_end[..] {
                    [] => key,
                    [0] if matches!(&keys.key[..], [] | [0]) => "all keys".to_owned(),
                    [0] => format!("all keys from {key}"),
                    _ if keys.range_end == span(keys.key.clone(), true).1 => format!("{key}*"),
                    _ => format!("{key} to {end}"),
                };
                out.line(&format!("{access:<10}  {keys}"))?;
            }
            Ok(())
        }
    }
}

/// A key for display: control characters are escaped.
fn text_of(key: &[u8]) -> String {
    one_line(&String::from_utf8_lossy(key))
}
