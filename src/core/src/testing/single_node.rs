//! A cluster of one node whose clients count votes. It orders each request immediately, and its own answer is enough.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{NoRecord, Toy, ToyMessage, no_members};
use crate::{
    Behaviour, Committed, Configuration, Epoch, FaultModel, Index, Input, InstallProgress, InvalidOption,
    Misbehaviour, NodeId, Outcome, Output, Proof, Protocol, Recall, RecoverError, Recovered, Refused,
    RejectReason, Rejection, RequestId, Setup, Status, Time,
};

/// The protocol has no settings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NoOptions {}

/// The protocol.
#[derive(Debug)]
pub struct SingleNode {
    /// The last slot that it committed.
    committed: Index,
    /// The store's answers about earlier requests.
    pub recalled: Vec<(RequestId, Recall)>,
    /// Whether it answers with bytes that are not a valid reply.
    babbles: bool,
}

impl Protocol for SingleNode {
    type Message = ToyMessage;
    type Record = NoRecord;
    type Options = NoOptions;
    type Checker = ();

    const NAME: &'static str = "single-node";
    const EPOCH: &'static str = "epoch";
    const FAULT_MODEL: FaultModel = FaultModel::Byzantine;
    const BEHAVIOURS: &'static [Behaviour] =
        &[Behaviour::new("babble", Proof::Never, "answers with bytes that are not a valid reply")];

    fn recover(_setup: Setup<NoOptions>, _recovered: Recovered<NoRecord>) -> Result<Self, RecoverError> {
        Ok(Self { committed: Index::ZERO, recalled: Vec::new(), babbles: false })
    }

    fn check_options(_options: &Self::Options) -> Result<(), InvalidOption> {
        Ok(())
    }

    fn checker(&self) -> Self::Checker {}

    fn check((): &(), from: NodeId, message: ToyMessage) -> Result<ToyMessage, Refused> {
        Toy::check(&(), from, message)
    }

    fn handle(&mut self, _now: Time, input: Input<ToyMessage>, out: &mut Output<ToyMessage, NoRecord>) {
        match input {
            Input::Propose(proposals) => {
                out.recall.extend(proposals.iter().map(|proposal| proposal.id));
                self.committed = self.committed.next();
                out.committed.push(Committed::new(self.committed, Epoch(1), proposals));
            }
            Input::Applied { outcomes, .. } => outcomes.into_iter().for_each(|(id, outcome)| match outcome {
                Outcome::Answered(_) if self.babbles => out.answers.push((id, vec![0xff].into())),
                Outcome::Answered(bytes) => out.answers.push((id, bytes)),
                Outcome::Forgotten | Outcome::LifeEnded { .. } => {
                    let (reason, leader) = (RejectReason::TimedOut, None);
                    out.rejected.push((id, Rejection { reason, never_executed: false, leader }));
                }
            }),
            Input::Recalled(requests) => self.recalled.extend(requests),
            Input::Install(InstallProgress::Done(meta)) => self.committed = meta.index,
            Input::Read(_) => panic!("reads are ordered as commands if clients count votes"),
            _ => {}
        }
    }

    fn deadline(&self) -> Option<Time> {
        None
    }

    fn configuration(&self) -> &Arc<Configuration> {
        no_members()
    }

    fn status(&self) -> Status {
        Toy.status()
    }

    fn misbehave(&mut self, misbehaviour: Option<Misbehaviour>) -> Result<(), String> {
        if let Some(misbehaviour) = &misbehaviour {
            Self::check_misbehaviour(misbehaviour)?;
        }
        self.babbles = misbehaviour.is_some();
        Ok(())
    }
}
