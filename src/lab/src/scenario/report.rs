//! [`ScenarioReport`]: the result of a scenario.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use consensusctl_check::{Calls, Explanation, Summary, Verdict};
use consensusctl_core::SuggestedCommand;
use consensusctl_scenario::Failure;
use serde::Serialize;

use super::{Diagnostics, Growth};

/// The outcome of a scenario. If several things went wrong, it is the worst of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum TestResult {
    /// Every expectation was met, and the history is that of a correct store.
    Passed,
    /// Every expectation was met, but the checker reached no verdict on the history.
    Unknown,
    /// An expectation was not met.
    Failed,
    /// No correct store can have this history.
    Violated,
}

impl TestResult {
    /// The outcome as a single word.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Passed => "passed",
            Self::Unknown => "unknown",
            Self::Failed => "failed",
            Self::Violated => "violated",
        }
    }
}

/// The result of running a scenario.
#[derive(Clone, Debug)]
pub struct ScenarioReport {
    /// The scenario, such as `chaos/pause`.
    pub scenario: String,
    /// What the scenario shows, in a sentence.
    pub shows: String,
    /// The protocol or system that the scenario ran on.
    pub protocol: String,
    /// The seed of the load and of the random faults.
    pub seed: u64,
    /// How long the scenario took, including the cluster's start and shutdown.
    pub took: Duration,
    /// The reason why a consistency violation does not fail this run, if there is one.
    ///
    /// Either the run had more Byzantine nodes than the protocol tolerates, or the scenario itself permits violations.
    pub outside_the_fault_model: Option<String>,
    /// Where the script failed, if it did.
    pub failure: Option<Failure>,
    /// The checker's verdict on the history.
    pub verdict: Verdict,
    /// Additional violations found in the scenario's history, of different kinds than the one that the checker's
    /// verdict reports.
    pub further: Vec<Explanation>,
    /// The number of operations in the history.
    pub operations: usize,
    /// The number of acknowledged writes.
    pub acknowledged: u64,
    /// The calls that went to each node, and those of the clients that may call any node.
    pub calls: Vec<Calls>,
    /// How the nodes' resources have grown. Empty unless the run had a duration.
    pub growth: Vec<Growth>,
    /// What was found on the cluster when the script failed.
    pub(crate) diagnostics: Option<Diagnostics>,
    /// The cluster's directory, if it was kept.
    pub directory: Option<PathBuf>,
    /// The file that the history was written to, if any.
    pub history: Option<PathBuf>,
    /// The HTML report, if there is one.
    pub page: Option<PathBuf>,
}

/// A report as a JSON object.
#[derive(Debug, Serialize)]
struct JsonReport<'a> {
    scenario: &'a str,
    shows: &'a str,
    protocol: &'a str,
    outcome: TestResult,
    seconds: f64,
    operations: usize,
    acknowledged: u64,
    calls: &'a [Calls],
    growth: &'a [Growth],
    seed: u64,
    outside_the_fault_model: Option<&'a str>,
    failure: Option<&'a Failure>,
    summary: Option<&'a Summary>,
    violation: Option<&'a Explanation>,
    further_violations: &'a [Explanation],
    no_verdict: Option<&'a str>,
    evidence: Option<&'a Diagnostics>,
    directory: Option<&'a PathBuf>,
    history: Option<&'a PathBuf>,
    report: Option<&'a PathBuf>,
}

impl Serialize for ScenarioReport {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (summary, violation, no_verdict) = match &self.verdict {
            Verdict::Passed(summary) => (Some(summary), None, None),
            Verdict::Violated(explanation) => (None, Some(explanation), None),
            Verdict::Unknown(why) => (None, None, Some(why.as_str())),
        };
        let json = JsonReport {
            scenario: &self.scenario,
            shows: &self.shows,
            protocol: &self.protocol,
            outcome: self.outcome(),
            seconds: self.took.as_secs_f64(),
            operations: self.operations,
            acknowledged: self.acknowledged,
            calls: &self.calls,
            growth: &self.growth,
            seed: self.seed,
            outside_the_fault_model: self.outside_the_fault_model.as_deref(),
            failure: self.failure.as_ref(),
            summary,
            violation,
            further_violations: &self.further,
            no_verdict,
            evidence: self.diagnostics.as_ref(),
            directory: self.directory.as_ref(),
            history: self.history.as_ref(),
            report: self.page.as_ref(),
        };
        json.serialize(serializer)
    }
}

/// Aligns the cells of a row. The widths are fixed, because each row is printed as soon as its scenario has ended.
fn table_row([result, protocol, scenario, time, operations, calls]: [&str; 6]) -> String {
    format!("{result:<8} {protocol:<8} {scenario:<40} {time:>7}  {operations:>10}  {calls}")
        .trim_end()
        .to_owned()
}

impl ScenarioReport {
    /// The scenario's outcome.
    pub fn outcome(&self) -> TestResult {
        match (&self.verdict, &self.failure) {
            (_, failure) if self.outside_the_fault_model.is_some() => {
                if failure.is_some() {
                    TestResult::Failed
                } else {
                    TestResult::Passed
                }
            }
            (Verdict::Violated(_), _) => TestResult::Violated,
            (_, Some(_)) => TestResult::Failed,
            (Verdict::Unknown(_), None) => TestResult::Unknown,
            (Verdict::Passed(_), None) => TestResult::Passed,
        }
    }

    /// The header of a table whose rows are [lines](Self::line).
    pub fn table_header() -> String {
        table_row(["RESULT", "PROTOCOL", "SCENARIO", "TIME", "OPERATIONS", "AT EACH NODE"])
    }

    /// A summary in one line.
    pub fn line(&self) -> String {
        let time = format!("{:.1} s", self.took.as_secs_f64());
        let at_node = |calls: &Calls| Some(format!("{}:{}", calls.node?, calls.total()));
        let calls: Vec<String> = self.calls.iter().filter_map(at_node).collect();
        table_row([
            self.outcome().name(),
            &self.protocol,
            &self.scenario,
            &time,
            &self.operations.to_string(),
            &calls.join(" "),
        ])
    }

    /// Returns a note that the scenario exceeds the protocol's fault model, or `None` if it does not.
    ///
    /// The note includes the history checker's verdict, for information only: the verdict does not decide whether such
    /// a scenario passes.
    pub fn label(&self) -> Option<String> {
        let outside = self.outside_the_fault_model.as_ref()?;
        let verdict = match &self.verdict {
            Verdict::Passed(_) => "the history is correct anyway",
            Verdict::Violated(_) => "the history is violated, which is allowed there",
            Verdict::Unknown(_) => "no verdict on the history",
        };
        Some(format!("{outside}; {verdict}"))
    }

    /// The details of a scenario that did not pass. Empty if it passed.
    pub fn failure_details(&self) -> String {
        let mut text = String::new();
        if self.outcome() == TestResult::Passed {
            return text;
        }
        // Writing to a string cannot fail.
        if let Some(Failure { expected, found, step }) = &self.failure {
            text.extend(step.iter().map(|step| format!("step:     {step}\n")));
            let _ = writeln!(text, "expected: {expected}\nfound:    {found}");
        }
        match &self.verdict {
            Verdict::Passed(_) => {}
            Verdict::Violated(explanation) => {
                let _ = writeln!(text, "the history is violated: {}", explanation.to_string().trim_end());
            }
            Verdict::Unknown(why) => {
                let _ = writeln!(text, "no verdict on the history: {why}");
            }
        }
        for explanation in &self.further {
            let _ = writeln!(text, "and: {}", explanation.to_string().trim_end());
        }
        if let Some(diagnostics) = &self.diagnostics {
            let _ = write!(text, "{diagnostics}");
        }
        let _ = writeln!(
            text,
            "seed:     {} (determines random faults and the clients' requests, not their timing)",
            self.seed
        );
        if let Some(directory) = &self.directory {
            let _ = writeln!(text, "kept:     {}", directory.display());
        }
        if let Some(history) = &self.history {
            let path = history.display();
            let check = SuggestedCommand::new("check").arg(history.display());
            let _ = writeln!(text, "history:  {path}\ncheck it: {check}");
        }
        text.extend(self.page.iter().map(|page| format!("report:   {}\n", page.display())));
        text
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_check::Rule;
    use consensusctl_core::NodeId;

    use super::*;

    fn report(failure: Option<Failure>, verdict: Verdict) -> ScenarioReport {
        let passed = failure.is_none() && matches!(verdict, Verdict::Passed(_));
        ScenarioReport {
            scenario: "chaos/pause".to_owned(),
            shows: "nothing stale".to_owned(),
            protocol: "raft".to_owned(),
            further: Vec::new(),
            page: None,
            seed: 7,
            took: Duration::from_millis(1500),
            outside_the_fault_model: None,
            failure,
            verdict,
            operations: 42,
            acknowledged: 40,
            calls: vec![Calls {
                node: Some(NodeId(2)),
                writes: 5,
                linearizable_reads: 4,
                ..Calls::default()
            }],
            growth: Vec::new(),
            diagnostics: None,
            directory: (!passed).then(|| "/kept/here".into()),
            history: (!passed).then(|| "/kept/here/history.jsonl".into()),
        }
    }

    fn violated() -> Verdict {
        Verdict::Violated(Explanation {
            rule: Rule::RealTime,
            story: "line 9 did not see line 3".to_owned(),
            lines: vec![9, 3],
            operations: vec!["line 9: a read".to_owned(), "line 3: a write".to_owned()],
        })
    }

    #[test]
    fn a_passed_scenario_is_reported_in_one_line() {
        let report = report(None, Verdict::Passed(Summary::default()));
        assert_eq!(report.outcome(), TestResult::Passed);
        assert!(report.line().starts_with("passed   raft     chaos/pause "), "{}", report.line());
        assert!(report.line().ends_with("1.5 s          42  2:9"), "{}", report.line());
        assert_eq!(report.failure_details(), "");
    }

    #[test]
    fn a_failed_scenario_shows_what_was_expected_and_where_its_files_are() {
        let failure = Failure::new("another node leads", "after 60 s still node 2");
        let report = report(Some(failure), Verdict::Passed(Summary::default()));
        assert_eq!(report.outcome(), TestResult::Failed);
        let details = report.failure_details();
        for text in [
            "expected: another node leads",
            "found:    after 60 s still node 2",
            "kept:     /kept/here",
            "check it: consensusctl check /kept/here/history.jsonl",
        ] {
            assert!(details.contains(text), "{text:?} is missing:\n{details}");
        }
    }

    #[test]
    fn outside_the_fault_model_a_violated_history_is_shown_but_does_not_fail_the_scenario() {
        let outside = Some("2 of 4 replicas lie: outside the fault model, which tolerates 1".to_owned());
        let lied = ScenarioReport { outside_the_fault_model: outside.clone(), ..report(None, violated()) };
        assert_eq!((lied.outcome(), lied.failure_details()), (TestResult::Passed, String::new()));
        let label = "2 of 4 replicas lie: outside the fault model, which tolerates 1; the history is violated, \
                     which is allowed there";
        assert_eq!(lied.label().unwrap(), label);
        let failure = Some(Failure::new("the status warns", "it does not"));
        let failed = ScenarioReport { outside_the_fault_model: outside, ..report(failure, violated()) };
        assert_eq!(failed.outcome(), TestResult::Failed);
    }

    #[test]
    fn a_violation_outranks_all_other_failures() {
        let failure = Some(Failure::new("a", "b"));
        let both = report(failure.clone(), violated());
        assert_eq!(both.outcome(), TestResult::Violated);
        assert!(both.failure_details().contains("line 9: a read"), "{}", both.failure_details());
        assert_eq!(report(failure, Verdict::Unknown("time".into())).outcome(), TestResult::Failed);
        assert_eq!(report(None, Verdict::Unknown("time".into())).outcome(), TestResult::Unknown);
        let json = serde_json::to_value(&both).unwrap();
        assert_eq!((&json["outcome"], &json["violation"]["rule"]), (&"violated".into(), &"real-time".into()));
    }
}
