//! Checks the client that a replica runs for the commands of its own callers.

use std::collections::BTreeMap;

use bytes::Bytes;
use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Input, NodeId, Outcome, RequestId, RequestStatus, Signature};

use super::facts::Facts;
use crate::message::{Message, Request, Signed};
use crate::state::context::Out;

/// The number of answers that the store keeps for one incarnation of a client.
const KEPT_ANSWERS: u64 = 1024;

/// The commands that the replica has neither answered nor rejected.
#[derive(Debug, Default)]
pub(super) struct Commands(BTreeMap<RequestId, OpenCommand>);

#[derive(Debug, Default)]
struct OpenCommand {
    /// The signature of the request in which the command was first sent.
    request: Option<Signature>,
    /// The different answers that voters of the current configuration have given, each with its voter.
    answers: Vec<(NodeId, Bytes)>,
    /// The answer of the replica's own store, given while its state was not known to have diverged.
    own_answer: Option<Bytes>,
}

impl Commands {
    pub(super) fn before(&mut self, facts: &Facts, input: &Input<Message>) {
        match input {
            Input::Propose(proposals) => {
                self.0.extend(proposals.iter().map(|proposal| (proposal.id, OpenCommand::default())));
            }
            Input::Message { message, .. } => {
                if let Message::Reply(Signed { body, .. }) = message.get()
                    && body.view.config_index() == facts.members().index
                {
                    for (counter, outcome) in &body.results {
                        let id = RequestId {
                            origin: body.client,
                            incarnation: body.incarnation,
                            counter: *counter,
                        };
                        self.note_answer(body.replica, id, outcome);
                    }
                }
            }
            Input::Applied { outcomes, .. } if facts.current.diverged.is_none() => {
                for (id, outcome) in outcomes {
                    self.note_own_answer(*id, outcome);
                }
            }
            Input::RequestStatuses(statuses) if facts.current.diverged.is_none() => {
                for (id, status) in statuses {
                    if let RequestStatus::Executed(outcome) = status {
                        self.note_own_answer(*id, outcome);
                    }
                }
            }
            _ => {}
        }
    }

    fn note_own_answer(&mut self, id: RequestId, outcome: &Outcome) {
        if let Some((command, answer)) = self.0.get_mut(&id).zip(outcome.answer()) {
            command.own_answer = Some(answer.clone());
        }
    }

    fn note_answer(&mut self, voter: NodeId, id: RequestId, outcome: &Outcome) {
        if let Some((command, answer)) = self.0.get_mut(&id).zip(outcome.answer()) {
            let vote = (voter, answer.clone());
            if !command.answers.contains(&vote) {
                command.answers.push(vote);
            }
        }
    }

    pub(super) fn after(&mut self, facts: &Facts, out: &Out) -> CheckResult {
        for (id, answer) in &out.answers {
            let command = self.end(facts, *id)?;
            let votes = command.answers.iter().filter(|(_, given)| given == answer).count();
            let is_own = command.own_answer.as_ref() == Some(answer);
            ensure!(
                facts,
                is_own || votes > facts.members().thresholds().f || facts.has_reconfigured(),
                "answers-rest-on-a-quorum",
                "accepts an answer to {id} that is not its own, and that only {votes} voters have given"
            );
        }
        for (id, rejection) in &out.rejected {
            let was_sent = self.end(facts, *id)?.request.is_some();
            ensure!(
                facts,
                !(was_sent && rejection.never_executed),
                "commands-end-once",
                "says that {id} will never be executed, but has sent that command"
            );
        }
        if facts.has_reconfigured() {
            self.0.values_mut().for_each(|command| command.answers.clear());
        }
        out.messages.iter().try_for_each(|sent| match &sent.message {
            Message::Request(request) if request.body.client == facts.id => {
                self.check_request(facts, request)
            }
            _ => Ok(()),
        })
    }

    fn end(&mut self, facts: &Facts, id: RequestId) -> CheckResult<OpenCommand> {
        let command = self.0.remove(&id);
        ensure!(
            facts,
            command.is_some(),
            "commands-end-once",
            "answers or rejects {id}, which is not pending"
        );
        Ok(command.unwrap_or_default())
    }

    fn check_request(&mut self, facts: &Facts, request: &Signed<Request>) -> CheckResult {
        let oldest = self.0.keys().next().map_or(0, |id| id.counter);
        for id in request.body.ids() {
            let Some(command) = self.0.get_mut(&id) else { continue };
            let first = *command.request.get_or_insert(request.signature);
            ensure!(
                facts,
                first == request.signature,
                "requests-can-be-repeated",
                "sends {id} in two different requests"
            );
            ensure!(
                facts,
                id.counter < oldest + KEPT_ANSWERS,
                "requests-can-be-repeated",
                "sends {id}, which may displace the answer to its pending command {oldest}"
            );
        }
        Ok(())
    }
}
