//! [`Pbft`]: the protocol as the engine and the simulator see it. It consists of the honest replica and, if it was told
//! to attack, the adversary around it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::{
    Attack, AttackKind, BootstrapMember, ByzantineFaults, Configuration, Digest, DisasterRecovery, Encode,
    FailureDetection, FaultModel, Input, Inspection, InvalidOption, IsHousekeeping, Judgement, NodeId,
    OptionRules, Output, Presentation, Proofs, Proposal, Protocol, ProvenMembers, Reconfiguration,
    RecoverError, Recovered, Refused, Remains, Role, Salvaged, Setup, SnapshotMeta, Status, Time, TraceEvent,
    TrustedCluster, Vocabulary,
};

use crate::adversary;
use crate::adversary::{ATTACKS, Adversary};
use crate::check::Checker;
use crate::describe;
use crate::evidence::judge_bytes;
use crate::message::{Checkpoint, Message, Sequence, Stable, View, largest_record};
use crate::options::Options;
use crate::proof::{ConfigurationChain, Quorum, Signer, encode_chain};
use crate::replica::Replica;
use crate::state::context::ReplicaContext;
use crate::state::record::Record;

/// A PBFT replica, which can be made Byzantine for tests.
#[derive(Debug)]
pub struct Pbft {
    replica: Replica,
    adversary: Option<Adversary>,
}

impl Pbft {
    pub(crate) fn replica(&self) -> &Replica {
        &self.replica
    }

    #[cfg(test)]
    pub(crate) fn replica_mut(&mut self) -> &mut Replica {
        &mut self.replica
    }

    /// The view that the replica is in, or wants to enter.
    pub fn view(&self) -> View {
        self.replica.view()
    }

    /// Whether the replica is the primary of its view. Returns `false` during a view change.
    pub fn is_primary(&self) -> bool {
        self.replica.is_primary()
    }
}

impl Protocol for Pbft {
    type Message = Message;
    type Record = Record;
    type Options = Options;
    type Checker = Checker;

    const NAME: &'static str = "pbft";
    const FAULT_MODEL: FaultModel = FaultModel::Byzantine;

    fn recover(setup: Setup<Options>, recovered: Recovered<'_, Record>) -> Result<Self, RecoverError> {
        Ok(Self { replica: Replica::recover(&setup, recovered)?, adversary: None })
    }

    fn checker(&self) -> Checker {
        let ReplicaContext { configurations, options, reached_quorums, .. } = self.replica.context();
        Checker::new(configurations.clone(), options).of_replica(reached_quorums.clone())
    }

    fn check(checker: &Checker, from: NodeId, message: Message) -> Result<Message, Refused> {
        checker.check(from, message)
    }

    fn handle(&mut self, now: Time, input: Input<Message>, out: &mut Output<Message, Record>) {
        let Some(adversary) = &mut self.adversary else { return self.replica.handle(now, input, out) };
        let before = out.messages.len();
        let mut extra = Vec::new();
        adversary.update(now, self.replica.view());
        if let Input::Message { from, message } = &input {
            adversary.observe(*from, message.get(), &mut extra);
        }
        if adversary.delivers(&input) {
            self.replica.set_proposes_singly(adversary.proposes_singly());
            self.replica.handle(now, input, out);
            self.replica.set_proposes_singly(false);
        }
        adversary.update(now, self.replica.view());
        adversary.set_members(&self.replica.context().quorum);
        let honest = out.messages.split_off(before);
        adversary.tamper(honest, &mut out.messages);
        adversary.on_timeout(&mut out.messages);
        out.messages.append(&mut extra);
    }

    fn is_awaited(record: &Record) -> bool {
        record.is_awaited()
    }

    fn deadline(&self) -> Option<Time> {
        let adversary = self.adversary.as_ref().and_then(Adversary::deadline);
        self.replica.deadline().into_iter().chain(adversary).min()
    }

    fn configuration(&self) -> &Arc<Configuration> {
        &self.replica.context().configuration
    }

    fn status(&self) -> Status {
        self.replica.status()
    }
}

impl OptionRules for Pbft {
    fn check_options(options: &Options) -> Result<(), InvalidOption> {
        options.validate()
    }

    fn shared_options(options: &Options) -> Vec<(&'static str, u64)> {
        options.shared()
    }

    fn largest_record(options: &Options, members: usize) -> u64 {
        largest_record(options, members) as u64
    }
}

impl FailureDetection for Pbft {
    fn leader_timeout(options: &Options) -> Duration {
        options.request_timer()
    }

    fn working_leader(&self) -> Option<NodeId> {
        self.replica.working_primary()
    }
}

impl Presentation for Pbft {
    const VOCABULARY: Vocabulary = Vocabulary {
        leader: "primary",
        follower: "backup",
        candidate: "changing view",
        epoch: "view",
        index: "sequence",
        details: &[
            ("low_water_mark", "low mark"),
            ("high_water_mark", "high mark"),
            ("stable_checkpoint", "stable"),
            ("waiting_requests", "waiting"),
        ],
    };

    fn show_epoch(epoch: u64) -> String {
        View(epoch).to_string()
    }

    fn show_record(record: &Record, command: fn(&Bytes) -> String) -> String {
        describe::stored(record, command)
    }

    fn describe_event(event: &TraceEvent) -> String {
        match event {
            TraceEvent::Became { role: Role::Leader, epoch, why } => {
                format!("is the primary of view {}: {why}", View::from(*epoch))
            }
            TraceEvent::Became { role: Role::Follower, epoch, why } => {
                format!("is a backup in view {}: {why}", View::from(*epoch))
            }
            TraceEvent::Became { epoch, why, .. } => format!("wants view {}: {why}", View::from(*epoch)),
            TraceEvent::Follows { leader, epoch } => {
                format!("the primary of view {} is node {leader}", View::from(*epoch))
            }
            TraceEvent::Quorum(quorum) => {
                quorum.describe(&format!("view {}", View::from(quorum.epoch)), "sequence number")
            }
            other => other.describe(Self::VOCABULARY.epoch, "sequence number"),
        }
    }

    fn inspect(&self, now: Time) -> Inspection {
        self.replica.inspection(now)
    }
}

impl Reconfiguration for Pbft {
    const RECONFIGURABLE: bool = true;
}

impl DisasterRecovery for Pbft {
    fn bootstrap_records(member: &BootstrapMember, snapshot: &SnapshotMeta) -> Vec<Record> {
        let signer = Signer::new(member.id, member.cluster_id, &member.keys);
        let checkpoint = Checkpoint {
            sequence: snapshot.index.into(),
            digest: snapshot.digest,
            configuration: Digest::default(),
            replica: member.id,
        };
        let checkpoint = signer.sign(checkpoint);
        // Several members complete the proof when they first hear from each other, as after any restart.
        let members: Vec<NodeId> = snapshot.configuration.ids().collect();
        let stable = Stable::of(&Quorum::new(&members), [&checkpoint]);
        [Record::Checkpoint(checkpoint)].into_iter().chain(stable.map(Record::Stable)).collect()
    }

    fn salvage(
        trusted: &TrustedCluster,
        remains: Vec<Remains<Record>>,
    ) -> Vec<Result<Salvaged, RecoverError>> {
        crate::replica::salvage(trusted, remains)
    }
}

impl ByzantineFaults for Pbft {
    const ATTACKS: &'static [AttackKind] = ATTACKS;

    fn requested_commands(from: NodeId, message: &Message) -> Vec<Proposal> {
        match message {
            Message::Request(request) if request.body.client == from => request.body.proposals().collect(),
            _ => Vec::new(),
        }
    }

    fn check_attack(attack: &Attack) -> Result<(), String> {
        adversary::check(attack)
    }

    fn set_attack(&mut self, attack: Option<Attack>, is_housekeeping: IsHousekeeping) -> Result<(), String> {
        let ReplicaContext { signer, quorum, options, configurations, .. } = self.replica.context();
        let adversary = |attack: Attack| {
            Adversary::new(&attack, signer.clone(), quorum.clone(), options.clone())
                .map(|adversary| adversary.knowing(configurations.clone()).recognizing(is_housekeeping))
        };
        self.adversary = attack.map(adversary).transpose()?;
        self.replica.set_overstays(self.adversary.is_some());
        Ok(())
    }

    fn note_refused(&mut self, _now: Time, from: NodeId, count: u64) {
        self.replica.note_refused(from, count);
    }

    fn evidence(&self) -> Proofs {
        let pieces = self.replica.evidence().map(Encode::to_bytes).collect();
        let forged = self.adversary.as_ref().and_then(Adversary::history);
        let chain =
            forged.unwrap_or_else(|| self.replica.context().configurations.later_than(Sequence::ZERO));
        Proofs { pieces, members: encode_chain(&chain) }
    }

    fn proven_members(trusted: &TrustedCluster, members: &Bytes) -> Result<ProvenMembers, String> {
        let latest = ConfigurationChain::proven(trusted, members)?.latest();
        Ok(ProvenMembers {
            configuration: Configuration::clone(&latest.configuration),
            checkpoint: latest.checkpoint(),
        })
    }

    fn judge_evidence(trusted: &TrustedCluster, members: &Bytes, piece: &Bytes) -> Result<Judgement, String> {
        judge_bytes(trusted, members, piece)
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::{Epoch, Index};

    use super::*;

    #[test]
    fn events_are_described_in_the_terms_of_pbft() {
        let became = |role| Pbft::describe_event(&TraceEvent::Became { role, epoch: Epoch(2), why: "why" });
        assert_eq!(became(Role::Candidate), "wants view 2: why");
        assert_eq!(became(Role::Leader), "is the primary of view 2: why");
        assert_eq!(became(Role::Follower), "is a backup in view 2: why");
        let follows = TraceEvent::Follows { leader: NodeId(3), epoch: Epoch(2) };
        assert_eq!(Pbft::describe_event(&follows), "the primary of view 2 is node 3");
        let noted = TraceEvent::Noted { what: "took a snapshot", index: Index(8) };
        assert_eq!(Pbft::describe_event(&noted), "took a snapshot at sequence number 8");
        let what = "two PREPAREs for view 0, sequence 3".to_owned();
        let convicted = TraceEvent::Convicted { accused: NodeId(1), from: NodeId(4), what };
        assert_eq!(
            Pbft::describe_event(&convicted),
            "node 1 is convicted: it signed two PREPAREs for view 0, sequence 3 (proof from node 4)"
        );
    }
}
