use std::time::Duration;

use consensusctl_core::{FaultModel, NodeId};

use super::*;

fn engine() -> Engine {
    Engine::new("toy", FaultModel::Crash)
}

fn scenario(steps: &str, sections: &str) -> Result<Scenario, Mistake> {
    let scenario = Scenario::parse("test", &format!("steps = \"\"\"\n{steps}\n\"\"\"\n{sections}"))?;
    scenario.check(&engine(), &|_| Ok(())).map(|()| scenario)
}

/// Runs a scenario's `steps` on a mock cluster of five nodes. Returns the injected faults and the scenario's result.
///
/// Each wait advances the time by 100 ms. If a majority is running, the wait also acknowledges a write, and replaces a
/// missing leader with the running node that has the lowest id.
fn run(steps: &str, sections: &str, seed: u64) -> (Vec<String>, Result<(), Failure>) {
    let scenario = scenario(steps, &format!("[cluster]\nnodes = 5\n{sections}")).unwrap();
    let mut script = Script::new(&scenario, engine(), seed);
    let mut view = View::of_idle(5, NodeId(2));
    let mut faults = Vec::new();
    loop {
        match script.next(&view) {
            Ok(Next::Do(Action::Fault(fault))) => {
                faults.push(fault.to_string());
                let (ids, process) = match fault {
                    Fault::Kill { ids, .. } => (ids, Process::Stopped),
                    Fault::Pause { ids } => (ids, Process::Paused),
                    Fault::Resume { ids } | Fault::Restart { ids, .. } => (ids, Process::Running),
                    _ => continue,
                };
                view.nodes
                    .iter_mut()
                    .filter(|node| ids.contains(&node.id))
                    .for_each(|node| node.process = process);
                view.leader.take_if(|id| ids.contains(id));
            }
            Ok(Next::Do(_)) => {}
            Ok(Next::Wait) => {
                view.now += Duration::from_millis(100);
                let running: Vec<_> =
                    view.nodes.iter().filter(|node| node.process == Process::Running).collect();
                if running.len() > 2 {
                    view.leader = view.leader.or(Some(running[0].id));
                    view.writes.acknowledge(view.now);
                }
            }
            Ok(Next::Done) => return (faults, Ok(())),
            Err(failure) => return (faults, Err(Failure { step: script.step(), ..failure })),
        }
    }
}

fn faults(steps: &str) -> Vec<String> {
    let (faults, result) = run(steps, "", 1);
    result.unwrap();
    faults
}

#[test]
fn a_step_that_names_the_leader_waits_for_one_and_all_faults_end_with_the_script() {
    assert_eq!(faults("repeat 2\n  kill leader # crash\nend"), ["kill 2", "kill 1", "cluster restart 1,2"]);
    assert_eq!(
        faults("pause 3\nlink set 1 2 --both --delay 5ms\npartition --isolate follower\ndisk 1 --stall")[5..],
        ["partition heal", "link heal", "disk 1 --heal", "resume 3"]
    );
}

#[test]
fn variables_keep_the_nodes_that_they_named() {
    assert_eq!(
        faults("let few = leader,all take f\nfor id in all except $few take 2\npartition $few $id\nend"),
        ["partition 1,2 3 4,5", "partition 1,2 4 3,5", "partition heal"]
    );
}

#[test]
fn a_rolling_restart_is_spelled_out_for_an_engine_that_has_none() {
    let expected = ["kill --signal term 1", "cluster restart 1", "kill --signal term 3", "cluster restart 3"];
    assert_eq!(faults("cluster restart 1,3 --rolling"), expected);
}

#[test]
fn a_wait_fails_with_its_line_once_its_time_is_up() {
    let failure = run("wait 3 writes\nkill 1,2,3\nwait 1 write --timeout 2s", "", 1).1.unwrap_err();
    assert_eq!(
        failure.to_string(),
        "expected that 1 more write is acknowledged, but: not within 2s: there were 0 (line 4: wait 1 write --timeout 2s)"
    );
    assert_eq!(run("wait new leader", "", 1).1.unwrap_err().expected, "a node other than 2 leads");
    run("pause leader\nwait new leader\nat 5m", "", 1).1.unwrap();
}

#[test]
fn a_gap_between_writes_counts_even_if_it_is_the_last() {
    let with = |limit| run("kill 1,2,3\nwait 1s", &format!("[expect]\navailable_within = '{limit}'"), 1).1;
    with("1100ms").unwrap();
    assert_eq!(with("1050ms").unwrap_err().found, "there was none for 1.1s");
}

#[test]
fn the_seed_determines_random_faults_and_each_ends_before_the_next() {
    let with =
        |seed| run("random 60s --faults kill,pause,partition,cut,delay,lose,disk,kill-all", "", seed).0;
    assert_eq!(with(1), with(1));
    assert_ne!(with(1), with(2));
    let is_end =
        |fault: &String| ["cluster restart", "resume", "heal"].iter().any(|word| fault.contains(word));
    assert!(
        with(1).len() > 40 && with(1).chunks(2).all(|pair| !is_end(&pair[0]) && is_end(&pair[1])),
        "{:?}",
        with(1)
    );
}

#[test]
fn mistakes_are_reported_with_their_lines() {
    for (steps, sections, expected) in [
        ("wait 1s\n\nkil leader", "", "line 4: there is no step `kil`"),
        ("kill 4", "", "line 2: there is no node 4"),
        ("repeat 4\nkill $round\nend", "", "line 3: there is no node 4"),
        ("member replace all", "", "line 2: only one node"),
        ("kill $old", "", "line 2: `$old` has no value"),
        ("kill 1 --signal hup", "", "line 2: invalid value 'hup' for '--signal <SIGNAL>'"),
        ("link", "", "line 2: "),
        ("partition 1 1", "", "line 2: node 1 is named twice"),
        ("link set 1 2 --kinds Vote --cut", "", "line 2: toy has no message type Vote"),
        ("byzantine set 1", "", "line 2: the nodes of toy cannot be made to lie"),
        ("wait 5", "", "line 2: `5` is no time: the unit is missing"),
        ("wait 9999years", "", "line 2: a time can be at most 1day"),
        ("wait 1 lock", "", "line 2: there are no clients for locks"),
        ("repeat 2\nrepeat 2\nend", "", "line 2: this loop has no `end`"),
        ("end", "", "line 2: this `end` has no"),
        (
            "random 1s --faults partition",
            "[cluster]\nnodes = 1",
            "line 2: a partition needs at least two sides",
        ),
        ("", "[cluster]\nnodes = 0", "line 5: a cluster can have 1 to 15 nodes"),
        ("", "[cluster]\nnode = 3", "line 5: unknown field `node`"),
        ("", "[workload]\nreads = 1\nwrite = 3", "line 6: there are no clients for `write`"),
        ("", "[expect]\n\nconvicted = [1]", "line 6: the nodes of toy cannot be made to lie"),
        ("", "[expect]\navailable_within = '3'", "line 5: `3` is no time"),
        ("", "[expect]\nmin_goodput = 0", "line 5: expected a number of writes per second"),
        ("", "[expect]\nmin_goodput = nan", "line 5: expected a number of writes per second"),
        ("", "[expect]\nmax_latency = '1s'", "line 5: expected percentiles with times"),
        ("", "[expect]\nmax_latency = { p999 = '1s' }", "line 5: `p999` is no percentile"),
        ("", "[expect]\nmax_leader_changes = -1", "line 5: expected a whole number"),
        (
            "",
            "[expect]\nmin_goodput = 1\n[workload]\nwrites = 0\ntransactions = 0",
            "line 5: there are no clients",
        ),
        ("", "[hosts]\nuplink = 20", "line 5: a rate must be at least 10000 bytes"),
        ("", "[hosts]\ndisk = 0", "line 5: a rate must be at least 10000 bytes"),
        ("measure", "", "line 2: this `measure` has no `end`"),
        ("measure\nend", "", "line 2: there is nothing to measure"),
        ("measure\nmeasure\nend\nend", "[expect]\nmin_goodput = 1", "line 3: this `measure` is inside"),
        ("start writer --at all", "", "line 2: a writer calls only one node"),
        ("start writer --bytes 2000000", "", "line 2: invalid value '2000000' for '--bytes <N>'"),
        ("start writer --bytes 1000000 --count 257", "", "line 2: a writer can send at most"),
        ("start writer --bytes 1000000 --keys 17", "", "line 2: a writer can store at most"),
    ] {
        let mistake = scenario(steps, sections).unwrap_err().to_string();
        assert!(mistake.starts_with(expected), "{mistake}");
    }
    let misplaced = Scenario::parse("test", "[workload]\nsteps = 'heal'").unwrap_err();
    assert_eq!(misplaced.to_string(), "line 2: `steps` must come before the first [section]");
    scenario("partition leader 1", "").unwrap();
}

#[test]
fn a_leader_that_reports_nothing_does_not_make_a_step_wait_for_ever() {
    let mut script = Script::new(&scenario("wait caught-up 1 --timeout 2s", "").unwrap(), engine(), 1);
    let view =
        |seconds| View { now: Duration::from_secs(seconds), reference: None, ..View::of_idle(3, NodeId(2)) };
    assert_eq!([0, 1, 2].map(|seconds| script.next(&view(seconds))), [const { Ok(Next::Wait) }; 3]);
    assert_eq!(script.next(&view(3)).unwrap_err().expected, "a node leads, and reports its progress");
}

#[test]
fn a_ratio_needs_a_control_before_a_judged_window() {
    for (steps, is_refused) in [
        ("measure  control\nend\nmeasure\nend", false),
        ("measure\nend\nmeasure control\nend", true),
        ("measure control\nend\nmeasurement", true),
    ] {
        let checked = scenario(steps, "[expect]\nmin_goodput_ratio = 0.5");
        assert_eq!(checked.is_err_and(|it| it.to_string().contains("a ratio needs")), is_refused, "{steps}");
    }
}

#[test]
fn each_shape_of_a_partition_is_shown_as_the_command_that_makes_it() {
    let engine = Engine::new("example", FaultModel::Crash);
    for command in
        ["heal", "1,2 3,4,5", "--sees-all 2", "--bridge 3", "--ring"].map(|it| format!("partition {it}"))
    {
        let faults = engine.parse_faults(&command.split(' ').collect::<Vec<_>>(), 5).unwrap();
        assert_eq!(faults[0].to_string(), command);
    }
}
