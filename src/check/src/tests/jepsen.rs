//! Jepsen's logs and EDN histories.

use proptest::prelude::*;

use crate::{History, Limits, Verdict, check};

/// The lines of the conflicting operations; none if the history passes.
fn conflict(text: &str) -> Vec<usize> {
    match check(&History::read(text.as_bytes()).unwrap(), &Limits::steps(1000)) {
        Verdict::Passed(_) => Vec::new(),
        Verdict::Violated(explanation) => explanation.lines,
        Verdict::Unknown(why) => panic!("{why}"),
    }
}

/// A log in which process 0 first writes 1, on lines 1 and 2. Events are separated by semicolons.
fn log(events: &str) -> String {
    let events = ["0 :invoke :write 1", "0 :ok :write 1"].into_iter().chain(events.split("; "));
    events
        .map(|event| format!("INFO  jepsen.util - {}\n", event.replacen(' ', "\t", 3)))
        .collect::<Vec<_>>()
        .concat()
}

#[test]
fn each_outcome_of_a_compare_and_set_has_its_meaning() {
    for (events, lines) in [
        ("1 :invoke :cas [1 2]; 1 :ok :cas [1 2]; 2 :invoke :read nil; 2 :ok :read 2", &[][..]),
        ("1 :invoke :cas [1 2]; 1 :ok :cas [1 2]; 2 :invoke :read nil; 2 :ok :read 1", &[5, 3]),
        ("1 :invoke :cas [1 2]; 2 :invoke :read nil; 1 :ok :cas [1 2]; 2 :ok :read 1", &[]),
        ("1 :invoke :cas [3 2]; 1 :ok :cas [3 2]", &[3, 1]),
        ("1 :invoke :cas [3 2]; 1 :fail :cas [3 2]", &[]),
        ("1 :invoke :cas [1 2]; 1 :fail :cas [1 2]", &[3, 1]),
        ("1 :invoke :cas [1 2]; 1 :fail :cas :timed-out", &[]),
        ("1 :invoke :cas [1 2]; 1 :fail :cas [1 2] :refused; 2 :invoke :read nil; 2 :ok :read 1", &[]),
        ("1 :invoke :cas [1 2]; 1 :info :cas :timed-out; 2 :invoke :read nil; 2 :ok :read 1", &[]),
        ("1 :invoke :cas [1 2]; 1 :info :cas :timed-out; 2 :invoke :read nil; 2 :ok :read 2", &[]),
        ("1 :invoke :cas [3 2]; 1 :info :cas :timed-out; 2 :invoke :read nil; 2 :ok :read 2", &[5, 1]),
        ("1 :invoke :cas [1 nil]; 1 :ok :cas [1 nil]; 2 :invoke :cas [nil 4]; 2 :ok :cas [nil 4]", &[]),
        (":nemesis :info :start nil; 1 :invoke :write 5; noise; 2 :invoke :read nil; 2 :ok :read 5", &[]),
    ] {
        assert_eq!(conflict(&log(events)), lines, "{events}");
    }
}

#[test]
fn maps_are_read_alone_in_vectors_and_as_records_and_their_registers_are_independent() {
    let maps = |read: &str| {
        [
            "{:process 0, :type :invoke, :f :write, :value [7 1], :time 9000}",
            "{:process :nemesis, :type :info, :f :start, :value [:isolated {\"n1\" #{\"n2\"}}]}",
            "#jepsen.history.Op{:process 0, :type :ok, :f :write, :value [7 1], :time 9000}",
            "{:process 1, :type :invoke, :f :cas, :value [8 [nil 2]]} ; Another register.",
            "{:process 1, :type :ok, :f :cas, :value [8 [nil 2]], :latency 0.5}",
            "{:process 1, :type :invoke, :f :read, :value [7 nil]}",
            &format!("{{:process 1, :type :ok, :f :read, :value [7 {read}]}}"),
        ]
        .join("\n")
    };
    for (open, close) in [("", ""), ("[", "]\n"), ("(", ")")] {
        assert_eq!(conflict(&format!("{open}{}{close}", maps("1"))), [] as [usize; 0]);
        assert_eq!(conflict(&format!("{open}{}{close}", maps("2"))), [6, 1]);
    }
}

#[test]
fn a_failed_compare_and_set_in_a_map_says_nothing_about_the_register() {
    for value in [":timed-out", "[nil 1]"] {
        let events = ["invoke :value [nil 1]".to_owned(), format!("fail :value {value}")];
        let maps = events.map(|event| format!("{{:process 0 :f :cas :type :{event}}}\n"));
        assert!(conflict(&maps.concat()).is_empty(), "{value}");
    }
}

#[test]
fn the_explanation_names_the_write_that_took_effect_last() {
    let events = "1 :invoke :cas [2 1]; 0 :invoke :write 1; 0 :ok :write 1; 0 :invoke :write 2; 0 :ok :write 2; \
        1 :ok :cas [2 1]; 2 :invoke :read nil; 2 :ok :read 3";
    assert_eq!(conflict(&log(events)), [9, 3]);
}

#[test]
fn a_fault_lasts_until_the_nemesis_ends_it() {
    for (functions, expected) in [
        ("start start stop stop start", &[(3, Some(5)), (7, Some(7))][..]),
        ("kill start-partition start start bump stop-partition", &[(3, Some(5)), (4, Some(8)), (7, None)]),
    ] {
        let events: Vec<_> = functions.split(' ').map(|it| format!(":nemesis :info :{it} nil")).collect();
        let facts = History::read(log(&events.join("; ")).as_bytes()).unwrap().facts;
        assert_eq!(facts.iter().map(|fact| (fact.at, fact.until)).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn mistakes_are_reported_with_their_line() {
    let nested = format!(
        "{{:process 0 :type :invoke :f :write :value {}{}}}",
        "[".repeat(100_000),
        "]".repeat(100_000)
    );
    for (text, error) in [
        (log("1 :ok :read 1"), "line 3, column 1: process 1 has invoked no operation"),
        (log("1 :invoke :read nil; 1 :invoke :read nil"), "line 4, column 1: process 1 has not completed"),
        (log("1 :invoke :read nil; 1 :ok :write 1"), "line 4, column 1: the process has invoked another"),
        (log("1 :invoke :enqueue 1"), "line 3, column 1: only :read, :write and :cas"),
        (log("1 :invoke :cas [1"), "line 3, column 1: invalid EDN"),
        ("[\n{:process 0}]".to_owned(), "line 2, column 1: expected a map"),
        (nested, "line 1, column 1: an event may have"),
        ("#{".repeat(2000) + &"}".repeat(2000), "line 1, column 1: an event may have"),
        ("#a ".repeat(20_000) + "1", "line 1, column 1: an event may have"),
        ("#{".repeat(20_000) + &"}".repeat(20_000), "line 1, column 1: an event may have"),
        (log("1 :invoke :read nil; 1 :ok :read"), "line 4, column 1: the event has no value"),
        (log("1 :invoke :write [[1]]"), "line 3, column 1: a register holds"),
        ("a shopping list".to_owned(), "line 1, column 1: this is neither"),
    ] {
        let found = History::read(text.as_bytes()).unwrap_err().to_string();
        assert!(found.starts_with(error), "{found}");
    }
}

/// Maps from events of the form `PROCESS TYPE FUNCTION FIELDS`, which are separated by semicolons.
fn maps(events: &str) -> String {
    let map = |event: &str| {
        let [process, kind, function, fields] = event.splitn(4, ' ').collect::<Vec<_>>()[..] else {
            panic!("{event}")
        };
        format!("{{:process {process} :type :{kind} :f :{function} {fields}}}\n")
    };
    events.split("; ").map(map).collect()
}

#[test]
fn the_field_key_names_the_register_for_every_function() {
    for key in ["\"a\"", ":a", "7"] {
        let history = |last: &str| {
            let first = format!(
                "0 invoke write :key {key} :value 1; 0 ok write :key {key} :value 1; \
                 0 invoke cas :key 8 :value [nil 2]; 0 ok cas :key 8 :value [nil 2]"
            );
            maps(&format!("{first}; {}", last.replace("KEY", key)))
        };
        for (last, lines) in [
            ("1 invoke read :key KEY; 1 ok read :key KEY :value 1 :node \"n1\"", &[][..]),
            ("1 invoke read :key KEY; 1 ok read :key KEY :value 2", &[5, 1]),
            ("1 invoke cas :key KEY :value [1 3]; 1 ok cas :key KEY :value [1 3]", &[]),
            ("1 invoke cas :key KEY :value [2 3]; 1 ok cas :key KEY :value [2 3]", &[5, 1]),
            ("1 invoke read :key KEY :value [KEY nil]; 1 ok read :key KEY :value [KEY 1]", &[]),
            ("1 invoke write :key KEY :value 3; 1 info write :cause :timeout", &[]),
        ] {
            assert_eq!(conflict(&history(last)), lines, "{key}: {last}");
        }
    }
}

#[test]
fn what_may_change_the_meaning_of_an_event_is_refused_and_not_skipped() {
    for (text, line, error) in [
        (maps("0 invoke write :register 1 :value 1"), 1, "unknown field `:register`"),
        (maps("0 invoke cas :value [1 2]; 0 ok cas :value [1 2] :swapped? false"), 2, "unknown field"),
        (maps("0 invoke write :key 1"), 1, "the event has no value"),
        (maps("0 invoke read :value nil; 0 ok read :time 1"), 2, "the event has no value"),
        (maps("0 invoke write :key nil :value 1"), 1, "the key of a register"),
        (maps("0 invoke write :key 1 :value [2 3]"), 1, "name different registers"),
        (maps("0 invoke write :key 1 :value 1; 1 invoke read :value nil"), 2, "some operations name"),
        (maps("0 invoke write :key 1 :value 1; 0 ok write :key 2 :value 1"), 2, "another register"),
        (maps("0 invoke write :key 1 :value 1; 0 fail write :key 2 :value 1"), 2, "another register"),
        (maps("0 invoke write :value [1 1]; 0 ok write :value [2 1]"), 2, "another register"),
        (maps("0 invoke write :value 1; 0 ok write :value 2"), 2, "another value"),
        (maps("0 invoke write :value 1; 0 fail read :value nil"), 2, "another function"),
        (maps(":client invoke write :value 1"), 1, "`:process` must be a number"),
        (maps("0 invoke read :index 2; 1 invoke read :index 1"), 2, "`:index` decreases"),
        (
            maps("0 invoke read :time 5; 1 invoke read :time 1; 1 ok read :value 1 :time 2"),
            3,
            "sort the events",
        ),
        (log("1 :invoke :cas [1 2]; 1 :fail :cas [3 2]"), 4, "another value"),
        (log("1 :invoke :write 7 1"), 3, "more than one value"),
        (log("p1 :invoke :write 2"), 3, "has the form"),
        (log("1 invoke write 2"), 3, "has the form"),
        (log("1 :invoke :read nil; 1 :OK :read 2"), 4, "has the form"),
        (log("1 :invoke :read nil") + &maps("1 ok read :value 2"), 4, "has the form"),
    ] {
        let found = History::read(text.as_bytes()).map(drop).expect_err(&text).to_string();
        assert!(found.starts_with(&format!("line {line},")) && found.contains(error), "{text}: {found}");
    }
    let latin = b"0 :invoke :write 1\n1 :invoke :write \"\xe4\"";
    assert_eq!(History::read(&latin[..]).unwrap_err().to_string(), "line 2, column 1: the text is not UTF-8");
}

#[test]
fn neighbouring_events_may_have_their_times_swapped() {
    let events = "0 invoke write :value 1 :time 1; 0 ok write :value 1 :time 5; \
        1 invoke read :time 4; 1 ok read :value 1 :time 6";
    assert_eq!(conflict(&maps(events)), [] as [usize; 0]);
}

#[test]
fn a_comment_ends_at_a_carriage_return() {
    let stale =
        "0 invoke write :value 1; 0 ok write :value 1; 1 invoke read :value nil; 1 ok read :value nil";
    assert_ne!(conflict(&maps(stale).replace('\n', " ; an event\r")), [] as [usize; 0]);
}

proptest! {
    #[test]
    fn no_sequence_of_tokens_causes_a_panic(
        text in r#"(\{:process 0 :type :(invoke|ok) :f :(read|cas) :value |0 :(invoke|fail) :cas |[\[\]{}()#"\\;\n ä1]|nil){0,16}"#,
    ) {
        if let Ok(history) = History::read(text.as_bytes()) {
            check(&history, &Limits::steps(1000));
        }
    }
}
