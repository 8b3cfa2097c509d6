//! The archive of `doctor --bundle`. It has what nodes report and log, and no file of the configuration or the data.

use std::path::PathBuf;

use consensusctl_node::NodeFailure;
use consensusctl_server::{AUDIT, REQUESTS, version};
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use crate::inspect::logs;
use crate::shell::files::{self, NewFile};
use crate::{CliError, CliResult};

pub(super) fn write(archive: NewFile, findings: &Value, details: &Value, logs: &[PathBuf]) -> CliResult {
    let documents = [("version", &json!(version())), ("findings", findings), ("details", details)];
    let mut entries = Vec::from(documents.map(|(name, value)| {
        (format!("{name}.json"), format!("{value:#}").lines().map(without_panic).collect::<String>())
    }));
    for (number, log) in (1..).zip(logs) {
        let lines = logs::of_file(log, (*files::stored(log)?).as_ref())?.tail(usize::MAX)?;
        let text = lines.into_iter().filter(|line| is_shareable(line)).map(|line| line + "\n").collect();
        entries.push((format!("logs/{number}-{}", log.file_name().unwrap_or_default().display()), text));
    }
    let pack = || {
        let mut tar = tar::Builder::new(GzEncoder::new(archive.part.as_file(), flate2::Compression::fast()));
        for (name, text) in &entries {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o644);
            header.set_mtime(consensusctl_node::wall_time().0 / 1000);
            tar.append_data(&mut header, format!("consensusctl-report/{name}"), text.as_bytes())?;
        }
        tar.into_inner()?.finish().map(drop)
    };
    pack().map_err(|error| CliError::cannot("write", archive.part.path(), error))?;
    archive.finish()
}

/// Removes the panic message, if any, from a line of JSON.
///
/// A panic message can appear as the reason for a node's failure. It must not be shared, because it may quote stored
/// data.
fn without_panic(line: &str) -> String {
    match line.split_once(NodeFailure::PANIC_MARKER) {
        Some((before, _)) => format!("{before}panicked\"{}\n", if line.ends_with(',') { "," } else { "" }),
        None => format!("{line}\n"),
    }
}

/// Whether a log line is safe to share, because it cannot contain a key, a value or a user name.
///
/// This excludes the output of libraries, debug and trace lines, audit and request logs, and panic messages.
fn is_shareable(line: &str) -> bool {
    let has = |parts: &[&str]| parts.iter().any(|part| line.contains(part));
    let is_ours = has(&[
        "INFO consensusctl",
        "WARN consensusctl",
        "ERROR consensusctl",
        "\"target\":\"consensusctl",
        " panicked at ",
    ]);
    let quoted_panic = format!(" {}: ", NodeFailure::PANIC_MARKER);
    is_ours && !has(&[AUDIT, REQUESTS, "DEBUG", "TRACE", &quoted_panic])
}
