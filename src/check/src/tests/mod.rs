//! Tests the checker on generated histories: those of a correct store pass, and planted bugs are found.

mod generate;
mod jepsen;
mod rebase;
mod report;
mod watches;

use generate::{Bug, Generated, Plan, generate};
use proptest::prelude::*;

use super::{Header, History, Limits, Recorder, Rule, Verdict, check, check_with};

const STEPS: u64 = 5_000_000;

fn verdict(history: &History) -> Verdict {
    check(history, &Limits::steps(STEPS))
}

#[test]
fn generated_histories_of_a_correct_store_pass() {
    for (seed, unknown_percent) in (0..60).zip([0, 2, 10, 40].into_iter().cycle()) {
        let operations = 5 + 5 * seed as usize;
        let clients = 1 + seed % 7;
        let keys = 1 + seed % 11;
        let plan = Plan { seed, operations, clients, keys, unknown_percent, bug: None };
        let verdict = verdict(&generate(&plan).history);
        assert!(matches!(verdict, Verdict::Passed(_)), "{plan:?}: {verdict:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    /// The checker never reports a violation in a history of a correct store.
    ///
    /// An undecided verdict is accepted, because the checker's search can take exponential time.
    #[test]
    fn a_correct_store_is_never_accused(
        seed: u64,
        operations in 1_usize..300,
        clients in 1_u64..8,
        keys in 1_u64..12,
        unknown_percent in prop::sample::select(vec![0_u64, 2, 10, 40]),
    ) {
        let plan = Plan { seed, operations, clients, keys, unknown_percent, bug: None };
        let history = generate(&plan).history;
        let verdict = check(&history, &Limits::steps(STEPS / 10));
        prop_assert!(!matches!(verdict, Verdict::Violated(_)), "{plan:?}: {verdict:?}");
    }

    #[test]
    fn a_correct_witness_saves_the_search(seed: u64, clients in 1_u64..20, unknown_percent in 0_u64..90) {
        let plan = Plan { seed, operations: 600, clients, keys: 10, unknown_percent, bug: None };
        let Generated { history, witness, .. } = generate(&plan);
        match check_with(&history, &witness, &Limits::steps(STEPS)) {
            Verdict::Passed(summary) => prop_assert_eq!(summary.backtracks, 0, "{:?}", plan),
            other => prop_assert!(false, "{plan:?}: {other:?}"),
        }
    }

    #[test]
    fn a_history_can_be_written_and_read_back(seed: u64, operations in 0_usize..60) {
        let plan = Plan { seed, operations, unknown_percent: 10, ..Plan::default() };
        let history = generate(&plan).history;
        let file = history.write(Vec::new()).unwrap();
        prop_assert_eq!(History::read(&file[..]).unwrap(), history);
    }

    #[test]
    fn arbitrary_bytes_cause_an_error_and_no_panic(bytes: Vec<u8>) {
        prop_assert!(History::read(&bytes[..]).is_err());
    }
}

/// Plants `bug` once in each of many runs. Wherever it made the history invalid, the checker must find it.
fn is_caught(bug: Bug, unknown_percent: u64) {
    let mut invalid = 0;
    for seed in 0..60 {
        let plan = Plan { seed, operations: 200, unknown_percent, bug: Some(bug), ..Plan::default() };
        let generated = generate(&plan);
        if generated.invalid {
            invalid += 1;
            let verdict = verdict(&generated.history);
            assert!(matches!(verdict, Verdict::Violated(_)), "{plan:?}: {verdict:?}");
        }
    }
    assert!(invalid >= 20, "{bug:?} made only {invalid} histories invalid: the generator tests too little");
}

#[test]
fn a_stale_linearizable_read_is_caught() {
    is_caught(Bug::StaleRead, 5);
}

#[test]
fn a_lost_write_is_caught() {
    is_caught(Bug::LostWrite, 0);
}

#[test]
fn a_write_executed_twice_is_caught() {
    is_caught(Bug::DoubleWrite, 0);
}

#[test]
fn a_compare_and_swap_without_a_comparison_is_caught() {
    is_caught(Bug::BlindSwap, 5);
}

#[test]
fn a_wrong_value_is_caught() {
    is_caught(Bug::WrongValue, 5);
}

#[test]
fn two_writes_with_swapped_revisions_are_caught() {
    is_caught(Bug::SwappedWrites, 0);
}

#[test]
fn a_refused_write_that_was_executed_is_caught() {
    is_caught(Bug::RefusedButExecuted, 0);
}

#[test]
fn a_witness_changes_no_verdict() {
    let mut passed = 0;
    let mut violated = 0;
    for seed in 0..30 {
        for bug in [None, Some(Bug::StaleRead), Some(Bug::WrongValue)] {
            let plan = Plan { seed, operations: 200, unknown_percent: 5, bug, ..Plan::default() };
            let own = generate(&plan);
            let foreign = generate(&Plan { seed: seed + 1_000, ..plan });
            let without = check(&own.history, &Limits::steps(STEPS));
            for witness in [&own.witness, &foreign.witness] {
                let with = check_with(&own.history, witness, &Limits::steps(STEPS));
                let both = (&without, &with);
                match both {
                    (Verdict::Passed(_), Verdict::Passed(_)) => passed += 1,
                    (Verdict::Violated(_), Verdict::Violated(_)) => violated += 1,
                    _ => panic!("{plan:?}: {both:?}"),
                }
            }
        }
    }
    assert!(
        passed >= 60 && violated >= 40,
        "{passed} passed, {violated} were violated: too few for a result"
    );
}

#[test]
fn a_budget_that_runs_out_is_unknown_and_never_passed() {
    let history = generate(&Plan::default()).history;
    assert!(matches!(check(&history, &Limits::steps(3)), Verdict::Unknown(_)));
    let expired = Limits { steps: u64::MAX, expired: &|| true };
    let long = generate(&Plan { operations: 2_000, ..Plan::default() }).history;
    assert!(matches!(check(&long, &expired), Verdict::Unknown(_)));
}

#[test]
fn an_absurd_revision_is_a_violation_and_causes_no_search() {
    let text = concat!(
        r#"{"history":"consensusctl","version":1}"#,
        "\n",
        r#"{"client":1,"invoked":0,"completed":5,"op":{"range":{"key":"a"}},"outcome":{"ok":{"range":{"revision":9223372036854775807}}}}"#
    );
    match verdict(&History::read(text.as_bytes()).unwrap()) {
        Verdict::Violated(explanation) => assert_eq!(explanation.rule, Rule::UnexplainedRevision),
        other => panic!("{other:?}"),
    }
}

/// Checks that `every-field.jsonl` is unchanged after reading and writing it, and that invalid variants are rejected.
///
/// The file uses every field of every operation and reply. It also has each operation and reply once with only default
/// values.
#[test]
fn the_format_is_pinned() {
    let text = include_str!("every-field.jsonl");
    let written = History::read(text.as_bytes()).unwrap().write(Vec::new()).unwrap();
    assert_eq!(String::from_utf8(written).unwrap(), text);
    for (valid, invalid) in [
        ("\"open-session\",", "\"freeze\","),
        ("empty-key", "no-such-error"),
        ("ff00", "ff0"),
        ("\"until\":5", "\"until\":2"),
        ("\"lease\":4", "\"leased\":4"),
        ("{\"compact\":{}}}}", "{\"compact\":{\"pending\":true}}}}"),
    ] {
        assert!(History::read(text.replace(valid, invalid).as_bytes()).is_err(), "{invalid}");
    }
}

#[test]
fn every_error_of_the_store_can_be_written_and_read() {
    for error in consensusctl_kv::KvError::ALL {
        let text = serde_json::to_string(&error).unwrap();
        assert_eq!(serde_json::from_str::<consensusctl_kv::KvError>(&text).unwrap(), error);
    }
}

#[test]
fn without_revisions_a_write_whose_reply_was_lost_may_have_happened() {
    let text = [
        r#"{"history":"consensusctl","version":1}"#,
        r#"{"client":1,"invoked":0,"completed":5,"op":{"put":{"key":"a","value":"1"}},"outcome":{"error":"session-reply-lost"}}"#,
        r#"{"client":2,"invoked":6,"completed":7,"op":{"range":{"key":"a"}},"outcome":{"ok":{"range":{"kvs":[{"key":"a","value":"1"}]}}}}"#,
    ];
    let history = History::read(text.join("\n").as_bytes()).unwrap();
    assert!(matches!(verdict(&history), Verdict::Passed { .. }));
}

/// Reads a history from its lines after the header.
fn read(lines: &[&str]) -> Result<History, crate::FormatError> {
    History::read(format!("{{\"history\":\"consensusctl\",\"version\":1}}\n{}", lines.join("\n")).as_bytes())
}

#[test]
fn without_revisions_nothing_passes_unchecked() {
    let call = |op: &str, reply: &str| {
        let session = r#""session":{"session":1,"sequence":1}"#;
        format!(r#"{{"client":1,{session},"invoked":1,"completed":2,"op":{op},"outcome":{{"ok":{reply}}}}}"#)
    };
    let put = call(r#"{"put":{"key":"a"}}"#, r#"{"put":{}}"#);
    for lines in [
        vec![call(r#"{"put":{"key":"a","prev_kv":true}}"#, r#"{"put":{"prev_kv":{"key":"a"}}}"#)],
        vec![call(r#"{"put":{"key":"a","lease":1}}"#, r#"{"put":{}}"#)],
        vec![call(r#"{"delete-range":{"key":"a","prev_kv":true}}"#, r#"{"delete-range":{}}"#)],
        vec![call(r#"{"range":{"key":"a"}}"#, r#"{"range":{"count":1}}"#)],
        vec![call(r#"{"range":{"key":"a"}}"#, r#"{"range":{"kvs":[{"key":"b"}]}}"#)],
        vec![put.clone(), put.clone()],
        vec![put, r#"{"watch":{"request":{},"created":0,"responses":[]}}"#.to_owned()],
    ] {
        let history = read(&[&lines.join("\n")]).unwrap();
        assert!(matches!(verdict(&history), Verdict::Unknown(_)), "{lines:?}");
    }
    let delete = call(r#"{"delete-range":{"key":"a"}}"#, r#"{"delete-range":{"deleted":1}}"#);
    assert!(
        matches!(verdict(&read(&[&delete]).unwrap()), Verdict::Violated(_)),
        "there was no key to delete"
    );
    let earlier = r#"{"client":2,"invoked":0,"op":{"put":{"key":"a"}},"outcome":{"unknown":"lost"}}"#;
    assert!(matches!(verdict(&read(&[earlier, &delete]).unwrap()), Verdict::Passed(_)));
}

#[test]
fn a_field_of_another_kind_of_line_is_refused() {
    for line in [
        r#"{"at":1,"fact":"put a","outcome":{"unknown":"lost"}}"#,
        r#"{"client":1,"watch":{"request":{},"created":0,"responses":[]}}"#,
        r#"{"client":1,"invoked":0,"until":5,"op":{"put":{}},"outcome":{"unknown":"lost"}}"#,
    ] {
        assert!(read(&[line]).is_err_and(|error| error.to_string().starts_with("line 2,")), "{line}");
    }
}

#[test]
fn a_format_error_names_the_line_and_column() {
    let text =
        "{\"history\":\"consensusctl\",\"version\":1}\n{\"client\":1,\"invoked\":0,\"op\":{\"putt\":{}}}\n";
    let error = History::read(text.as_bytes()).unwrap_err().to_string();
    assert!(error.starts_with("line 2, column 36: unknown variant `putt`"), "{error}");
}

#[test]
fn blank_lines_and_a_byte_order_mark_may_precede_the_header() {
    let ours = r#"{"history":"consensusctl","version":1}
{"client":1,"invoked":0,"op":{"put":{}},"outcome":{"unknown":"lost"}}"#;
    for (before, line) in [("\u{feff}", 2), ("\n \r\n", 4), ("\u{feff}\n", 3)] {
        for text in [ours, "noise\n0 :invoke :read nil"] {
            let history = History::read(format!("{before}{text}").as_bytes()).unwrap();
            assert_eq!(history.operations[0].line, line);
        }
    }
}

#[test]
fn an_operation_that_never_returns_is_recorded_as_unknown() {
    let recorder = Recorder::new(Header::default());
    let call = super::Invocation {
        client: 1,
        session: None,
        op: consensusctl_kv::Op::OpenSession,
        consistency: super::Consistency::Linearizable,
    };
    let _ticket = recorder.invoke(7, call);
    recorder.fact(8, "kill node 1");
    let history = recorder.finish();
    assert!(matches!(history.operations[0].outcome, super::CallOutcome::Unknown(_)));
    assert_eq!(history.operations[0].line, 3);
}

/// Checks the speed stated in the documentation. Run it with
/// `cargo test --release -- --ignored --nocapture hundred_thousand`.
#[test]
#[ignore = "a benchmark, meaningful only in a release build"]
#[expect(clippy::disallowed_methods, reason = "a benchmark reads the clock")]
fn a_hundred_thousand_operations_are_checked_in_under_ten_seconds() {
    for seed in 0..3 {
        let plan = Plan { seed, operations: 100_000, clients: 10, keys: 100, unknown_percent: 2, bug: None };
        let history = generate(&plan).history;
        let start = std::time::Instant::now();
        let verdict = check(&history, &Limits::steps(u64::MAX));
        let took = start.elapsed();
        println!("seed {seed}: {took:?}, {verdict:?}");
        assert!(matches!(verdict, Verdict::Passed(_)));
        assert!(took.as_secs() < 10, "{took:?}");
    }
}
