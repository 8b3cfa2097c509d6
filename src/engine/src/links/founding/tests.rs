use consensusctl_core::{MemberSpec, MembershipChange};
use consensusctl_wal::{RollbackMarker, SignedMarker};

use super::*;
use crate::{AddressBook, Handshake, HandshakeSetup};

const LAUNCHES: [Launch; 3] = [Launch::Configured, Launch::EtcdFlags, Launch::Supervised];

impl Founding {
    /// Node 1 as an empty founder that must ask the `other_founders`.
    pub(crate) fn asking(other_founders: BTreeSet<NodeId>) -> Self {
        let founders = &other_founders | &BTreeSet::from([NodeId(1)]);
        let stage = Stage::Asking { awaited: other_founders, until: None };
        Self { founders, launch: Launch::Configured, has_other_voters: true, stage, ..Self::default() }
    }
}

fn ids(count: u64) -> BTreeSet<NodeId> {
    (1..=count).map(NodeId).collect()
}

/// The decision of node 1, whose settings list `count` founders, and whose log has `records` records.
fn decide(
    launch: Launch,
    count: u64,
    records: u64,
    markers: &PeerMarkers,
) -> Result<Founding, FoundersChanged> {
    let found = RollbackMarker { data_id: DataId::BOOTSTRAP, incarnation: 0, last_lsn: Lsn(records) };
    Founding::decide(&Evidence {
        me: NodeId(1),
        launch,
        members: &Configuration::without_addresses(ids(count)),
        run: &IncarnationStart { incarnation: 1, found },
        is_restored: false,
        markers,
        own_marker: None,
    })
}

#[test]
fn only_a_supervisor_spares_an_empty_founder_the_proof() {
    for launch in LAUNCHES {
        for count in [1, 3] {
            let founding = decide(launch, count, 0, &PeerMarkers::default()).unwrap();
            assert_eq!(founding.is_asking(), launch != Launch::Supervised, "{launch:?} {count}");
            assert_eq!(founding.proven_founders().is_empty(), founding.is_asking());
        }
    }
}

#[test]
fn a_founder_that_has_run_asks_nobody() {
    let marker = SignedMarker { marker: RollbackMarker::default(), signature: None };
    let saved = PeerMarkers { founders: ids(3), ..PeerMarkers::default() };
    let with_peer = PeerMarkers { of: [(NodeId(2), marker)].into(), ..PeerMarkers::default() };
    for launch in LAUNCHES {
        for (count, records, markers) in [(3, 0, &saved), (3, 5, &with_peer), (1, 5, &PeerMarkers::default())]
        {
            let founding = decide(launch, count, records, markers).unwrap();
            assert!(founding.may_run() && founding.proven_founders() == ids(count), "{launch:?} {markers:?}");
        }
    }
}

#[test]
fn other_founders_than_the_saved_ones_are_refused() {
    let saved = PeerMarkers { founders: ids(3), ..PeerMarkers::default() };
    for launch in LAUNCHES {
        for count in [1, 5] {
            assert!(decide(launch, count, 5, &saved).is_err(), "{launch:?} {count}");
        }
    }
}

#[test]
fn the_proof_needs_every_founder_and_the_same_list() {
    let mut founding = Founding::asking([NodeId(2), NodeId(3)].into());
    let later = Time::ZERO + OBJECTION_PERIOD;
    for now in [Time::ZERO, later] {
        founding.on_unknown_to(NodeId(2), &ids(3), now).unwrap();
        founding.on_unknown_to(NodeId(3), &ids(4), now).unwrap_err();
        founding.on_time(now);
    }
    assert!(founding.wait_reason().unwrap().ends_with("missing: 3"));
    founding.on_unknown_to(NodeId(3), &ids(3), later).unwrap();
    assert!(founding.is_asking(), "later members can still object");
    founding.on_time(later + OBJECTION_PERIOD);
    assert!(founding.has_consent());
}

#[test]
fn a_sole_founder_runs_only_after_the_period_for_objections_and_with_a_saved_proof() {
    for (launch, is_called, runs) in
        [(Launch::EtcdFlags, false, true), (Launch::EtcdFlags, true, false), (Launch::Configured, true, true)]
    {
        let mut founding = decide(launch, 1, 0, &PeerMarkers::default()).unwrap();
        founding.on_time(Time::ZERO);
        founding.on_saved(&founding.proven_founders());
        if is_called {
            assert_eq!(founding.on_remembered_elsewhere("b:1", false), !runs);
        }
        founding.on_time(Time::ZERO + OBJECTION_PERIOD);
        assert!(!founding.may_run());
        founding.on_saved(&founding.proven_founders());
        assert_eq!(founding.may_run(), runs, "{launch:?}");

        founding.on_remembered_elsewhere("b:1", false);
        let has_data = founding.objection().map(|objection| objection.has_data);
        assert_eq!(has_data, (launch == Launch::EtcdFlags).then_some(!is_called));
    }
}

#[test]
fn a_restore_gives_way_only_to_a_cluster_with_a_leader() {
    for saved_founders in [0, 1] {
        let markers = PeerMarkers { founders: ids(saved_founders), ..PeerMarkers::default() };
        let mut founding =
            Founding { is_restored: true, ..decide(Launch::EtcdFlags, 1, 0, &markers).unwrap() };
        assert!(!founding.on_remembered_elsewhere("b:1", false));
        assert!(founding.on_remembered_elsewhere("b:1", true));
        assert!(founding.objection().unwrap().has_data);
    }
}

#[test]
fn a_cluster_with_a_leader_ends_any_founder_that_has_heard_from_the_others() {
    let mut founding = Founding::asking([NodeId(2)].into());
    assert!(!founding.on_remembered_elsewhere("b:1", true), "the old members may be replaced one by one");
    founding.on_unknown_to(NodeId(2), &ids(2), Time::ZERO).unwrap();
    let mut proven = founding.clone();
    proven.on_time(Time::ZERO + OBJECTION_PERIOD);
    assert!(!proven.on_remembered_elsewhere("b:1", true));
    assert!(!founding.on_remembered_elsewhere("b:1", false));
    assert!(founding.on_remembered_elsewhere("b:1", true));
}

/// The position of every node when its directory was copied, and after its next run.
const MONDAY: RollbackMarker =
    RollbackMarker { data_id: DataId::BOOTSTRAP, incarnation: 10, last_lsn: Lsn(50) };
const TUESDAY: RollbackMarker = RollbackMarker { incarnation: 20, last_lsn: Lsn(60), ..MONDAY };

/// What has happened to a member since Monday.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    WentBack,
    WasDownOnTuesday,
    KeptItsData,
    LostItsDisk,
    IsUnreachable,
}

/// Starts node `me`, which has met the other nodes in `met`, and whose directory has the configuration `members`.
fn start(me: NodeId, fate: Fate, met: &BTreeSet<NodeId>, members: &Configuration) -> Handshake {
    let others = met - &BTreeSet::from([me]);
    let (found, reached) = match fate {
        Fate::WentBack => (MONDAY, TUESDAY),
        Fate::WasDownOnTuesday => (MONDAY, MONDAY),
        Fate::KeptItsData | Fate::IsUnreachable => (TUESDAY, TUESDAY),
        Fate::LostItsDisk => {
            let data_id = DataId::new(25, 1);
            (RollbackMarker { data_id, incarnation: data_id.first_incarnation(), last_lsn: Lsn(0) }, TUESDAY)
        }
    };
    let mut markers = PeerMarkers::default();
    if fate != Fate::LostItsDisk {
        let empty = RollbackMarker::default();
        markers.runs.begin(&IncarnationStart { incarnation: MONDAY.incarnation, found: empty });
        if found == TUESDAY {
            markers.runs.begin(&IncarnationStart { incarnation: TUESDAY.incarnation, found: MONDAY });
        }
        markers.of = others.iter().map(|id| (*id, SignedMarker { marker: found, signature: None })).collect();
    }
    let run = IncarnationStart { incarnation: found.incarnation + 20, found };
    markers.runs.begin(&run);
    let founding = Founding::decide(&Evidence {
        me,
        launch: Launch::EtcdFlags,
        members,
        run: &run,
        is_restored: false,
        markers: &markers,
        own_marker: Some(&OwnMarker {
            reached,
            witnesses: Some(others.iter().map(|id| (*id, String::new())).collect()),
        }),
    });
    let setup = HandshakeSetup { run, founding: founding.unwrap(), ..HandshakeSetup::default() };
    Handshake::new(setup, markers)
}

/// Runs a whole handshake, and returns whether it opens a link.
fn connect((from, caller): (NodeId, &mut Handshake), (to, target): (NodeId, &mut Handshake)) -> bool {
    [true, false].into_iter().all(|is_first| {
        let answer = target.answer(from, "", &caller.greeting(to, Time::ZERO, is_first), Time::ZERO);
        answer.and_then(|answer| caller.verify(to, "", &answer, Time::ZERO)).is_ok()
    })
}

#[test]
fn older_copies_go_on_only_if_all_members_have_gone_back() {
    use Fate::{IsUnreachable, KeptItsData, LostItsDisk, WasDownOnTuesday, WentBack};
    const FATES: [Fate; 5] = [WentBack, WasDownOnTuesday, KeptItsData, LostItsDisk, IsUnreachable];
    let me = NodeId(1);
    for count in 1..=4 {
        // The copy knows only the first `known` members as voters.
        for (known, case) in
            (1..=count).flat_map(|known| (0..5_usize.pow(count - 1)).map(move |it| (known, it)))
        {
            let fates: Vec<_> = (0..count - 1).map(|peer| FATES[case / 5_usize.pow(peer) % 5]).collect();
            let met = ids(count.into());
            let members = Configuration::without_addresses(ids(known.into()));
            let mut node = start(me, WentBack, &met, &members);
            let may_go_on = fates.iter().all(|fate| matches!(fate, WentBack | WasDownOnTuesday));
            for (id, fate) in (2..).map(NodeId).zip(&fates).filter(|(_, fate)| **fate != IsUnreachable) {
                let mut peer = start(id, *fate, &met, &members);
                let is_open = connect((me, &mut node), (id, &mut peer));
                assert!(may_go_on || !is_open, "{fates:?}: a link to {id}");
            }
            assert_eq!(node.marker().is_some(), may_go_on, "{fates:?}");
            assert_eq!(node.founding().may_run(), may_go_on || known > 1, "{fates:?}");
            assert_eq!(node.witness().is_some(), fates.contains(&KeptItsData), "{fates:?}");
        }
    }
}

#[test]
fn a_witness_is_a_member_that_the_node_has_met_with_any_of_its_directories() {
    let [unknown, first, all] = [0, 1, 4].map(|count| Configuration::without_addresses(ids(count)));
    let rest = ids(2).into_iter().map(|id| (id, MemberSpec::new(String::new(), true))).collect();
    let two = all.after(&MembershipChange::new(Index::ZERO, rest), Index(1));
    let earlier_witnesses = [2, 3].map(|id| (NodeId(id), String::new())).into();
    let rejoined =
        Handshake::new(HandshakeSetup { earlier_witnesses, ..Default::default() }, PeerMarkers::default());
    for mut node in [start(NodeId(1), Fate::KeptItsData, &ids(3), &all), rejoined] {
        let mut book =
            AddressBook::new(NodeId(1), ids(4).into_iter().map(|id| (id, String::new())).collect());
        for (members, expected) in [(&unknown, &[2, 3][..]), (&first, &[2, 3]), (&all, &[2, 3]), (&two, &[2])]
        {
            book.follow(members);
            node.follow(&book, members.removed());
            assert_eq!(node.witnesses().keys().map(|id| id.0).collect::<Vec<_>>(), expected);
        }
    }
}
