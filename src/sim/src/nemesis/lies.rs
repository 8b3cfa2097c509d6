//! Shows receivers the [lies](consensusctl_core::simulation::Lie) that can be made from the messages that they accept.
//!
//! A lie goes only to the receiver's checker, and never further. So there can be thousands in a run, with signatures of
//! more replicas than may be Byzantine, and the run still is within the fault model.

use bytes::BytesMut;
use consensusctl_core::simulation::{CheckResult, Lie, LieSetup, Simulated, Violation};
use consensusctl_core::{Message as _, NodeId};

use crate::world::{CLUSTER_ID, Workload, World};

impl<P: Simulated, W: Workload> World<P, W> {
    /// Whether the next valid message of this kind is turned into lies. The 1st, 4th, 16th and so on are, so that rare
    /// kinds are covered as well as frequent kinds. The count begins again with each configuration.
    pub(crate) fn is_varied(&mut self, message: &P::Message, to_client: bool) -> bool {
        let count = self.observed.accepted.entry((message.kind(), to_client)).or_default();
        *count += 1;
        count.is_power_of_two() && count.ilog2().is_multiple_of(2)
    }

    /// Checks that a valid message survives encoding and decoding, and that `checker` accepts no lie made from the
    /// message.
    pub(crate) fn vary(&mut self, checker: &P::Checker, from: NodeId, message: &P::Message) -> CheckResult {
        let mut bytes = BytesMut::new();
        P::encode(message.clone(), &mut bytes);
        let decoded = P::decode(P::lane(message), bytes.freeze());
        if decoded.as_ref() != Ok(message) {
            let found = decoded.map_or_else(|error| error.to_string(), |other| P::describe(&other));
            let detail = format!("{} from node {from} arrives as {found}", P::describe(message));
            return Err(Violation::new("honest-messages-pass", detail));
        }
        let setup =
            LieSetup { cluster_id: CLUSTER_ID, keys: &self.plan.keys, options: &self.plan.settings, checker };
        for Lie { flaw, from, message } in P::lies(&setup, from, message) {
            if P::check(checker, from, message.clone()).is_ok_and(|accepted| accepted == message) {
                let detail =
                    format!("{} from {from} is accepted, in spite of its flaw: {flaw}", message.kind());
                return Err(Violation::new("lies-are-refused", detail));
            }
            self.observed.stats.lies_refused += 1;
        }
        Ok(())
    }
}
