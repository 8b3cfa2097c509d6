//! [`Restores`]: what the clients of a cluster can do with a new one that has started from its backup.

use std::collections::BTreeSet;
use std::sync::Arc;

use consensusctl_core::machine::{ClientTable, Context};
use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{
    Encode as _, Index, NodeId, Proposal, RequestId, State, StateMachine as _, WallTime,
};
use consensusctl_kv::{Command, Credential, Op, Payload, RangeRequest, Read, Response, Store};

use super::logins::Logins;

/// When the clients of a new cluster open their sessions: at another time than any of the old one.
const RESTORED_AT: WallTime = WallTime(u64::MAX >> 20);

/// The stores of the new clusters, and the sessions that the old one has opened, before and after the backups.
#[derive(Debug, Default)]
pub(super) struct Restores {
    /// Each with the store of its backup.
    stores: Vec<(Store, Store)>,
    pub(super) sessions: BTreeSet<u64>,
}

impl Restores {
    pub(super) fn restore(&mut self, backup: Store, cluster_id: u64) -> State<Store> {
        let store = backup.clone().for_new_cluster(cluster_id, Index(1));
        self.stores.push((store.clone(), backup));
        store.into()
    }

    /// No session and no login of the old cluster means anything in a new one. Otherwise, a client that is still
    /// connected would get the cached replies of another.
    pub(super) fn judge(&self, logins: &Logins) -> CheckResult {
        let fails = |what: String| Err(Violation::new("restores-forget-clients", what));
        for (mut store, backup) in self.stores.iter().cloned() {
            let data =
                |it: &Store| (it.revision(), it.hash_kv(0), it.leases().is_empty(), it.auth_status().enabled);
            if data(&store) != data(&backup) {
                return Err(Violation::new(
                    "backups-restore",
                    "a restored store has other data than its backup",
                ));
            }
            if store.sessions() > 0 {
                return fails("a restored store has sessions of the old cluster".to_owned());
            }
            let command =
                Payload::Client(Credential::Anonymous, Command { session: None, op: Op::OpenSession })
                    .to_bytes();
            for counter in 1..=2 * self.sessions.len() as u64 {
                let id = RequestId { origin: NodeId(1), incarnation: RESTORED_AT.0, counter };
                let proposal = Proposal { id, time: RESTORED_AT, command: command.clone() };
                let mut context = Context { clients: &mut ClientTable::default(), reply_bytes: 0 };
                if let Ok(Response::OpenSession(new)) = store.apply(&proposal, &mut context)
                    && self.sessions.contains(&new.session)
                {
                    return fails(format!(
                        "a restored store hands out the id of session {} again",
                        new.session
                    ));
                }
            }
            let op = Op::Range(RangeRequest { key: "any".into(), ..RangeRequest::default() });
            let read = |(login, _): &(Arc<_>, _)| Read {
                credential: Credential::Delegation(Arc::clone(login)),
                op: op.clone(),
            };
            if store.auth_status().enabled && logins.all().any(|login| store.query(&read(login)).is_ok()) {
                return fails("a restored store accepts a login of the old cluster".to_owned());
            }
        }
        Ok(())
    }
}
