//! Checks that receivers reject [lies](consensusctl_core::simulation::Lie): invalid variants of valid messages.
//!
//! A lie is passed only to the receiver's message checker, and never reaches the protocol. So a run can try thousands
//! of lies, even with signatures of more than f replicas, and still stay within the fault model.

use bytes::BytesMut;
use consensusctl_core::simulation::{CheckResult, Lie, LieSetup, Simulated, Violation};
use consensusctl_core::{Message as _, NodeId};

use crate::world::{CLUSTER_ID, Workload, World};

impl<P: Simulated, W: Workload> World<P, W> {
    /// Counts a valid message, and returns whether [`Self::vary`] should test invalid variants of it.
    ///
    /// The 1st, 4th, 16th, … message of each kind is selected, so rare kinds are covered as well as frequent ones.
    /// Under BFT, the counts are reset with each new configuration.
    pub(crate) fn is_varied(&mut self, message: &P::Message, to_client: bool) -> bool {
        let count = self.observed.accepted.entry(to_client).or_default().count(message.kind());
        count.is_power_of_two() && count.ilog2().is_multiple_of(2)
    }

    /// Checks that a valid message survives encoding and decoding, and that `checker` rejects its invalid variants
    /// ([`Lie`]s).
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
