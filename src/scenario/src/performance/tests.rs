use std::time::Duration;

use consensusctl_core::{FaultModel, NodeId, Status};

use crate::{Engine, Next, Scenario, Script, View, WriteEvent, WriteId};

/// Steps whose measuring window lasts from 1000 ms to 2000 ms.
const WINDOW: &str = "at 1s\nmeasure\nat 2s\nend\nat 3s";

/// Runs `steps` on four nodes under BFT, with a view for each millisecond. `fill` adds the observations to each view.
/// Returns what was found in place of the expectation, if the script fails.
fn miss(steps: &str, expect: &str, fill: impl Fn(u64, &mut View)) -> Option<String> {
    let scenario = Scenario::parse("test", &format!("steps = '''{steps}'''\n[expect]\n{expect}")).unwrap();
    let mut script = Script::new(&scenario, Engine::new("toy", FaultModel::Byzantine), 1);
    for now in 0..10_000 {
        let mut view = View { now: Duration::from_millis(now), ..View::of_idle(4, NodeId(1)) };
        fill(now, &mut view);
        match script.next(&view) {
            Ok(Next::Done) => return None,
            Ok(_) => {}
            Err(failure) => return Some(failure.found),
        }
    }
    panic!("the script does not end");
}

/// Observes writes, each given as its start, its end, and whether the write is acknowledged.
fn writes(calls: &[(u64, u64, bool)]) -> impl Fn(u64, &mut View) {
    move |now, view| {
        for (client, &(began, ended, is_acknowledged)) in (0..).zip(calls) {
            let write = WriteId { client, began: Duration::from_millis(began) };
            let end = write.ended(view.now, is_acknowledged);
            view.write_events.extend((now == began).then_some(WriteEvent::Began(write)));
            view.write_events.extend((now == ended).then_some(end));
        }
    }
}

/// Observes epochs, each set of which holds from the given time on. A node with epoch 0 does not answer.
fn epochs(periods: &[(u64, [u64; 4])]) -> impl Fn(u64, &mut View) {
    move |now, view| {
        let (_, current) = periods.iter().rfind(|(from, _)| *from <= now).unwrap();
        for (node, &epoch) in view.nodes.iter_mut().zip(current) {
            node.status = (epoch > 0).then(|| Status { epoch, leader: Some(NodeId(1)), ..Status::default() });
        }
    }
}

#[test]
fn ratios_compare_with_the_control_and_notice_a_single_slow_client() {
    let steps = format!("measure control\nat 500ms\nend\n{WINDOW}");
    let calls = [(10, 20, true), (30, 40, true), (1100, 1110, true), (1200, 1210, true), (1300, 1350, true)];
    for (expect, found) in [
        ("min_goodput_ratio = 0.7", None),
        ("min_goodput_ratio = 0.8", Some("the goodput was 3.00, and the control's 4.00")),
        ("max_median_ratio = 6", None),
        ("max_median_ratio = 4", Some("client 4 had 50.0ms, and the control 10.0ms")),
    ] {
        assert_eq!(miss(&steps, expect, writes(&calls)).as_deref(), found, "{expect}");
    }
    assert_eq!(miss(&steps, "min_goodput_ratio = 0.5", writes(&calls[2..])).as_deref(), Some("0 of 0 were"));
}

#[test]
fn goodput_counts_only_the_acknowledgements_in_the_window() {
    let calls =
        [(10, 20, true), (900, 1100, true), (1200, 1300, false), (1400, 1500, true), (1900, 2100, true)];
    assert_eq!(miss(WINDOW, "min_goodput = 2", writes(&calls)), None);
    let found = miss(WINDOW, "min_goodput = 2.5\nmax_latency.p50 = '1s'", writes(&calls));
    assert_eq!(found.unwrap(), "the goodput was 2.00 (2 writes in 1.0s)");
    let found = miss("wait 4s", "min_goodput = 2", writes(&calls));
    assert_eq!(found.unwrap(), "the goodput was 1.00 (4 writes in 4.0s)");
}

#[test]
fn each_window_is_judged_alone() {
    let steps = "repeat 2\nmeasure\nrepeat 1\nwait 1s\nend\nend\nend";
    let found = miss(steps, "min_goodput = 1", writes(&[(10, 20, true), (30, 40, true), (50, 60, true)]));
    assert_eq!(found.unwrap(), "the goodput was 0.00 (0 writes in 1.0s)");
}

#[test]
fn a_percentile_is_the_nearest_rank() {
    let calls = [(1100, 1130, true), (1200, 1210, true), (1300, 1340, true), (1400, 1420, true)];
    assert_eq!(miss(WINDOW, "max_latency = { p50 = '20ms', p100 = '40ms' }", writes(&calls)), None);
    assert_eq!(miss(WINDOW, "max_latency.p51 = '20ms'", writes(&calls)).unwrap(), "p51 was 30.0ms");
}

#[test]
fn a_write_that_fails_or_never_returns_is_slower_than_any_limit() {
    for bad in [(1500, 1501, false), (500, u64::MAX, true), (1999, u64::MAX, true)] {
        let found = miss(WINDOW, "max_latency.p99 = '5s'", writes(&[(1100, 1110, true), bad]));
        assert_eq!(found.unwrap(), "1 of 2 writes failed or got no answer");
    }
}

#[test]
fn the_last_write_gets_its_time_and_writes_outside_the_window_do_not_count() {
    let calls = [(10, 20, false), (1990, 2090, true), (2010, 2020, false)];
    assert_eq!(miss(WINDOW, "max_latency.p100 = '100ms'", writes(&calls)), None);
}

#[test]
fn no_target_is_met_without_observations() {
    let found = miss("", "min_goodput = 1\nmax_latency.p50 = '1s'\nmax_leader_changes = 9", writes(&[]));
    assert_eq!(
        found.unwrap(),
        "the nodes never reported a leader; the goodput was 0.00 (0 writes in 0.0ns); no write was attempted"
    );
}

#[test]
fn leader_changes_count_even_if_nobody_saw_them_or_the_nodes_forget_them() {
    let periods = [(0, [1; 4]), (500, [4; 4]), (900, [0; 4]), (1200, [7; 4]), (1500, [1; 4]), (2500, [9; 4])];
    assert_eq!(miss(WINDOW, "max_leader_changes = 3", epochs(&periods)), None);
    assert_eq!(
        miss(WINDOW, "max_leader_changes = 2", epochs(&periods)).unwrap(),
        "the leader changed 3 times"
    );
}

#[test]
fn a_liar_neither_invents_nor_hides_a_leader_change() {
    let with = |later| miss(WINDOW, "max_leader_changes = 0", epochs(&[(0, [1; 4]), (1500, later)]));
    assert_eq!(with([1, 1, 1, 99]), None);
    assert_eq!(with([2, 2, 0, 1]).unwrap(), "the leader changed 1 time");
}

#[test]
fn planned_turns_are_no_leader_changes_unless_only_a_liar_calls_them_planned() {
    let with = |planned: [u64; 4]| {
        miss(WINDOW, "max_leader_changes = 0", |now, view| {
            epochs(&[(0, [1; 4]), (1500, [3; 4])])(now, view);
            for (node, count) in view.nodes.iter_mut().zip(planned) {
                node.status.as_mut().unwrap().planned_epochs = if now < 1500 { 0 } else { count };
            }
        })
    };
    assert_eq!(with([2, 2, 0, 0]), None);
    assert_eq!(with([1; 4]).unwrap(), "the leader changed 1 time");
    assert_eq!(with([u64::MAX, 0, 0, 0]).unwrap(), "the leader changed 2 times");
}

#[test]
fn an_exhausted_writer_fails_the_scenario() {
    let found = miss("wait 1s", "", |_, view| view.write_events.push(WriteEvent::WriterExhausted));
    assert!(found.unwrap().starts_with("a writer needs more"));
}
