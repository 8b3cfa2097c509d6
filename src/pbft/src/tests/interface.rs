//! What the engine and the tools learn from [`Pbft`]: descriptions, sizes, settings and proofs.

use consensusctl_core::transport::Wire as _;
use consensusctl_core::{
    Attack, BootstrapMember, ByzantineFaults as _, Checked, Configuration, Digest, DisasterRecovery as _,
    Epoch, FailureDetection as _, Index, Input, Message as _, NodeId, OptionRules as _, Outline, Output,
    Presentation as _, Protocol as _, Recovered, Setup, SnapshotMeta, Time, TrustedCluster,
};

use super::cluster::Cluster;
use crate::message::{Batch, Evidence, Message, Sequence, SignedStatement, View};
use crate::proof::ChainLink;
use crate::state::record::Record;
use crate::testing::{CLUSTER, Signers, assert_golden};
use crate::{Options, Pbft, describe};

const DIGEST: Digest = Digest([1; 32]);

#[test]
fn golden_description_outline_and_size_of_each_message() {
    let signers = Signers::new(4);
    let mut messages = signers.one_of_each(2, View(1), Sequence(12));
    assert!(messages.iter().map(Message::kind).eq(Message::KINDS.iter().map(|kind| kind.name)));
    for digest in [DIGEST, Batch::default().digest()] {
        let pre_prepare = signers.pre_prepare(View(1), Sequence(12), digest);
        messages.push(Message::PrePrepare { pre_prepare, batch: Batch::default() });
    }
    let mut lines = Vec::new();
    for message in &messages {
        let Outline { epoch, scope, what, number, .. } = message.outline();
        let encoded = consensusctl_core::Encode::to_bytes(message).len();
        lines.push(describe::message(message));
        lines.push(format!(
            "  {what:?} {number:?}, view {epoch:?}, {scope:?}; {} for {encoded} bytes",
            message.size()
        ));
    }
    assert_golden("messages", &lines);
}

#[test]
fn golden_description_of_each_record() {
    let signers = Signers::new(4);
    let sequence = Sequence(12);
    let prepared = signers.prepared(View(0), sequence, DIGEST);
    let pre_prepare = prepared.pre_prepare;
    let stable = signers.stable(Sequence(8), DIGEST);
    let view_change = signers.view_change(2, View(1), stable.clone(), vec![prepared.clone()]);
    let members = signers.config_certificate([1, 2, 3], &[2, 3, 4], sequence);
    let records = [
        Record::PrePrepare { pre_prepare, batch: Some(Batch(vec![signers.request([1, 2])])) },
        Record::PrePrepare { pre_prepare, batch: None },
        Record::Prepared(prepared),
        Record::Decision { sequence, commits: Vec::new(), configuration: None },
        Record::Committed { sequence, digest: DIGEST, batch: Some(Batch::default()) },
        Record::Checkpoint(stable.checkpoints[0]),
        Record::Stable(stable),
        Record::ViewChange(view_change.clone()),
        Record::NewView(signers.new_view(View(1), vec![view_change])),
        Record::Evidence { statement: SignedStatement::PrePrepare(pre_prepare), more: false },
        Record::Members(members.clone()),
        Record::MembersCopy(ChainLink::new(None, &members)),
    ];
    let listed = |record| Pbft::show_record(record, |command| command.escape_ascii().to_string());
    let mut lines: Vec<_> =
        records.iter().flat_map(|record| [describe::record(record), listed(record)]).collect();
    lines.dedup();
    assert_golden("records", &lines);
}

#[test]
fn a_view_of_later_members_is_shown_with_their_index() {
    assert_eq!(Pbft::show_epoch(2), "2");
    assert_eq!(Pbft::show_epoch(View::first_after(Sequence(128)).0 + 2), "2@128");
}

#[test]
fn only_requests_and_replies_are_routed_by_incarnation() {
    for message in Signers::new(4).one_of_each(2, View(1), Sequence(12)) {
        let expected = match &message {
            Message::Request(request) => Some(request.body.incarnation),
            Message::Reply(reply) => Some(reply.body.incarnation),
            _ => None,
        };
        assert_eq!(Pbft::incarnation(&message), expected, "{}", message.kind());
    }
}

#[test]
fn replicas_must_share_their_limits_but_not_their_timers() {
    let defaults = Pbft::shared_options(&Options::default());
    let patient = Options { request_timer_ms: 900, ..Options::default() };
    assert_eq!(Pbft::shared_options(&patient), defaults);
    assert_eq!(Pbft::leader_timeout(&patient).as_millis(), 900);
    assert_ne!(Pbft::shared_options(&Options { window: 512, ..patient }), defaults);
}

#[test]
fn invalid_settings_and_attacks_are_refused_without_a_replica() {
    assert!(Pbft::check_options(&Options { window: 1, ..Options::default() }).is_err());
    assert!(Pbft::check_attack(&Attack::new("honest", 1)).is_err());
    assert_eq!(Pbft::check_attack(&Attack::new("silent", 1)), Ok(()));
}

#[test]
fn the_largest_record_of_a_small_cluster_is_a_full_batch() {
    let signers = Signers::new(1);
    let batch = Batch((1..=20).map(|counter| signers.request([counter])).collect());
    let options = Options {
        window: 2,
        max_batch_requests: 20,
        max_batch_bytes: 20 * "put".len(),
        max_request_bytes: 1,
        ..Options::default()
    };
    assert_eq!(Pbft::largest_record(&options, 1), batch.size() as u64);
}

#[test]
fn a_restored_snapshot_is_stable_at_once_only_for_a_single_member() {
    let signers = Signers::new(1);
    let member = BootstrapMember { id: NodeId(1), cluster_id: CLUSTER, keys: signers.keys(1) };
    let records = |members| {
        let configuration = Configuration::without_addresses(NodeId::up_to(members));
        let snapshot =
            SnapshotMeta { index: Index(8), epoch: Epoch::ZERO, configuration, digest: DIGEST, pieces: 1 };
        Pbft::bootstrap_records(&member, &snapshot)
    };
    let checkpoint = || Record::Checkpoint(signers.checkpoint(1, Sequence(8), DIGEST));
    assert_eq!(records(4), [checkpoint()]);
    assert_eq!(records(1), [checkpoint(), Record::Stable(signers.stable(Sequence(8), DIGEST))]);
}

fn started(signers: &Signers, id: u64) -> Pbft {
    let setup = Setup::new(NodeId(id), signers.quorum.members().to_vec(), Options::default());
    let setup = Setup { keys: signers.keys(id), cluster_id: CLUSTER, ..setup };
    Pbft::recover(setup, Recovered::default()).unwrap()
}

#[test]
fn a_single_replica_is_its_own_working_primary() {
    let pbft = started(&Signers::new(1), 1);
    assert!(pbft.is_primary());
    assert_eq!(pbft.working_leader(), Some(NodeId(1)));
}

#[test]
fn a_replica_exports_the_evidence_for_which_it_left_its_primary() {
    let signers = Signers::new(4);
    let mut pbft = started(&signers, 3);
    let proposal = |digest| SignedStatement::PrePrepare(signers.pre_prepare(View(0), Sequence(1), digest));
    let evidence = Message::Evidence(Evidence::pair(proposal(DIGEST), proposal(Digest([2; 32]))));
    let message = Checked::new::<Pbft>(&pbft.checker(), NodeId(2), evidence).unwrap();
    pbft.handle(Time::ZERO, Input::Message { from: NodeId(2), message }, &mut Output::default());
    assert_eq!((pbft.view(), pbft.is_primary(), pbft.working_leader()), (View(1), false, None));

    let trusted =
        TrustedCluster { cluster_id: CLUSTER, members: NodeId::up_to(4).collect(), keys: signers.keys(2) };
    let proofs = pbft.evidence();
    assert_eq!(
        Pbft::judge_evidence(&trusted, &proofs.members, &proofs.pieces[0]).unwrap().accused,
        NodeId(1)
    );
}

#[test]
fn a_replica_shows_forged_members_only_while_it_attacks() {
    let mut pbft = started(&Signers::new(4), 3);
    pbft.set_attack(Some(Attack::new("forge-members", 1)), |_| false).unwrap();
    assert!(!pbft.evidence().members.is_empty());
    pbft.set_attack(None, |_| false).unwrap();
    assert!(pbft.evidence().members.is_empty());
}

#[test]
fn a_primary_proposes_single_requests_only_while_it_drags_its_batches() {
    let mut cluster = Cluster::with_options(4, |options| options.max_inflight_batches = 1);
    for (attack, counters, slots) in [(Some("drag:on=batches"), 1..=4, 4), (None, 5..=8, 2)] {
        cluster.set_attack(1, attack);
        let before = cluster.applied(2);
        cluster.hold("PrePrepare");
        for counter in counters {
            let request = cluster.sign(counter, "put");
            cluster.send_to_all(&request);
        }
        cluster.stop_holding_and_deliver();
        cluster.settle();
        assert_eq!(cluster.applied(2) - before, slots, "{attack:?}");
    }
}
