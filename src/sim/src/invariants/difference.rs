//! Names the first field in which two values differ.

use std::fmt::Debug;

/// The maximum number of characters of a value that are shown when a mismatch is reported.
const MAX_SHOWN_CHARS: usize = 80;

/// Describes the first field that differs, such as `Ok.Range.kvs[2].version is 3, but should be 4`. Works on the
/// values' `Debug` output, which has one field on each line.
pub(crate) fn first_difference(found: &impl Debug, expected: &impl Debug) -> String {
    let found = format!("{found:#?}");
    let expected = format!("{expected:#?}");
    // The lines that are open, each with the number of its items that are complete.
    let mut open: Vec<(&str, usize)> = Vec::new();
    let mut lines = (found.lines().map(str::trim), expected.lines().map(str::trim));
    while let (Some(line), Some(right)) = (lines.0.next(), lines.1.next()) {
        if line != right {
            let path: String = open.iter().map(|(line, items)| step(line, *items)).collect();
            let path =
                format!("{path}{}", field(line).map_or_else(String::new, |(name, _)| format!(".{name}")));
            let path = if path.is_empty() { "it" } else { path.trim_start_matches('.') };
            return format!("{path} is {}, but should be {}", value(line, lines.0), value(right, lines.1));
        }
        if is_opening(line) {
            open.push((line, 0));
            continue;
        }
        if is_closing(line) {
            open.pop();
        }
        open.last_mut().into_iter().for_each(|(_, items)| *items += 1);
    }
    "it differs in a way that cannot be shown".to_owned()
}

fn is_opening(line: &str) -> bool {
    line.ends_with(['(', '[', '{'])
}

fn is_closing(line: &str) -> bool {
    line.starts_with([')', ']', '}'])
}

fn field(line: &str) -> Option<(&str, &str)> {
    line.split_once(": ").filter(|(name, _)| name.chars().all(|c| c.is_alphanumeric() || c == '_'))
}

/// Converts a line of `Debug` output that opens a bracket into a segment of a field path, such as `.kvs[2]`.
///
/// If the line opens a list, `items` is used as the index.
fn step(line: &str, items: usize) -> String {
    let name = field(line).map(|(name, _)| name).or(line.strip_suffix('('));
    let position = if line.ends_with('[') { format!("[{items}]") } else { String::new() };
    format!("{}{position}", name.map_or_else(String::new, |name| format!(".{name}")))
}

/// Extracts the value that starts on `line` of pretty-printed text, and shortens it to a single line.
///
/// `rest` yields the following lines. Returns `missing` if `line` only closes a bracket.
fn value<'a>(line: &'a str, rest: impl Iterator<Item = &'a str>) -> String {
    if is_closing(line) {
        return "missing".to_owned();
    }
    let mut depth = usize::from(is_opening(line));
    let inner = rest.map_while(|line| {
        depth = depth.checked_sub(1)? + 1 + usize::from(is_opening(line)) - usize::from(is_closing(line));
        Some(line)
    });
    let lines: Vec<_> = [field(line).map_or(line, |(_, value)| value)].into_iter().chain(inner).collect();
    let text = lines.join(" ").replace("( ", "(").replace(", )", ")").replace(", }", " }");
    let text = text.trim_end_matches(',');
    text.char_indices()
        .nth(MAX_SHOWN_CHARS)
        .map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}

#[cfg(test)]
mod tests {
    use consensusctl_kv::{KeyValue, KvError, RangeResponse, Reply, Response};

    use super::*;

    fn range(versions: &[i64]) -> Response {
        let kvs =
            versions.iter().map(|version| KeyValue { version: *version, ..KeyValue::default() }).collect();
        Response::Range(RangeResponse { revision: 1, kvs, more: false, count: 2 })
    }

    #[test]
    fn the_path_and_both_values_are_named() {
        let wrong = first_difference(&range(&[1, 3]), &range(&[1, 4]));
        assert_eq!(wrong, "Range.kvs[1].version is 3, but should be 4");
        let missing = first_difference(&range(&[1]), &range(&[1, 4]));
        assert!(missing.starts_with("Range.kvs[1] is missing, but should be KeyValue { key:"), "{missing}");
        let refused = first_difference(&Reply::Err(KvError::Compacted), &Reply::Ok(range(&[])));
        assert!(refused.starts_with("it is Err(Compacted), but should be Ok(Range("), "{refused}");
    }
}
