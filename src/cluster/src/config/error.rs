//! Errors in a configuration file.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

use toml::Spanned;

/// An error in a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// The path as given by the user.
    pub file: PathBuf,
    /// The line number, starting at 1.
    pub line: Option<usize>,
    /// The problem, without the file and line.
    pub message: String,
    /// How to fix the problem, if known.
    pub hint: Option<String>,
}

impl ConfigError {
    pub(super) fn new(file: &Path, message: String) -> Self {
        Self { file: file.to_owned(), line: None, message, hint: None }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.file.display())?;
        if let Some(line) = self.line {
            write!(f, ":{line}")?;
        }
        write!(f, ": {}", self.message)
    }
}

impl std::error::Error for ConfigError {}

/// An error at a position in the text.
pub(super) struct ParseError {
    pub(super) at: Option<Range<usize>>,
    pub(super) message: String,
    pub(super) hint: Option<String>,
}

pub(super) fn error_at<T>(value: &Spanned<T>, message: impl Into<String>) -> ParseError {
    ParseError { at: Some(value.span()), message: message.into(), hint: None }
}

/// Converts an error of the TOML parser in `text` into a `ParseError`.
///
/// If a value has missing or superfluous quotes, a specific explanation replaces the parser's message, because these
/// are the most frequent mistakes.
pub(super) fn not_valid(text: &str, error: &toml::de::Error) -> ParseError {
    let value = error.span().and_then(|at| value_at(text, at.start));
    let message = value.and_then(misquoted).unwrap_or_else(|| error.message().to_owned());
    ParseError { at: error.span(), message, hint: None }
}

/// Returns the value of the `key = value` line that contains byte offset `at`. Returns `None` unless `at` lies after
/// the `=`.
fn value_at(text: &str, at: usize) -> Option<&str> {
    let start = text.get(..at)?.rfind('\n').map_or(0, |end| end + 1);
    let line = text[start..].lines().next()?;
    let (key, value) = line.split_once('=')?;
    (at > start + key.len()).then(|| value.split('#').next().unwrap_or(value).trim())
}

/// Suggests a correction for a TOML value that has missing or superfluous quotes, or a misspelled boolean such as
/// `yes`.
fn misquoted(value: &str) -> Option<String> {
    let is_valid = |value: &str| format!("x = {value}").parse::<toml::Table>().is_ok();
    if let Some(inner) = value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        let is_text = inner.parse::<i64>().is_err() && inner.parse::<bool>().is_err();
        return (!is_text).then(|| format!("{value} is text here: write {inner}, without quotes"));
    }
    match value {
        "yes" | "on" => Some(format!("write `true` instead of `{value}`")),
        "no" | "off" => Some(format!("write `false` instead of `{value}`")),
        _ => {
            let quoted = format!("\"{value}\"");
            let is_word = !value.starts_with(['[', '{', '"', '\'']);
            (is_word && !is_valid(value) && is_valid(&quoted)).then(|| format!("text needs quotes: {quoted}"))
        }
    }
}
