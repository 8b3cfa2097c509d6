use consensusctl_core::{Epoch, Index, Outline, ReadId, Role, Scope, Ticket, TraceEvent};
use serde_json::Value;

use super::*;

pub(crate) const N1: Place = Place::Node(NodeId(1));
pub(crate) const N2: Place = Place::Node(NodeId(2));
pub(crate) const N3: Place = Place::Node(NodeId(3));

/// A message that has nothing but its name.
pub(crate) fn message(name: &'static str, peer: Place, id: u64) -> TracedMessage {
    TracedMessage::new(name, Some(MessageId(id)), peer, &Outline::default(), name.to_owned())
}

pub(crate) fn became_candidate() -> ProtocolFact {
    let decision = TraceEvent::Became { role: Role::Candidate, epoch: Epoch(1), why: "timeout" };
    ProtocolFact::new(&decision, |_| "became candidate".to_owned())
}

#[test]
fn an_event_of_each_kind_survives_its_json_whatever_its_text() {
    let outline = Outline::declining("no").of(2).about(Scope::Slots(3, 5));
    let id = MessageId::on_stream(0xbeef, 7);
    let sent = TracedMessage::new("Append", Some(id), N1, &outline, "Append: no".to_owned());
    let request = RequestName::new(NodeId(2), Ticket::Read(ReadId(1)));
    let facts = [
        Fact::Send(TracedMessage { lost: Some(Loss::CutLink), ..sent.clone() }),
        Fact::Receive(TracedMessage { lost: Some(Loss::Fault("loss".to_owned())), ..sent }),
        RequestFact::Accepted { request: request.clone(), operation: None }.into(),
        Fact::Timer,
        Fact::Link(LinkFact::Queued { peer: N1, rpc: "Append".to_owned() }),
        became_candidate().into(),
        DiskFact::Slow.into(),
        StoreFact::Committed { slots: (3, 5), unit: "index".to_owned() }.into(),
        SnapshotFact::Saved { index: Index(5) }.into(),
        LifecycleFact::Started { found: None, role: Some(Role::Leader) }.into(),
        FaultFact::CutOff { peers: vec![NodeId(1)] }.into(),
        HealFact::FaultsEnd.into(),
        ClientFact::Rejected { request }.into(),
    ];
    assert_eq!(facts.iter().map(Fact::kind).collect::<Vec<_>>(), EventKind::ALL);
    for fact in facts {
        let event =
            Event { cause: Some(DecisionCause { from: N1, id }), ..Event::new(1, N2, fact) }.moved_to(9);
        let mut json: Value = serde_json::from_str(&event.to_json()).unwrap();
        assert_eq!(json["kind"], event.kind().name());
        assert_eq!(json["text"], event.text());
        assert_eq!(json["node"], 2);
        assert_eq!(json["cause"]["id"], "beef-7");
        json["text"] = "x".into();
        assert_eq!(serde_json::from_str::<Event>(&json.to_string()).unwrap(), event);
    }
}

#[test]
fn places_and_ids_are_read_as_they_are_written() {
    for place in [N1, Place::Twin(NodeId(1)), Place::Client(1001), Place::Process(0), Place::World] {
        assert_eq!(Place::try_from(String::from(place)), Ok(place));
    }
    for id in [0, 1, u64::from(u32::MAX), u64::MAX, 1 << 32].map(MessageId) {
        assert_eq!(MessageId::try_from(String::from(id)), Ok(id));
    }
    for wrong in ["", "x", "1-", "-1", "g-1", "1-2-3", "n", "n1''", "client x"] {
        assert!(MessageId::try_from(wrong.to_owned()).is_err(), "{wrong}");
        assert!(Place::try_from(wrong.to_owned()).is_err(), "{wrong}");
    }
}

#[test]
fn a_node_speaks_only_for_itself_and_briefly() {
    let reported = |fact: Fact| {
        let forged = Event { lies: true, ..Event::new(5, N1, fact) };
        Event::reported_by(NodeId(3), &forged.to_json())
    };
    let received = Fact::Receive(message("Vote", N2, u64::MAX));
    assert_eq!(reported(received.clone()), Some(Event::new(5, N3, received)));
    for refused in [
        Fact::Receive(TracedMessage { peer_lies: true, ..message("Vote", N2, 1) }),
        Fact::Send(message("Vote", Place::World, 1)),
        LifecycleFact::Paused.into(),
        HealFact::NetworkWhole.into(),
        FaultFact::CutOff { peers: vec![NodeId(1); MAX_REPORTED_BYTES] }.into(),
    ] {
        assert_eq!(reported(refused), None);
    }
    for unknown in ["", r#"{"at_us":5,"place":"n3","kind":"new"}"#] {
        assert_eq!(Event::reported_by(NodeId(3), unknown), None);
    }
}
