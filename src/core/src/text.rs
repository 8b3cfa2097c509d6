//! Helpers for composing messages, used by all layers.

use std::borrow::Cow;
use std::path::Path;

/// The label of the line on standard error with which the program reports its failure.
pub const ERROR_LABEL: &str = "error";

/// The error that the program has printed to standard error: everything after the first [`ERROR_LABEL`] that begins a
/// line.
pub fn error_message(stderr: &str) -> Option<&str> {
    let mut rest = stderr;
    loop {
        if let Some((ERROR_LABEL, message)) = rest.split_once(": ") {
            return Some(message.trim());
        }
        rest = rest.split_once('\n')?.1;
    }
}

/// Formats a number with its noun, such as `1 index` or `3 indices`.
pub fn counted(count: u64, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

/// Formats items as a list, such as `1, 2, 3`.
pub fn joined(items: impl IntoIterator<Item: ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

/// Formats a path as one word for a shell, quoted if necessary.
pub fn shell_path(path: &Path) -> String {
    shell_word(&path.to_string_lossy())
}

/// Formats a text as one word for a shell, quoted if necessary.
pub fn shell_word(text: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "_@%+=:,./-".contains(c);
    if !text.is_empty() && text.chars().all(plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Whether a character is a control character, or changes the writing direction.
pub fn is_hidden(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces each [hidden](is_hidden) character with the result of `escape`, unless `keep` returns `true` for it.
pub fn escape_hidden(text: &str, keep: fn(char) -> bool, escape: fn(char) -> String) -> Cow<'_, str> {
    let must_escape = |c| is_hidden(c) && !keep(c);
    if !text.chars().any(must_escape) {
        return Cow::Borrowed(text);
    }
    Cow::Owned(text.chars().map(|c| if must_escape(c) { escape(c) } else { c.to_string() }).collect())
}

/// Escapes line breaks and other control characters, so that `text` prints as a single line.
pub fn one_line(text: &str) -> String {
    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    text.chars().map(escape).collect()
}

/// The beginning of a text that a peer may have chosen, as [one line](one_line) of bounded length.
pub fn excerpt(text: &(impl ToString + ?Sized)) -> String {
    /// The maximum length of an excerpt in characters, which is enough for one sentence.
    const MAX_CHARS: usize = 160;
    let beginning: String = text.to_string().chars().take(MAX_CHARS).collect();
    one_line(&beginning)
}

/// The id of a lease as users see it: hexadecimal, as in etcd's tools.
pub fn lease_name(id: i64) -> String {
    let sign = if id < 0 { "-" } else { "" };
    format!("{sign}{:x}", id.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_number_one_has_a_singular_noun() {
        let indices = |count| counted(count, "index", "indices");
        assert_eq!((&*indices(0), &*indices(1), &*indices(2)), ("0 indices", "1 index", "2 indices"));
    }

    #[test]
    fn a_shell_reads_quoted_text_unchanged() {
        for text in ["/plain/path-1", "", "two words", "it's", "$HOME `x` \"y\" \\ *", "ä"] {
            let script = format!("printf %s {}", shell_word(text));
            let shell = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(shell.stdout).unwrap(), text);
        }
    }
}
