//! `test --junit`: the results in the format that CI systems show.

use std::io::BufWriter;
use std::path::Path;

use consensusctl_lab::scenario::{ScenarioReport, TestResult};
use quick_junit::{NonSuccessKind, TestCase, TestCaseStatus, TestSuite};

use crate::shell::files;
use crate::{CliError, CliResult};

/// Writes the results, with a suite for each protocol.
pub(super) fn write(path: &Path, reports: &[ScenarioReport]) -> CliResult {
    let mut junit = quick_junit::Report::new("consensusctl");
    for of_protocol in reports.chunk_by(|one, other| one.protocol == other.protocol) {
        let mut suite = TestSuite::new(&*of_protocol[0].protocol);
        suite.add_test_cases(of_protocol.iter().map(case));
        junit.add_test_suite(suite);
    }
    let file = files::create(path).map_err(|error| CliError::cannot("write", path, error))?;
    junit.serialize(BufWriter::new(file)).map_err(|error| CliError::cannot("write", path, error))
}

fn case(report: &ScenarioReport) -> TestCase {
    let status = match report.outcome() {
        TestResult::Passed => TestCaseStatus::success(),
        outcome => {
            let mut status = TestCaseStatus::non_success(NonSuccessKind::Failure);
            status
                .set_type(outcome.name())
                .set_message(&*report.shows)
                .set_description(report.failure_details());
            status
        }
    };
    let mut case = TestCase::new(&*report.scenario, status);
    case.set_classname(&*report.protocol).set_time(report.took);
    case
}
