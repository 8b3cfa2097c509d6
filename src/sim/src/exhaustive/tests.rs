use std::sync::Arc;

use consensusctl_core::transport::CanonicalWire;
use consensusctl_core::*;
use consensusctl_raft::Raft;

use super::*;

/// A protocol that commits each command at once, and then tells the other nodes. That works only while no message is
/// late.
#[derive(Debug)]
struct Hasty {
    id: NodeId,
    members: Arc<Configuration>,
    committed: Index,
}

#[derive(Clone, Debug, PartialEq, Encode, Decode)]
struct Decided(Vec<Proposal>);

impl Message for Decided {
    const KINDS: &[MessageKind] = &[MessageKind::new("Decided", MessagePhase::Commit)];

    fn kind(&self) -> &'static str {
        "Decided"
    }
}

impl Protocol for Hasty {
    type Message = Decided;
    type Record = u64;
    type Options = NoOptions;
    type Checker = ();

    const NAME: &str = "hasty";

    fn recover(setup: Setup<NoOptions>, _: Recovered<'_, u64>) -> Result<Self, RecoverError> {
        Ok(Self { id: setup.id, members: Arc::new(setup.configuration), committed: Index::ZERO })
    }

    fn checker(&self) {}

    fn handle(&mut self, _: Time, input: Input<Decided>, out: &mut Output<Decided, u64>) {
        let proposals = match input {
            Input::Propose(proposals) => {
                let tell = |to| Outgoing { to, message: Decided(proposals.clone()), after: Lsn::ZERO };
                out.messages.extend(self.members.ids().filter(|id| *id != self.id).map(tell));
                proposals
            }
            Input::Message { message, .. } => message.into_inner().0,
            Input::Read(ids) => return out.reads.extend(ids.into_iter().map(|id| (id, Ok(self.committed)))),
            _ => return,
        };
        self.committed = self.committed.next();
        out.committed.push(Committed::new(self.committed, Epoch::ZERO, proposals));
    }

    fn deadline(&self) -> Option<Time> {
        None
    }

    fn configuration(&self) -> &Arc<Configuration> {
        &self.members
    }

    fn status(&self) -> Status {
        Status::default()
    }
}

impl MinimalProtocol for Hasty {}

impl CanonicalWire for Hasty {}

impl Simulated for Hasty {
    type InvariantChecker = ();
}

fn search<P: Simulated>(deviations: u8, states: usize) -> Vec<Explored> {
    explore::<P>(Bounds { deviations, states }, &mut |_| true)
}

#[test]
fn a_counterexample_has_as_few_deviations_as_possible() {
    assert!(search::<Hasty>(0, usize::MAX).iter().all(|explored| explored.is_complete));
    let failed = search::<Hasty>(3, usize::MAX).pop().unwrap();
    let Counterexample { invariant, steps, .. } = failed.counterexample.unwrap();
    assert_eq!((failed.case, failed.deviations, invariant), ("read", 1, "read-points-are-fresh"));
    assert_eq!(steps.iter().filter(|step| step.starts_with('✗')).count(), 1, "{steps:#?}");
    assert!(steps.last().unwrap().ends_with("gets a read"), "{steps:#?}");
}

#[test]
fn a_case_with_too_many_states_is_incomplete() {
    for explored in search::<Raft>(3, 500) {
        assert_eq!((explored.deviations, explored.states, explored.is_complete), (1, 500, false));
        assert!(explored.counterexample.is_none());
    }
}
