use super::*;

fn parse(cluster: &str, steps: &str) -> Result<Lesson, String> {
    consensusctl_protocols::register();
    Lesson::parse(&format!(
        "title = 't'\nsummary = 's'\n[[cluster]]\nprotocol = 'raft'\n{cluster}\n[[step]]\nsay = 'x'\n{steps}"
    ))
}

fn lesson(steps: &str) -> Result<Lesson, String> {
    parse("nodes = 3", steps)
}

/// Checks only the lessons' definitions. `tests/cli/learn.rs` checks that their commands behave as described.
#[test]
fn built_in_lessons_refute_every_choice_but_the_answer() {
    consensusctl_protocols::register();
    for (name, lesson) in built_in() {
        for (position, step) in lesson.steps.iter().enumerate() {
            let Some(question) = &step.question else { continue };
            let refuted = lesson.refuted(position);
            let left: Vec<_> = question.choices.iter().filter(|choice| !refuted.contains(choice)).collect();
            assert_eq!(left, Vec::from_iter(&question.answer), "{name}: {}", question.ask);
        }
    }
}

#[test]
fn a_refuted_choice_cannot_be_the_answer() {
    let with = |answer: &str, command: &str| {
        lesson(&format!(
            "question = {{ ask = '?', choices = ['yes', 'no'], answer = '{answer}', because = '!' }}\n\
             [[step]]\nsay = 'x'\nrun = [{{ run = 'kv put a b', {command} }}]"
        ))
    };
    assert!(with("yes", "refutes = ['no']").is_ok());
    assert_eq!(with("no", "refutes = ['no']").unwrap_err(), "step 1: a command refutes the answer `no`");
    assert!(with("yes", "refutes = ['maybe']").is_err());
    assert!(with("yes", "refutes = ['no'], may_fail = true").is_err());
}

#[test]
fn commands_reach_only_the_lessons_own_cluster() {
    let run = |command: &str| lesson(&format!("run = ['{command}']"));
    assert!(run("kv get a --endpoints {node 3} --timeout 2s").is_ok());
    for command in [
        "cluster down --wipe",
        "backup restore x",
        "killall",
        "kv lock a -- touch x",
        "kv get a --endpoints {node 1} -- touch x",
        "logs --file /etc/passwd",
        "kv get a --key private.pem",
        "kv put a @secret",
        "member add 2=x{node 1}",
        "kv get a --cluster other",
        "kv get a --state-dir=/",
        "kv get a --endpoints 10.0.0.1:2379",
        "kv get a --endpoints={node 3}",
        "kv get a --endpoints {node 4}",
        "kv get a --endpoints {liar}",
        "kv get a --endpoints {node 3},10.0.0.1:2379",
        "kv get a --endpoints {node 3} --endpoints 10.0.0.1:2379",
        "kv get a --endpoints",
        "member add 4=10.0.0.1:2379",
    ] {
        assert!(run(command).unwrap_err().starts_with("step 1: `"), "{command}");
        assert!(parse(&format!("nodes = 3\nprepare = ['{command}']"), "").is_err(), "{command}");
    }
}

#[test]
fn clusters_are_checked() {
    assert!(parse("nodes = 31", "on = 'raft'").is_ok());
    for nodes in [0, 32, 65_536, i64::MAX] {
        let refusal = parse(&format!("nodes = {nodes}"), "").unwrap_err();
        assert!(refusal.starts_with("a cluster can have 1 to 31 nodes"), "{nodes}");
    }
    assert_eq!(lesson("on = 'pbft'").unwrap_err(), "step 1: there is no cluster for pbft");
    assert!(parse("nodes = 1\n[[cluster]]\nprotocol = 'raft'\nnodes = 1", "").is_err());
    assert!(parse("nodes = 1\nliar = { node = 1, says = 'red', instead_of = 'green' }", "").is_err());
}

#[test]
fn a_question_has_exactly_one_kind_of_answer() {
    let question = |fields: &str| lesson(&format!("[step.question]\nask = '?'\nbecause = '!'\n{fields}"));
    assert!(question("choices = ['yes', 'no']\nanswer = 'no'").is_ok());
    assert!(question("from = { run = 'status', field = '/leader' }").is_ok());
    for wrong in [
        "",
        "answer = 'no'",
        "choices = ['yes', 'no']\nanswer = 2",
        "choices = ['yes', 'no']\nanswer = 'b'",
        "choices = ['two', '2']\nanswer = '2'",
        "choices = ['b', 'a']\nanswer = 'a'",
        "choices = ['yes']\nfrom = { run = 'status', field = '' }",
        "from = { run = 'cluster down', field = '' }",
    ] {
        assert!(question(wrong).is_err(), "{wrong}");
    }
}
