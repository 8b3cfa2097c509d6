//! Recorded runs of real clusters, and the files that are made from them.

use std::collections::BTreeMap;

use consensusctl_telemetry::{Event, EventKind, read_jsonl};

use crate::support::{Lab, Mode};

fn path(lab: &Lab, name: &str) -> String {
    lab.dir.path().join(name).display().to_string()
}

#[test]
fn every_arrow_of_a_recorded_run_is_true() {
    let lab = Lab::up(3, Mode::Processes);
    let file = path(&lab, "run.jsonl");
    std::thread::scope(|scope| {
        let recording = scope.spawn(|| lab.run(&["trace", "record", &file, "--time", "4s"]).ok());
        for number in 0..20 {
            lab.put("key", &number.to_string());
        }
        recording.join().unwrap();
    });
    let events = read_jsonl(&std::fs::read_to_string(&file).unwrap()).unwrap();
    assert!(events.is_sorted_by_key(|event| event.at_us));
    let key = |event: &Event| event.message_key().unwrap();
    let of = |kind| events.iter().filter(move |event| event.kind() == kind);
    let sent: BTreeMap<_, _> = of(EventKind::Send).map(|event| (key(event), event)).collect();
    assert_eq!(sent.len(), of(EventKind::Send).count(), "no two messages of a link have the same id");
    // The first and the last messages may have their other end outside of the recorded time.
    let begin = events[0].at_us + 300_000;
    let end = events.last().unwrap().at_us - 300_000;
    let mut arrived = 0;
    for event in of(EventKind::Receive).filter(|event| (begin..end).contains(&event.at_us)) {
        let origin = sent.get(&key(event)).unwrap_or_else(|| panic!("{event} was never sent"));
        assert!(origin.at_us <= event.at_us, "{event} arrived before {origin}");
        assert_eq!(origin.fact.message_name(), event.fact.message_name());
        assert_eq!(origin.fact.slots(), event.fact.slots());
        arrived += 1;
    }
    let left = of(EventKind::Send).filter(|event| (begin..end).contains(&event.at_us)).count();
    assert!(arrived > 50 && left.abs_diff(arrived) < 20, "{arrived} of {left} messages arrived");

    for (name, part) in
        [("run.html", r#"id="diagram""#), ("run.json", "\"traceEvents\""), ("run.mmd", "sequenceDiagram")]
    {
        let target = path(&lab, name);
        lab.run(&["trace", "export", &file, &target, "--from", "1s", "--to", "1200ms"]).ok();
        let text = std::fs::read_to_string(&target).unwrap();
        assert!(text.contains(part), "{name} does not contain {part}");
    }
    let page = std::fs::read_to_string(path(&lab, "run.html")).unwrap();
    assert!(page.contains(r#""name":"InstallSnapshot""#), "the protocol is recognized by its messages");
}

#[test]
fn mistakes_are_explained() {
    let lab = Lab::new(1, Mode::InProcess);
    let run = path(&lab, "run.jsonl");
    let other = path(&lab, "run.txt");
    std::fs::write(&run, "{}\n{}\n").unwrap();
    lab.run(&["trace", "export", &run, &other]).fails(
        2,
        "error: the format of … is unknown\nhint: use the extension .html, .json (Perfetto), .mmd (Mermaid) or .jsonl, or \
         choose one with --format",
    );
    lab.run(&["trace", "export", &run, &other, "--format", "html"]).fails(
        1,
        "error: …: line 1 is not an event: …\nhint: record a run with `trace record FILE.jsonl`, or with `sim --seed N --trace \
         --output json`",
    );
    lab.run(&["top"]).fails(2, "error: `top` needs a terminal\nhint: in scripts, use `status --output json`");
}

#[test]
fn a_simulated_run_can_be_drawn() {
    let lab = Lab::new(1, Mode::InProcess);
    let file = path(&lab, "run.html");
    let bad =
        ["--protocol", "pbft", "--nodes", "4", "--malicious", "1=equivocate", "--malicious", "4=accomplice"];
    let args = [&["sim", "--seed", "1", "--time", "10s"][..], &bad].concat();
    let run = lab.run(&[&args[..], &["--html", &file]].concat());
    assert_eq!(run.code, 3, "{run:#?}");
    let page = std::fs::read_to_string(&file).unwrap();
    assert!(page.contains("agreement violated: ") && page.contains("\"message\":\"PrePrepare\""));
    assert!(page.contains(r#""role":"leader","text":"starts"#), "the first primary needs no election");
    let when = lab.run(&[&args[..], &["--when"]].concat()).ok().stdout;
    assert!(when.contains("20 of 20") && when.contains("it was inevitable from the start"), "{when}");
}
