use consensusctl_pbft::Pbft;
use consensusctl_raft::Raft;
use consensusctl_sim::InteractiveProtocol;
use serde_json::{Value, json};

use super::{Offer, Playground};

pub(crate) static PROTOCOLS: [InteractiveProtocol; 2] =
    [InteractiveProtocol::of::<Raft>(), InteractiveProtocol::of::<Pbft>()];

/// A playground, and its last response.
struct Tab {
    playground: Playground,
    frame: Value,
}

impl Tab {
    fn open(link: &str) -> Self {
        let mut tab = Self { playground: Playground::new(Offer::of(PROTOCOLS.into())), frame: Value::Null };
        tab.call(&json!({"call": "open", "link": link}));
        tab
    }

    fn try_call(&mut self, call: &Value) -> Value {
        serde_json::from_slice(&self.playground.call(call.to_string().as_bytes())).unwrap()
    }

    fn call(&mut self, call: &Value) -> &Value {
        self.frame = self.try_call(call);
        assert_eq!(self.frame["error"], Value::Null, "{call}");
        &self.frame
    }

    fn act(&mut self, request: &Value) -> &Value {
        self.call(&json!({"call": "act", "request": request}))
    }

    fn wait(&mut self, ms: u64) -> &Value {
        self.call(&json!({"call": "advance", "to_us": self.frame["now_us"].as_u64().unwrap() + 1000 * ms}))
    }

    fn replayed(&self) -> Value {
        Self::open(self.frame["link"].as_str().unwrap()).frame
    }
}

fn texts<'a>(frame: &'a Value, kind: &str) -> Vec<&'a str> {
    let events = frame["events"].as_array().unwrap().iter().filter(|event| event["kind"] == kind);
    events.map(|event| event["text"].as_str().unwrap()).collect()
}

#[test]
fn a_link_repeats_a_session_however_it_was_advanced_and_looked_at() {
    let faults = [
        json!({"do": "kill", "ids": [1], "signal": "kill"}),
        json!({"do": "pause", "ids": [2]}),
        json!({"do": "partition", "groups": [[3], [1, 2, 4]]}),
        json!({"do": "link", "from": [2], "to": [3, 4], "kinds": [], "effect": {"lose": 300}}),
        json!({"do": "disk", "ids": [4], "fault": {"slow": 50}}),
        json!({"do": "heal"}),
    ];
    for protocol in ["raft", "pbft"] {
        let mut tab = Tab::open(&format!("protocol={protocol}&nodes=4&until=1000000"));
        for fault in &faults {
            tab.act(fault);
            tab.act(&json!({"do": "put", "node": 4, "key": "a b+c;#&%é", "value": ""}));
            tab.try_call(&json!({"call": "evidence"}));
            tab.try_call(&json!({"call": "keys", "query": {"node": 4, "history_of": 0}}));
            tab.call(&json!({"call": "step"}));
            tab.wait(77);
        }
        assert_ne!(tab.wait(4000)["scene"]["leader"], Value::Null);
        for field in ["digest", "scene", "link"] {
            assert_eq!(tab.replayed()[field], tab.frame[field], "{protocol}");
        }
    }
}

#[test]
fn later_actions_survive_a_rewind_until_the_user_acts() {
    let mut tab = Tab::open("until=2000000&do=1500000:kill+1");
    let digest = tab.frame["digest"].clone();
    let rewind = json!({"call": "rewind", "to_us": 1_000_000});
    assert_eq!(tab.call(&rewind)["scene"]["nodes"][0]["state"], "running");
    assert_eq!(tab.wait(1000)["digest"], digest);
    tab.call(&rewind);
    let frame = tab.act(&json!({"do": "pause", "ids": [2]}));
    assert_eq!(frame["actions"], json!([[1_000_000, "consensusctl pause 2"]]));
    assert_eq!(frame["commands"], json!(["consensusctl pause 2"]));
}

#[test]
fn a_caller_continues_from_its_last_frame_whatever_others_have_done() {
    let mut alone = Tab::open("protocol=pbft&until=1000000&do=900000:kv+put+a+b;1000000:kv+get+a");
    let advance = json!({"call": "advance", "to_us": 2_000_000, "at": alone.frame["link"]});
    let mut shared = Tab::open("protocol=raft&until=5000000");
    assert_eq!(shared.call(&advance), alone.call(&advance));
    assert!(alone.frame["answers"][0]["text"].as_str().unwrap().starts_with("b ("));
}

#[test]
fn a_request_is_reported_as_by_a_real_node() {
    let mut tab = Tab::open("until=1000000&do=900000:kv+put+colour+red+--node+1");
    tab.act(&json!({"do": "put", "node": 2, "key": "colour", "value": "green"}));
    let frame = tab.wait(100);
    assert!(texts(frame, "client")[0].starts_with("answers command 2."), "{frame}");
    assert!(frame["answers"][0]["text"].as_str().unwrap().starts_with("written at revision 3"));
    tab.act(&json!({"do": "get", "node": 3, "key": "colour"}));
    assert!(tab.wait(100)["answers"][0]["text"].as_str().unwrap().starts_with("green ("));
    let replayed = tab.replayed();
    assert_eq!(replayed["actions"][0][1], "consensusctl kv put colour red");
    let accepted = texts(&replayed, "request");
    assert!(
        matches!(accepted[..], [_, put, "accepts read 3.1: get colour"] if put.ends_with(": put colour=green"))
    );
    let listing = tab.call(&json!({"call": "keys", "query": {"node": 5, "history_of": 0}}));
    assert_eq!([&listing["history"][0]["value"], &listing["history"][1]["value"]], ["green", "red"]);
}

#[test]
fn a_lie_leaves_the_past_as_it_was_and_ends_in_a_conviction() {
    let mut tab = Tab::open("protocol=pbft&until=1000000&do=500000:kv+put+a+1+--node+1");
    let before = tab.frame.clone();
    tab.wait(1);
    let lie = json!({"kind": "equivocate", "aim": null, "per_mille": 1000, "from_epoch": 0, "seed": null});
    tab.act(&json!({"do": "lie", "ids": [1], "lie": lie}));
    tab.act(&json!({"do": "put", "node": 2, "key": "a", "value": "2"}));
    let frame = tab.wait(3000);
    assert_eq!(
        (&frame["failure"], &frame["scene"]["headline"]),
        (&Value::Null, &json!("primary 2, degraded"))
    );
    assert_eq!(tab.call(&json!({"call": "evidence"}))["charges"][0]["accused"], 1);
    let rewound = tab.call(&json!({"call": "rewind", "to_us": 1_000_000}));
    assert_eq!((&rewound["digest"], &rewound["events"]), (&before["digest"], &before["events"]));
}

#[test]
fn more_liars_than_are_tolerated_end_the_run_with_a_violation() {
    let mut tab = Tab::open(
        "protocol=pbft&until=3000000&do=1000000:byzantine+set+1+equivocate;1000000:byzantine+set+2+accomplice;\
                     1100000:kv+put+a+b+--node+3;1100000:kv+put+a+c+--node+4",
    );
    assert_eq!(tab.frame["failure"]["invariant"], "agreement");
    assert_eq!(tab.frame["failure"]["at_us"], tab.frame["now_us"]);
    assert_eq!(tab.replayed()["failure"], tab.frame["failure"]);
    assert_eq!(tab.try_call(&json!({"call": "act", "request": {"do": "heal"}}))["hint"], "rewind it");
}

#[test]
fn a_mistake_is_explained_and_changes_nothing() {
    let mut tab = Tab::open("nodes=3&until=1000&do=2000:heal");
    let open = |link: &str| json!({"call": "open", "link": link});
    let act = |request: Value| json!({"call": "act", "request": request});
    for (call, expected) in [
        (json!({"call": "dance"}), "invalid request"),
        (open("protocol=paxos"), "unknown protocol paxos"),
        (open("nodes=10"), "nodes must be a number from 1 to 9"),
        (open("until=3600000001"), "until must be a number"),
        (open("nodes=3&members=4"), "members must be a number from 1 to 3"),
        (open("set=heartbeat_interval_ms:0"), "must be greater than 0"),
        (open("set=heartbeat_interval_ms"), "expected `set=NAME:NUMBER`"),
        (open("do=1:kv+get+a"), "a request ends with `--node ID`"),
        (json!({"call": "lesson", "name": "dance"}), "there is no lesson dance"),
        (open("colour=green"), "unexpected parameter"),
        (open("do=2:heal;1:heal"), "action 2: its time must be a number from 2"),
        (open("do=1:kill+leader"), "by their ids"),
        (open("do=1:kv+put+%ff+b+--node+1"), "not UTF-8"),
        (open("do=1:wait+5s"), "there is no action `wait 5s`"),
        (open(&format!("do={}", "1:heal;".repeat(1001))), "at most 1000 actions"),
        (act(json!({"do": "put", "node": 1, "key": "a", "value": "b".repeat(70_000)})), "65536 bytes"),
        (act(json!({"do": "pause", "ids": [0]})), "there is no node 0"),
        (act(json!({"do": "lie", "ids": [1], "lie": null})), "cannot be made to lie"),
        (act(json!({"do": "add-member", "learner": true})), "cannot do this"),
        (json!({"call": "keys", "query": {"node": 4}}), "there is no node 4"),
    ] {
        let response = tab.try_call(&call);
        assert!(response["error"].as_str().is_some_and(|error| error.contains(expected)), "{response}");
    }
    assert_eq!(tab.wait(0)["link"], "protocol=raft&nodes=3&seed=1&until=1000&do=2000:heal");
}
