use consensusctl_wal::{RollbackMarker, SignedMarker};

use super::*;

const LAUNCHES: [Launch; 3] = [Launch::Configured, Launch::EtcdFlags, Launch::Supervised];

impl Founding {
    /// Node 1 as an empty founder that must ask these `witnesses`.
    pub(crate) fn asking(witnesses: BTreeSet<NodeId>) -> Self {
        let founders = &witnesses | &BTreeSet::from([NodeId(1)]);
        let stage = Stage::Asking { awaited: witnesses.clone(), until: None };
        Self { founders, witnesses, stage, ..Self::default() }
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
    Founding::decide(Evidence {
        me: NodeId(1),
        launch,
        listed: ids(count),
        members: &Configuration::without_addresses(ids(count)),
        run: &IncarnationStart { incarnation: 1, found },
        is_restored: false,
        markers,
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
    assert_eq!(founding.awaited(), [NodeId(3)]);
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
            assert_eq!(founding.on_remembered_elsewhere("b:1"), !runs);
        }
        founding.on_time(Time::ZERO + OBJECTION_PERIOD);
        assert!(!founding.may_run());
        founding.on_saved(&founding.proven_founders());
        assert_eq!(founding.may_run(), runs, "{launch:?}");

        founding.on_remembered_elsewhere("b:1");
        let is_late = founding.objection().map(|objection| objection.is_late);
        assert_eq!(is_late, (launch == Launch::EtcdFlags).then_some(!is_called));
    }
}
