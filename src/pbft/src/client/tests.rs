//! Which members a client believes.

use std::time::Duration;

use consensusctl_core::{
    Checked, ClientOutput, ClientSetup, Configuration, Digest, Distrust, Index, NodeId, Outcome, Proposal,
    RequestId, Time, TrustedCheckpoint, VotingClient as _, WallTime,
};

use super::Client;
use crate::Pbft;
use crate::check::Checker;
use crate::message::{ConfigurationCertificate, Message, Reply, Sequence, View};
use crate::testing::{CLIENT, CLUSTER, Signers};

const BOOTSTRAP: [u64; 4] = [1, 2, 3, 4];
const ONE_FAULT: TrustedCheckpoint =
    TrustedCheckpoint { index: Index::ZERO, digest: Digest([0; 32]), min_faults: 1 };

/// A PBFT client under test, together with the checker for its incoming messages that was created at its startup.
struct Process {
    signers: Signers,
    client: Client,
    links: Checker,
    id: RequestId,
}

impl Process {
    fn new(checkpoint: TrustedCheckpoint) -> Self {
        let signers = Signers::new(6);
        let id = RequestId { origin: NodeId(CLIENT), incarnation: 1, counter: 0 };
        let client = Client::new(ClientSetup {
            max_command_bytes: 1 << 20,
            work_of: |_| 0,
            id: id.origin,
            incarnation: id.incarnation,
            cluster_id: CLUSTER,
            bootstrap: Configuration::without_addresses(BOOTSTRAP.map(NodeId)),
            contacts: vec![NodeId(2)],
            keys: signers.keys(CLIENT).trusting(checkpoint),
            retry: Duration::from_secs(1),
            request_timeout: Duration::from_secs(5),
        });
        Self { signers, links: client.checker(), client, id }
    }

    /// Delivers a message to the client. Returns whether the client accepts an answer as a result.
    fn receive(&mut self, from: u64, message: Message) -> bool {
        let mut out = ClientOutput::default();
        if let Ok(checked) = Checked::new::<Pbft>(&self.links, NodeId(from), message) {
            self.client.on_message(Time::ZERO, NodeId(from), checked, &mut out);
        }
        !out.answers.is_empty()
    }

    /// Lets the client act, and returns the replicas that it asks for later members.
    fn asked(&mut self, act: impl FnOnce(&mut Client, &mut ClientOutput<Message>)) -> Vec<u64> {
        let mut out = ClientOutput::default();
        act(&mut self.client, &mut out);
        out.messages.retain(|(_, message)| matches!(message, Message::FetchMembers(_)));
        out.messages.iter().map(|(to, _)| to.0).collect()
    }

    fn proposal(&mut self, length: usize) -> Vec<Proposal> {
        self.id.counter += 1;
        vec![Proposal { id: self.id, time: WallTime(1), command: vec![0; length].into() }]
    }

    fn show(&mut self, chain: &[ConfigurationCertificate]) {
        self.receive(1, Message::Members(chain.to_vec()));
    }

    /// Returns whether the client accepts an answer to a new command from `replicas`.
    ///
    /// The replicas answer as members of the configuration that begins after slot `after`.
    fn believes(&mut self, replicas: &[u64], after: u64) -> bool {
        let known = self.links.configurations().beginning_after(Sequence(after));
        self.believes_in(replicas, after, known.map_or_default(|members| members.checkpoint().digest))
    }

    fn believes_in(&mut self, replicas: &[u64], after: u64, history: Digest) -> bool {
        self.id.counter += 1;
        let proposal = Proposal { id: self.id, time: WallTime(1), command: "get".into() };
        self.client.propose(Time::ZERO, vec![proposal], &mut ClientOutput::default());
        let RequestId { origin: client, incarnation, counter } = self.id;
        replicas.iter().any(|id| {
            let view = View::first_after(Sequence(after));
            let results = vec![(counter, Outcome::Answered("yes".into()))];
            let reply = self.signers.signer(*id).sign(Reply {
                view,
                client,
                incarnation,
                results,
                replica: NodeId(*id),
                history,
            });
            self.receive(*id, Message::Reply(reply))
        })
    }
}

/// Node 4 leaves after slot 8, and node 5 joins after slot 20.
fn shrunk_and_grown() -> [ConfigurationCertificate; 2] {
    let signers = Signers::new(6);
    [
        signers.config_certificate([1, 2, 3], &[1, 2, 3], Sequence(8)),
        signers.config_certificate_after(8, [1, 2], &[1, 2, 3, 5], Sequence(20)),
    ]
}

fn checkpoint_after(chain: &[ConfigurationCertificate]) -> TrustedCheckpoint {
    let mut process = Process::new(TrustedCheckpoint::default());
    process.show(chain);
    TrustedCheckpoint { min_faults: 1, ..process.client.checkpoint() }
}

#[test]
fn no_answer_counts_from_before_the_checkpoint() {
    let chain = shrunk_and_grown();
    let mut process = Process::new(checkpoint_after(&chain));
    assert!(!process.believes(&BOOTSTRAP, 0));
    process.show(&chain[..1]);
    assert!(!process.believes(&[1, 2, 3], 8));
    process.show(&chain);
    assert!(!process.believes(&[3], 20) && process.believes(&[3, 5], 20));
}

#[test]
fn a_replica_that_was_shown_a_forged_configuration_does_not_count() {
    let chain = shrunk_and_grown();
    let mut process = Process::new(checkpoint_after(&chain));
    process.show(&chain);
    assert!(!process.believes_in(&[3, 5], 20, Digest([1; 32])));
    assert!(process.believes(&[3, 5], 20));
}

#[test]
fn a_weaker_configuration_is_not_followed_until_the_operator_gives_a_newer_checkpoint() {
    let chain = shrunk_and_grown();
    let mut process = Process::new(ONE_FAULT);
    process.show(&chain);
    assert_eq!(process.client.distrust(), Some(Distrust::TooWeak { index: Index(8), min_faults: 1 }));
    assert!(!process.believes(&[3], 8) && !process.believes(&[3, 5], 20));
    process.client.trust(Time::ZERO, ONE_FAULT, Vec::new(), &mut ClientOutput::default());
    assert!(process.client.distrust().is_some(), "that is nothing new");
    process.client.trust(Time::ZERO, checkpoint_after(&chain), Vec::new(), &mut ClientOutput::default());
    process.show(&chain);
    assert!(process.believes(&[3, 5], 20));
}

#[test]
fn a_client_that_followed_to_a_weak_configuration_leaves_it_for_a_newer_checkpoint() {
    let chain = shrunk_and_grown();
    let mut out = ClientOutput::default();
    let mut process = Process::new(TrustedCheckpoint::default());
    process.show(&chain[..1]);
    assert!(process.believes(&[3], 8));
    process.client.trust(Time::ZERO, checkpoint_after(&chain), vec![NodeId(3), NodeId(5)], &mut out);
    assert!(!process.believes(&[3], 8));
    assert!(out.messages.iter().any(|(to, _)| *to == NodeId(5)), "it asks a member that node 3 hides");
}

#[test]
fn a_new_incarnation_trusts_what_the_last_one_trusted_and_goes_on_learning() {
    let mut process = Process::new(ONE_FAULT);
    process.show(&[process.signers.config_certificate([1, 2, 3], &[2, 3, 4, 5], Sequence(8))]);
    process.id.incarnation += 1;
    process.client.start_incarnation(process.id.incarnation);
    process.show(&[process.signers.config_certificate([4], &[1, 4, 5, 6], Sequence(8))]);
    assert!(
        !process.believes(&[1, 6], 8) && !process.believes(&BOOTSTRAP, 0) && process.believes(&[2, 5], 8)
    );
    process.show(&[process.signers.config_certificate_after(8, [2, 3, 5], &[3, 4, 5, 6], Sequence(20))]);
    assert!(process.believes(&[5, 6], 20));
    assert_eq!(process.client.checkpoint().index, Index(20));
}

#[test]
fn two_proven_successors_of_one_configuration_stop_the_client() {
    let mut process = Process::new(ONE_FAULT);
    let genuine = [process.signers.config_certificate([1, 2, 3], &[2, 3, 4, 5], Sequence(8))];
    process.show(&genuine);
    process.show(&genuine);
    assert!(process.believes(&[2, 5], 8));
    process.show(&[process.signers.config_certificate([2, 3, 4], &[2, 3, 4, 6], Sequence(8))]);
    assert_eq!(process.client.distrust(), Some(Distrust::Conflict { index: Index(8) }));
    assert!(!process.believes(&[2, 5], 8));
}

/// Checks that a client accepts configurations only in order.
///
/// Valid signatures are not enough, because the same voters often sign several configurations in a row.
#[test]
fn a_later_configuration_can_neither_skip_an_earlier_one_nor_conflict_with_it() {
    let mut process = Process::new(ONE_FAULT);
    let first = process.signers.config_certificate([1, 2, 3], &BOOTSTRAP, Sequence(8));
    let second =
        [process.signers.config_certificate_of(&first.configuration, [1, 2, 3], &BOOTSTRAP, Sequence(20))];
    process.show(&second);
    assert_eq!(process.client.checkpoint(), ONE_FAULT, "no honest replica would have this history");
    process.show(&[first]);
    process.show(&second);
    assert!(process.believes(&[1, 2], 20));
}

#[test]
fn contacts_are_asked_for_members_with_the_first_command_and_on_demand() {
    let mut process = Process::new(ONE_FAULT);
    assert_eq!(process.asked(|client, out| client.on_timeout(Time::ZERO, out)), [] as [u64; 0]);
    for expected in [&[2][..], &[]] {
        let proposal = process.proposal(1);
        assert_eq!(process.asked(|client, out| client.propose(Time::ZERO, proposal, out)), expected);
    }
    process.client.start_incarnation(2);
    assert_eq!(process.asked(|client, out| client.look_for_members(Time::ZERO, out)), [2]);
}

#[test]
fn hints_at_later_members_are_followed_once_per_interval() {
    let mut process = Process::new(ONE_FAULT);
    for (millis, expected) in [(0, &[3][..]), (99, &[]), (100, &[3])] {
        let now = Time::from_origin(Duration::from_millis(millis));
        let hint = Checked::new::<Pbft>(&process.links, NodeId(3), Message::Successors(Vec::new())).unwrap();
        assert_eq!(process.asked(|client, out| client.on_message(now, NodeId(3), hint, out)), expected);
    }
}

#[test]
fn a_new_incarnation_keeps_the_size_limit_and_the_timers_of_the_setup() {
    let mut process = Process::new(ONE_FAULT);
    process.id.incarnation += 1;
    process.client.start_incarnation(process.id.incarnation);
    let proposals = [process.proposal(1), process.proposal((1 << 20) + 1)].concat();
    let mut out = ClientOutput::default();
    process.client.propose(Time::ZERO, proposals, &mut out);
    assert_eq!(out.rejected.len(), 1, "the second command is too large");
    assert_eq!(process.client.deadline(), Some(Time::from_origin(Duration::from_secs(1))));
    process.client.on_timeout(Time::from_origin(Duration::from_secs(5)), &mut out);
    assert_eq!((out.rejected.len(), process.client.deadline()), (2, None));
}

#[test]
fn a_checkpoint_that_contradicts_the_known_history_stops_all_incarnations() {
    let chain = shrunk_and_grown();
    let mut process = Process::new(TrustedCheckpoint::default());
    process.show(&chain);
    let other = TrustedCheckpoint { digest: Digest([1; 32]), ..process.client.checkpoint() };
    process.client.trust(Time::ZERO, other, Vec::new(), &mut ClientOutput::default());
    process.client.start_incarnation(2);
    assert_eq!(process.client.distrust(), Some(Distrust::Conflict { index: Index(20) }));
    assert_ne!(process.client.checkpoint(), other);
}

#[test]
fn an_older_checkpoint_changes_only_the_number_of_faults_to_tolerate() {
    let mut process = Process::new(TrustedCheckpoint::default());
    process.show(&shrunk_and_grown());
    let before = process.client.checkpoint();
    assert_eq!((before.index, before.min_faults), (Index(20), 0));
    process.client.trust(Time::ZERO, ONE_FAULT, Vec::new(), &mut ClientOutput::default());
    assert_eq!(process.client.checkpoint(), TrustedCheckpoint { min_faults: 1, ..before });
    assert_eq!(process.client.distrust(), None);
}

#[test]
fn a_fork_by_weaker_members_does_not_stop_the_client() {
    let mut process = Process::new(TrustedCheckpoint::default());
    process.show(&shrunk_and_grown());
    process.show(&[process.signers.config_certificate_after(8, [1, 2], &[1, 2, 3, 6], Sequence(20))]);
    assert_eq!(process.client.distrust(), None);
}
