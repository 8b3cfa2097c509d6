//! Tests of the handshake.

use std::time::Duration;

use consensusctl_core::{
    CommitHistory, Configuration, DataId, Keys, Lsn, NodeId, Protocol, Scheme, SecretKey, Time, WallTime,
};
use consensusctl_telemetry::WireVersions;
use consensusctl_wal::{IncarnationStart, PeerMarkers, RollbackMarker, WalOptions};

use super::founding::{Founding, OBJECTION_PERIOD};
use super::handshake::{
    Greeting, Handshake, HandshakeError, HandshakeSetup, OLD_COPY, PROCESS_SILENCE_TIMEOUT,
};
use crate::EngineConfig;

const NODE: NodeId = NodeId(1);
const WITNESS: NodeId = NodeId(2);

/// The settings with which node 1 bootstraps.
pub(super) fn engine_config<P: Protocol>(options: P::Options) -> EngineConfig<P> {
    EngineConfig {
        id: NodeId(1),
        cluster_id: 7,
        keys: Keys::default(),
        configuration: Configuration::default(),
        data_dir: "/data".into(),
        create: Some(DataId::BOOTSTRAP),
        known: None,
        set_aside: None,
        committed: CommitHistory::default(),
        started: WallTime(0),
        seed: 7,
        now: Time::ZERO,
        request_timeout: Duration::ZERO,
        wal: WalOptions::with_segment_bytes(16 << 10),
        piece_bytes: 1,
        options,
        attack: None,
    }
}

/// Creates the handshake state of a node that runs as `incarnation` and whose log is durable up to record 50.
///
/// `previous` and `last` are the incarnation number and the last log record that the node found in its data directory
/// at startup.
fn run(key: Option<u8>, data_id: DataId, (previous, last): (u64, u64), incarnation: u64) -> Handshake {
    let setup = HandshakeSetup {
        cluster_id: 7,
        instance: incarnation,
        key: key.map(|seed| SecretKey::from_seed(Scheme::Ed25519, [seed; 32])),
        run: IncarnationStart {
            incarnation,
            found: RollbackMarker { data_id, incarnation: previous, last_lsn: Lsn(last) },
        },
        ..HandshakeSetup::default()
    };
    let mut known = PeerMarkers::default();
    known.runs.begin(&setup.run);
    let mut handshake = Handshake::new(setup, known);
    handshake.on_durable(Lsn(50));
    handshake
}

/// Lets `node` greet the peer `witness`, and drops the answer.
fn greet_in_vain(node: &Handshake, witness: &mut Handshake, now: Time) {
    witness.verify(NODE, "a", &node.greeting(WITNESS, now, true), now).unwrap();
}

/// Runs a complete handshake from `node` to the peer `witness`.
fn greet(node: &mut Handshake, witness: &mut Handshake, now: Time) -> Result<(), HandshakeError> {
    [true, false].into_iter().try_for_each(|is_first| {
        let answer = witness.answer(NODE, "a", &node.greeting(WITNESS, now, is_first), now)?;
        node.verify(WITNESS, "b", &answer, now)
    })
}

/// Creates a peer that has completed a handshake with the node under test, whose incarnation number was then 20.
fn witness(key: Option<u8>, now: Time) -> Handshake {
    let mut witness = run(None, DataId::BOOTSTRAP, (0, 0), 10);
    greet(&mut run(key, DataId::BOOTSTRAP, (10, 40), 20), &mut witness, now).unwrap();
    witness
}

#[test]
fn a_node_that_comes_back_with_less_finds_out() {
    let now = Time::ZERO;
    for key in [None, Some(1)] {
        for (found, is_old) in
            [((20, 50), false), ((25, 60), false), ((20, 49), true), ((10, 50), true), ((0, 0), true)]
        {
            let mut node = run(key, DataId::BOOTSTRAP, found, 30);
            let mut witness = witness(key, now);
            greet_in_vain(&node, &mut witness, now);
            assert_eq!(greet(&mut node, &mut witness, now).is_err(), is_old, "{found:?}");
            assert_eq!(node.remembered().old_copy.is_some(), is_old, "{found:?}");
        }
    }
}

#[test]
fn a_copy_that_has_written_more_than_the_original_finds_out_after_any_restarts() {
    let now = Time::ZERO;
    // Each incarnation, and the last record that it found.
    for (runs, is_old) in [
        ([(10, 0), (20, 40), (30, 50), (40, 90)], false),
        ([(25, 50), (30, 60), (35, 70), (40, 90)], false),
        ([(10, 0), (25, 40), (30, 80), (40, 90)], true),
        ([(10, 0), (20, 40), (30, 49), (40, 90)], true),
    ] {
        let mut known = PeerMarkers::default();
        let setup = run(None, DataId::BOOTSTRAP, (30, 90), 40).setup;
        for (incarnation, last) in runs {
            known.runs.begin(&IncarnationStart {
                incarnation,
                found: RollbackMarker { last_lsn: Lsn(last), ..RollbackMarker::default() },
            });
        }
        let mut node = Handshake::new(setup, known);
        let mut witness = witness(None, now);
        greet_in_vain(&node, &mut witness, now);
        assert_eq!(
            greet(&mut node, &mut witness, now).err().map(|error| error.to_string()).as_deref(),
            is_old.then_some(OLD_COPY),
            "{runs:?}"
        );
    }
}

#[test]
fn bootstrap_members_need_the_same_first_state() {
    let greet = |ours: Option<&str>, theirs: Option<&str>| {
        let [mut node, mut witness] = [theirs, ours].map(|state| {
            let mut handshake = run(None, DataId::BOOTSTRAP, (0, 0), 10);
            handshake.setup.first_state = state.map(str::to_owned);
            handshake
        });
        greet(&mut node, &mut witness, Time::ZERO)
    };
    assert_eq!(greet(Some("ab"), Some("ab")).and(greet(Some("ab"), None)), Ok(()));
    assert!(greet(Some("ab"), Some("cd")).is_err());
    let refusal = greet(Some("ab"), Some("")).unwrap_err().to_string();
    assert!(
        refusal.starts_with("node 1 started without a backup, but this replica with the backup of state ab:")
    );
}

#[test]
fn a_new_directory_needs_a_new_key() {
    let now = Time::ZERO;
    for (before, after, is_accepted) in
        [(None, None, true), (Some(1), Some(2), true), (Some(1), Some(1), false)]
    {
        let mut node = run(after, DataId::new(30, 1), (30, 0), 31);
        assert_eq!(greet(&mut node, &mut witness(before, now), now).is_ok(), is_accepted);
    }
}

#[test]
fn a_node_whose_clock_is_behind_is_told_what_to_exceed() {
    let later = Time::ZERO + PROCESS_SILENCE_TIMEOUT;
    let told = |mut node: Handshake, mut witness: Handshake| {
        greet_in_vain(&node, &mut witness, later);
        assert!(greet(&mut node, &mut witness, later).is_err());
        (node.remembered().floor, node.remembered().old_copy.is_some())
    };
    let witness = || witness(None, Time::ZERO);
    assert_eq!(told(run(None, DataId::new(14, 1), (14, 0), 15), witness()), (Some(20), false), "it joins");

    let copy = run(None, DataId::BOOTSTRAP, (10, 40), 11);
    assert_eq!(told(copy, witness()), (Some(20), true), "an older copy");

    let mut copy = run(None, DataId::BOOTSTRAP, (19, 40), 20);
    copy.on_durable(Lsn(41));
    copy.setup.instance += 1;
    assert_eq!(told(copy, witness()), (Some(20), true), "a copy repeats the incarnation");

    let mut witness = witness();
    greet(&mut run(None, DataId::new(90, 1), (90, 0), 91), &mut witness, Time::ZERO).unwrap();
    assert_eq!(told(run(None, DataId::new(30, 1), (30, 0), 31), witness), (Some(91), true), "it joins again");
}

#[test]
fn a_byzantine_replica_cannot_stop_a_node() {
    let mut node = run(Some(1), DataId::BOOTSTRAP, (20, 50), 30);
    let now = Time::ZERO;
    let mut message = witness(Some(1), now).greeting(NODE, now, false);
    message.remembered.as_mut().unwrap().marker.last_lsn.0 += 1;
    assert_eq!(node.verify(WITNESS, "b", &message, now), Ok(()));
}

#[test]
fn of_two_processes_the_younger_stays() {
    let now = Time::ZERO;
    let mut older = run(None, DataId::BOOTSTRAP, (5, 30), 10);
    let mut witness = witness(None, now);
    assert!(
        greet(&mut older, &mut witness, now)
            .unwrap_err()
            .to_string()
            .starts_with("two processes are running as node 1")
    );
    assert!(older.verify(WITNESS, "b", &witness.greeting(NODE, now, false), now).is_err());
    assert_eq!(older.remembered().old_copy, None, "it would start again, and be the younger one");
    assert_eq!(
        greet(&mut older, &mut witness, now + PROCESS_SILENCE_TIMEOUT).unwrap_err().to_string(),
        OLD_COPY
    );
}

#[test]
fn nodes_need_a_common_version() {
    let now = Time::ZERO;
    let verify = |version| {
        let message =
            Greeting { versions: WireVersions { oldest: version, newest: version }, ..Greeting::default() };
        witness(None, now).verify(NODE, "a", &message, now)
    };
    assert_eq!(verify(WireVersions::OURS.oldest), Ok(()));
    assert!(verify(2).is_err(), "it would execute commands differently");
    assert!(
        verify(99)
            .unwrap_err()
            .to_string()
            .starts_with("node 1 speaks wire version 99, but this replica speaks ")
    );
}

/// Creates the handshake state of a node that still needs peers 2 and 3 to confirm its bootstrap. The node started
/// empty in incarnation 30, and is now in incarnation 31.
fn unproven() -> Handshake {
    let mut known = run(None, DataId::BOOTSTRAP, (0, 0), 30).remembered().clone();
    let setup = HandshakeSetup {
        founding: Founding::asking([WITNESS, NodeId(3)].into()),
        ..run(None, DataId::BOOTSTRAP, (30, 0), 31).setup
    };
    known.runs.begin(&setup.run);
    Handshake::new(setup, known)
}

#[test]
fn an_empty_node_opens_no_link_before_all_peers_have_spoken_and_its_marker_is_durable() {
    let mut node = unproven();
    let mut peer = run(None, DataId::BOOTSTRAP, (0, 0), 10);
    let all_have_spoken = Time::ZERO + OBJECTION_PERIOD;
    let now = all_have_spoken + OBJECTION_PERIOD;
    for (time, is_known) in [(Time::ZERO, false), (all_have_spoken, false), (now, true)] {
        assert_eq!(greet(&mut node, &mut peer, time).unwrap_err(), HandshakeError::Waiting);
        assert_eq!(node.remembered().of.contains_key(&WITNESS), is_known);
        if time == all_have_spoken {
            node.verify(NodeId(3), "c", &peer.greeting(NODE, time, true), time).unwrap();
        }
    }
    node.on_stored(&node.remembered().clone());
    greet(&mut node, &mut peer, now).unwrap();
}

#[test]
fn a_founder_that_was_restored_does_not_confirm_an_empty_one() {
    let mut node = unproven();
    node.setup.first_state = Some(String::new());
    let mut restored = run(None, DataId::BOOTSTRAP, (0, 0), 10);
    restored.setup.first_state = Some("ab".to_owned());
    let refusal = node.verify(WITNESS, "b", &restored.greeting(NODE, Time::ZERO, true), Time::ZERO);
    assert!(matches!(refusal, Err(HandshakeError::Refused(_))), "{refusal:?}");
    assert!(node.founding().wait_reason().unwrap().ends_with("missing: 2, 3"));
}

#[test]
fn an_empty_node_is_exposed_by_a_marker_from_before_the_first_record() {
    let mut lost = run(None, DataId::BOOTSTRAP, (0, 0), 20);
    let mut peer = run(None, DataId::BOOTSTRAP, (0, 0), 10);
    lost.on_durable(Lsn::ZERO);
    greet(&mut lost, &mut peer, Time::ZERO).unwrap();
    assert_eq!(greet(&mut unproven(), &mut peer, Time::ZERO).unwrap_err().to_string(), OLD_COPY);
}

#[test]
fn nodes_need_the_same_shared_options() {
    let greet = |theirs| {
        let [mut node, mut witness] = [theirs, 8].map(|window| {
            let mut handshake = run(None, DataId::BOOTSTRAP, (0, 0), 10);
            handshake.setup.shared_options.insert("window".to_owned(), window);
            handshake
        });
        greet(&mut node, &mut witness, Time::ZERO)
    };
    assert_eq!(greet(8), Ok(()));
    assert!(greet(9).unwrap_err().to_string().starts_with("node 1 has window = 9, but this replica has 8"));
}

#[test]
fn a_node_restarts_on_the_word_of_a_peer_unless_its_successor_is_running() {
    let directory = DataId::new(5, 1);
    for (data_id, exposed_by) in [(directory, Some(WITNESS)), (DataId::new(6, 1), None)] {
        let mut node = run(None, directory, (19, 40), 20);
        let mut message = witness(None, Time::ZERO).greeting(NODE, Time::ZERO, false);
        message.remembered.as_mut().unwrap().marker =
            RollbackMarker { data_id, incarnation: 20, last_lsn: Lsn(51) };
        assert!(node.verify(WITNESS, "b", &message, Time::ZERO).is_err());
        assert_eq!(node.witness(), exposed_by);
    }
}

#[test]
fn a_member_that_is_no_witness_can_expose_a_founder_only_during_the_period_for_objections() {
    let period = OBJECTION_PERIOD;
    for (now, have_agreed) in [(Time::ZERO + period / 2, false), (Time::ZERO + period, true)] {
        let founding = Founding::asking([NodeId(3)].into());
        let setup = HandshakeSetup { founding, ..run(None, DataId::BOOTSTRAP, (0, 0), 30).setup };
        let mut known = PeerMarkers::default();
        known.runs.begin(&setup.run);
        let mut node = Handshake::new(setup, known);
        let founder = run(None, DataId::BOOTSTRAP, (0, 0), 31);
        for time in [Time::ZERO, now] {
            node.verify(NodeId(3), "c", &founder.greeting(NODE, time, true), time).unwrap();
        }
        assert!(greet(&mut node, &mut witness(None, now), now).is_err());
        assert_eq!(node.remembered().old_copy.is_some(), !have_agreed);
    }
}
