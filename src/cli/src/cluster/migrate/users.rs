//! The users of an imported store. A copy of protected data is protected, or there is no copy.

use consensusctl_client::{User, hash_password, is_imported_password};
use consensusctl_core::text::one_line;
use consensusctl_kv::{AuthOp, KvError, Op, ROOT, Store, StoredPassword};

use super::Side;
use crate::{CliError, CliResult};

/// The users and roles for a new store.
#[derive(Debug, Default)]
pub(super) struct Users {
    ops: Vec<AuthOp>,
    /// The names of the users with whom nobody can log in until they get a new password.
    pub(super) without_password: Vec<String>,
}

impl Users {
    /// Reads the users and roles of a running etcd, and logs in to it as `user`, the only one whose password is known.
    ///
    /// The new store gets auth if etcd has it, or if `needs_auth` says that something else protects etcd's data.
    pub(super) async fn of_etcd(etcd: &Side, user: Option<&User>, needs_auth: bool) -> CliResult<Self> {
        let has_auth = etcd.authenticate(user).await?;
        let administrator = match user {
            Some(user) if has_auth || (needs_auth && user.name == ROOT) => Some(user),
            _ if has_auth => return Err(needs_root()),
            _ if needs_auth => return Err(needs_protection()),
            _ => None,
        };
        let cluster = etcd.explained(etcd.client.maintenance().await).await?;
        let mut ops = match cluster.users_and_roles().await {
            Err(error) if error.store_error() == Some(KvError::PermissionDenied) => return Err(needs_root()),
            ops => etcd.explained(ops).await?,
        };
        if administrator.is_some() {
            let add_root = AuthOp::AddUser { name: ROOT.to_owned(), password: None };
            if !ops.contains(&add_root) {
                ops.push(add_root);
            }
            ops.extend([AuthOp::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() }, AuthOp::Enable]);
        }
        let mut without_password = Vec::new();
        for op in &mut ops {
            let AuthOp::AddUser { name, password } = op else { continue };
            *password = Some(match administrator {
                Some(user) if user.name == *name => hash_password(user.password.clone()).await,
                _ => {
                    without_password.push(name.clone());
                    hash_password(String::new()).await
                }
            });
        }
        Ok(Self { ops, without_password })
    }

    /// The changes after which a store from etcd's snapshot has no password that follows from the snapshot. Only `user`
    /// keeps a password.
    pub(super) async fn without_hashes(store: &Store, user: &User) -> CliResult<Self> {
        let auth = store.auth();
        let Some(account) = auth.users.get(&user.name) else {
            return Err(CliError::failed(format!("the file has no user {}", one_line(&user.name))));
        };
        if auth.enabled && !account.roles.contains(ROOT) {
            return Err(needs_root());
        }
        let mut users = Self::default();
        for (name, account) in &auth.users {
            if !matches!(account.password, StoredPassword::Bcrypt { .. }) {
                continue;
            }
            let password = if *name != user.name {
                users.without_password.push(name.clone());
                String::new()
            } else if is_imported_password(user.password.clone(), account.password).await {
                user.password.clone()
            } else {
                return Err(CliError::failed(KvError::AuthFailed.to_string()));
            };
            users
                .ops
                .push(AuthOp::SetPassword { name: name.clone(), password: hash_password(password).await });
        }
        users.ops.extend(auth.enabled.then_some(AuthOp::Enable));
        Ok(users)
    }

    /// Makes the changes in `store`.
    pub(super) fn apply(&self, store: &mut Store) -> CliResult {
        // The last change enables it again, if the store is to have it.
        store.disable_auth();
        for op in &self.ops {
            let op = Op::Auth(op.clone());
            let cannot = |error| CliError::failed(format!("the users cannot be imported: {op}: {error}"));
            store.execute(&op).map_err(cannot)?;
        }
        Ok(())
    }
}

fn needs_root() -> CliError {
    CliError::failed("etcd has auth enabled, and only an administrator can copy its users; nothing was imported")
        .hint("pass --user with a user who has the role root, or import a file from `etcdctl snapshot save` without --user")
}

fn needs_protection() -> CliError {
    CliError::failed("only client certificates protect etcd's data, so the copy would be open; nothing was imported").hint(
        "pass --user root with a new password, which enables auth in the copy; or pass --config with a cluster that has \
         mode = \"certificate\" in [client_tls]",
    )
}
