//! Logging: `tracing` events as lines with a timestamp, to standard error or a file.
//!
//! A `debug` or `trace` filter shows what this program does, but not each frame that its HTTP libraries read: for that,
//! the filter must name the library.

use std::fmt::Display;
use std::fs::File;
use std::path::PathBuf;
use std::{env, io};

use consensusctl_cluster::config::{LogConfig, LogFormat};
use consensusctl_cluster::open_log;
use consensusctl_net::spans::SpanExport;
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{Registry, fmt, registry, reload};

use crate::{CliError, CliResult};

/// Rejects an invalid filter before the command starts.
pub(crate) fn check(filter: Option<&str>) -> CliResult {
    filter.map_or(Ok(()), |filter| parse(filter).map(drop))
}

/// The network libraries whose logging is limited to `info` unless the log filter names them, because they log
/// individual bytes and frames.
const LIBRARIES: [&str; 6] = ["h2", "hyper", "hyper_util", "tower", "tonic", "axum"];

/// Extends a global `debug` or `trace` filter so that the HTTP libraries log only at `info`. Libraries that the filter
/// names keep their level.
fn quiet_libraries(filter: &str) -> String {
    let directives: Vec<&str> = filter.split(',').map(str::trim).collect();
    let low = |directive: &&str| matches!(&*directive.to_ascii_lowercase(), "debug" | "trace" | "4" | "5");
    let mut quiet = filter.to_owned();
    if directives.iter().any(low) {
        let named = |library: &str| directives.iter().any(|directive| target_of(directive) == library);
        for library in LIBRARIES.into_iter().filter(|library| !named(library)) {
            quiet.extend([",", library, "=info"]);
        }
    }
    quiet
}

/// The crate that a directive names: `h2` for `h2::codec=trace`.
fn target_of(directive: &str) -> &str {
    directive.split(['=', ':']).next().unwrap_or_default()
}

fn parse(filter: &str) -> CliResult<Targets> {
    let invalid = |why: &dyn Display| {
        CliError::usage(format!("invalid log filter `{filter}`: {why}"))
            .hint("set --log or RUST_LOG to, for example, debug or info,consensusctl::storage=debug")
    };
    if filter.contains('[') {
        return Err(invalid(&"it cannot select spans or fields"));
    }
    let quiet = quiet_libraries(filter);
    // `Targets` would take a space as part of a name, and an empty directive as the level `error`.
    let directives: Vec<&str> =
        quiet.split(',').map(str::trim).filter(|directive| !directive.is_empty()).collect();
    directives.join(",").parse().map_err(|error| invalid(&error))
}

/// The log of a server. Dropping it writes the remaining lines.
pub(crate) struct Log {
    flag: Option<String>,
    filter: reload::Handle<Targets, Registry>,
    _guards: (Option<SpanExport>, WorkerGuard),
}

impl Log {
    /// Sets the log filter to `default`, unless a filter from the command line or `RUST_LOG` overrides it.
    pub(crate) fn set_filter(&self, default: &str) -> CliResult {
        self.filter.reload(filter(self.flag.as_deref(), default)?).map_err(cannot_start)
    }
}

/// Starts logging. The filter is `flag`, else `RUST_LOG`, else that of `config`.
///
/// A separate thread writes the lines, so that a stalled disk under the log file does not stall the protocol. Also starts to
/// export spans, if the environment names a collector.
pub(crate) fn start(flag: Option<&str>, config: &LogConfig) -> CliResult<Log> {
    let (layer, filter) = reload::Layer::new(filter(flag, &config.filter)?);
    let (writer, guard) = match config.file.clone() {
        Some(path) => non_blocking(RotatingFile {
            file: open_log(&path)?,
            path,
            max_bytes: config.max_bytes,
            is_postponed: false,
        }),
        None => non_blocking(io::stderr()),
    };
    let lines = fmt::layer().with_ansi(false).with_writer(writer);
    let lines = match config.format {
        LogFormat::Text => lines.compact().boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    registry().with(layer).with(lines).try_init().map_err(cannot_start)?;
    Ok(Log { flag: flag.map(str::to_owned), filter, _guards: (SpanExport::from_environment(), guard) })
}

/// A log file that is rotated by size, which the logging library does not support.
///
/// A full file is copied to `NAME.1` and then truncated. It is not renamed, because it may also be open as the
/// process's standard error.
struct RotatingFile {
    file: File,
    path: PathBuf,
    max_bytes: u64,
    is_postponed: bool,
}

impl io::Write for RotatingFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let bytes = self.file.metadata()?.len() + line.len() as u64;
        if bytes > self.max_bytes.saturating_mul(1 + u64::from(self.is_postponed)) {
            // Without room for the copy, the file may take its share, too.
            let copied = std::fs::copy(&self.path, self.path.with_added_extension("1"));
            self.is_postponed = copied.is_err() && !self.is_postponed;
            if !self.is_postponed {
                self.file.set_len(0)?;
            }
        }
        self.file.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Writes lines on a separate thread. Lines are dropped while too many are waiting.
fn non_blocking(output: impl io::Write + Send + 'static) -> (NonBlocking, WorkerGuard) {
    /// Enough for a burst at the most detailed level. The queue's memory is taken in advance: 32 bytes for each line.
    const MAX_WAITING_LINES: usize = 16_384;
    NonBlockingBuilder::default().buffered_lines_limit(MAX_WAITING_LINES).finish(output)
}

/// Starts logging for a user who is watching: to standard error, without timestamps and targets.
pub(crate) fn start_plain(flag: Option<&str>, default: &str) -> CliResult<WorkerGuard> {
    let filter = filter(flag, default)?;
    let (writer, guard) = non_blocking(io::stderr());
    let lines = fmt::layer().compact().with_ansi(false).with_writer(writer);
    registry().with(lines.without_time().with_target(false)).with(filter).try_init().map_err(cannot_start)?;
    Ok(guard)
}

fn filter(flag: Option<&str>, default: &str) -> CliResult<Targets> {
    let environment = env::var("RUST_LOG").ok().filter(|filter| !filter.is_empty());
    parse(flag.or(environment.as_deref()).unwrap_or(default))
}

fn cannot_start(error: impl Display) -> CliError {
    CliError::failed(format!("cannot start logging: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_are_quiet_unless_the_filter_names_them() {
        assert_eq!(quiet_libraries("info"), "info");
        assert_eq!(quiet_libraries("consensusctl::storage=trace"), "consensusctl::storage=trace");
        assert_eq!(
            quiet_libraries("debug"),
            "debug,h2=info,hyper=info,hyper_util=info,tower=info,tonic=info,axum=info"
        );
        let named = quiet_libraries("TRACE, h2::codec=trace");
        assert!(!named.contains("h2=info") && named.contains(",hyper=info"), "{named}");
        for filter in ["info", "debug", "trace,h2=trace"] {
            assert!(parse(filter).is_ok(), "{filter}");
        }
        let spaced = parse("warn, consensusctl::storage=debug,").unwrap();
        assert!(spaced.would_enable("consensusctl::storage", &tracing::Level::DEBUG));
        assert_eq!(spaced.default_level(), Some(tracing::Level::WARN.into()));
        for filter in ["consensusctl=loud", "h2[span]=debug", "[{a=b}]=debug"] {
            assert!(parse(filter).unwrap_err().message.contains("invalid log filter"), "{filter}");
        }
    }
}
