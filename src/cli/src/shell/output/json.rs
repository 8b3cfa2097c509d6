//! Quotes large integers in JSON output, so that `jq` and JavaScript do not round them.

use std::fmt::Write as _;

/// The largest integer that `jq` and JavaScript keep exact (RFC 7493, §2.2).
const MAX_EXACT: u128 = (1 << 53) - 1;

/// Turns integers above `MAX_EXACT` into strings. This works on the text, because a `Value` would lose the order of the
/// fields.
pub(super) fn quote_large_integers(json: &str) -> String {
    let mut quoted = String::with_capacity(json.len());
    let mut rest = json;
    while let Some(start) = rest.find(|c| matches!(c, '"' | '-' | '0'..='9')) {
        let (token, after) = rest[start..].split_at(token_length(&rest[start..]));
        let is_large = token.parse::<i128>().is_ok_and(|number| number.unsigned_abs() > MAX_EXACT);
        let quote = if is_large { "\"" } else { "" };
        let _ = write!(quoted, "{}{quote}{token}{quote}", &rest[..start]);
        rest = after;
    }
    quoted + rest
}

/// The length of the string or number at the start, in bytes.
fn token_length(json: &str) -> usize {
    let Some(string) = json.strip_prefix('"') else {
        return json.find(|c| !matches!(c, '0'..='9' | '-' | '+' | '.' | 'e')).unwrap_or(json.len());
    };
    let mut is_escaped = false;
    let end = string.bytes().position(|byte| {
        let ends = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        ends
    });
    end.map_or(json.len(), |end| end + 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_integers_that_would_be_rounded_are_quoted() {
        let same = r#"{"a\"9007199254740992\\":[9007199254740991,0.90071992547409921,1e-7,true,"ä"]"#;
        let quoted = quote_large_integers(&format!(r#"{same},"b":[9007199254740992,-9007199254740992]}}"#));
        assert_eq!(quoted, format!(r#"{same},"b":["9007199254740992","-9007199254740992"]}}"#));
    }
}
