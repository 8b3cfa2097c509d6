//! The text format of transactions.

use bytes::Bytes;
use consensusctl_kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, PutRequest, RangeRequest, TxnOp, TxnRequest,
};

use super::span::span;
use crate::{CliError, CliResult};

/// The `--help` text that describes the syntax of a transaction for `kv txn`.
pub(super) const HELP: &str = "\
A transaction has up to three sections. If all comparisons hold, `then` runs; otherwise `else` does.

  compare
    version colour = 0          # also: create, mod (revisions), value; also: !=, <, >
  then
    put colour blue
    put \"a key\" \"two\\nlines\"     # in quotes: \\n \\t \\\\ \\\" and \\xNN for any byte
    del old/ --prefix
  else
    get colour

The version of a key is the number of writes since it was created, and 0 if there is no such key.

Empty lines and comments, which begin with #, are ignored.

Example:
  printf 'compare\\n version lock = 0\\nthen\\n put lock me\\n' | consensusctl kv txn

The output is the name of the section that ran, then the result of each of its operations.";

/// A section of a transaction in text form: its comparisons, or one of its two branches.
#[derive(Clone, Copy)]
enum TxnSection {
    Compare,
    Then,
    Else,
}

/// Parses a transaction.
///
/// # Errors
/// A usage error with the line number and what is allowed there.
pub(super) fn parse(text: &str) -> CliResult<TxnRequest> {
    let mut txn = TxnRequest::default();
    let mut section = None;
    // Some editors begin a file with a byte order mark.
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    for (number, line) in text.lines().enumerate() {
        let at = |why: String| {
            let error = CliError::usage(format!("transaction, line {}: {why}", number + 1));
            error.hint("`consensusctl kv txn --help` describes the format")
        };
        let words = split(line).map_err(at)?;
        let words: Vec<&[u8]> = words.iter().map(AsRef::as_ref).collect();
        match (words.as_slice(), section) {
            ([], _) => {}
            ([b"compare" | b"compare:"], _) => section = Some(TxnSection::Compare),
            ([b"then" | b"then:"], _) => section = Some(TxnSection::Then),
            ([b"else" | b"else:"], _) => section = Some(TxnSection::Else),
            (words, Some(TxnSection::Compare)) => txn.compare.push(compare(words).map_err(at)?),
            (words, Some(TxnSection::Then)) => txn.success.push(operation(words).map_err(at)?),
            (words, Some(TxnSection::Else)) => txn.failure.push(operation(words).map_err(at)?),
            (_, None) => return Err(at("begin with a section: compare, then or else".to_owned())),
        }
    }
    if txn.success.is_empty() && txn.failure.is_empty() {
        return Err(CliError::usage("the transaction does nothing: both `then` and `else` are empty")
            .hint("`consensusctl kv txn --help` describes the format"));
    }
    Ok(txn)
}

fn compare(words: &[&[u8]]) -> Result<Compare, String> {
    let [what, key, relation, target] = words else {
        return Err("write a comparison as: version|create|mod|value KEY =|!=|<|> TARGET".to_owned());
    };
    let result = match *relation {
        b"=" => CompareResult::Equal,
        b"!=" => CompareResult::NotEqual,
        b"<" => CompareResult::Less,
        b">" => CompareResult::Greater,
        other => return Err(format!("unknown relation {:?}; use =, !=, < or >", show(other))),
    };
    let number = || {
        let text = std::str::from_utf8(target).ok();
        let number = text.and_then(|text| text.parse::<i64>().ok());
        number.ok_or_else(|| format!("{:?} must be a number", show(target)))
    };
    let target = match *what {
        b"version" => CompareTarget::Version(number()?),
        b"create" => CompareTarget::Create(number()?),
        b"mod" => CompareTarget::Mod(number()?),
        b"value" => CompareTarget::Value(copy(target)),
        other => {
            return Err(format!("cannot compare {:?}; use version, create, mod or value", show(other)));
        }
    };
    Ok(Compare { result, target, key: copy(key), range_end: Bytes::new() })
}

fn operation(words: &[&[u8]]) -> Result<TxnOp, String> {
    Ok(match words {
        [b"put", key, value] => {
            TxnOp::Put(PutRequest { key: copy(key), value: copy(value), ..Default::default() })
        }
        [b"get", key] => get(key, false),
        [b"get", key, b"--prefix"] | [b"get", b"--prefix", key] => get(key, true),
        [b"del", key] => delete(key, false),
        [b"del", key, b"--prefix"] | [b"del", b"--prefix", key] => delete(key, true),
        [b"put", ..] => return Err("write a put as: put KEY VALUE".to_owned()),
        [b"get", ..] => return Err("write a read as: get KEY [--prefix]".to_owned()),
        [b"del", ..] => return Err("write a deletion as: del KEY [--prefix]".to_owned()),
        [other, ..] => {
            return Err(format!("unknown operation {:?}; use put, get or del", show(other)));
        }
        [] => unreachable!("empty lines were skipped"),
    })
}

fn get(key: &[u8], prefix: bool) -> TxnOp {
    let (key, range_end) = span(copy(key), prefix);
    TxnOp::Range(RangeRequest { key, range_end, ..Default::default() })
}

fn delete(key: &[u8], prefix: bool) -> TxnOp {
    let (key, range_end) = span(copy(key), prefix);
    TxnOp::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
}

fn copy(word: &[u8]) -> Bytes {
    Bytes::copy_from_slice(word)
}

fn show(word: &[u8]) -> String {
    String::from_utf8_lossy(word).into_owned()
}

/// Splits a line into words, without the comment at its end.
fn split(line: &str) -> Result<Vec<Vec<u8>>, String> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while !rest.is_empty() && !rest.starts_with('#') {
        let (word, after) = if let Some(quoted) = rest.strip_prefix('"') {
            unquote(quoted)?
        } else {
            let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
            (rest.as_bytes()[..end].to_vec(), &rest[end..])
        };
        if !after.is_empty() && !after.starts_with(char::is_whitespace) {
            return Err("a space must follow a closing quote".to_owned());
        }
        words.push(word);
        rest = after.trim_start();
    }
    Ok(words)
}

/// Parses a quoted word from after its opening quote. Returns the word and the text after its closing quote.
fn unquote(text: &str) -> Result<(Vec<u8>, &str), String> {
    let mut word = Vec::new();
    let mut chars = text.char_indices();
    while let Some((at, char)) = chars.next() {
        match char {
            '"' => return Ok((word, &text[at + 1..])),
            '\\' => match chars.next().map(|(_, escape)| escape) {
                Some('n') => word.push(b'\n'),
                Some('t') => word.push(b'\t'),
                Some('\\') => word.push(b'\\'),
                Some('"') => word.push(b'"'),
                Some('x') => {
                    let digits: String = chars
                        .by_ref()
                        .take(2)
                        .map(|(_, digit)| digit)
                        .filter(char::is_ascii_hexdigit)
                        .collect();
                    let byte = u8::from_str_radix(&digits, 16).ok().filter(|_| digits.len() == 2);
                    word.push(byte.ok_or_else(|| format!("\\x{digits} must have two hexadecimal digits"))?);
                }
                other => {
                    let other = other.map_or_else(String::new, String::from);
                    return Err(format!("unknown escape \\{other}; use \\n \\t \\\\ \\\" or \\xNN"));
                }
            },
            other => word.extend_from_slice(other.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    Err("a closing quote is missing".to_owned())
}
