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
        assert!(conflict(&format!("{open}{}{close}", maps("1"))).is_empty());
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
