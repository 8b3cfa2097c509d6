//! The same calls to etcd, a node and a gateway over plain HTTP, with JSON.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use serde_json::Value;

use super::beside_etcd;
use crate::support::{TIMEOUT, eventually};

/// The paths and bodies of calls, in their order. The keys are `foo` and `fop`.
pub(super) const CALLS: &[(&str, &str)] = &[
    ("kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#),
    ("kv/put", r#"{"key":"Zm9w","value":"YmFy","prev_kv":true}"#),
    ("kv/put", r#"{"key":"Zm9v","value":"YmF6","prevKv":true}"#),
    ("kv/range", r#"{"key":"Zm9v"}"#),
    (
        "kv/range",
        r#"{"key":"Zg==","range_end":"Zw==","limit":"1","sort_order":"DESCEND","sort_target":"MOD"}"#,
    ),
    ("kv/range", r#"{"key":"Zg==","rangeEnd":"Zw==","limit":1,"sort_order":2,"not_a_field":[1]}"#),
    ("kv/range", r#"{"key":"Zg==","range_end":"Zw==","count_only":true}"#),
    ("kv/range", r#"{"key":"Zm9v","revision":"99"}"#),
    ("kv/range", ""),
    ("kv/range", "{}"),
    ("kv/range", r#"{"key":"Zm9v"} and more"#),
    (
        "kv/txn",
        r#"{"compare":[{"key":"Zm9v","target":"VERSION","version":"2"}],
        "success":[{"request_range":{"key":"Zm9v"}},{"request_put":{"key":"Zm9v","value":"MQ=="}}]}"#,
    ),
    (
        "kv/txn",
        r#"{"compare":[{"key":"Zm9v","result":"GREATER","target":"CREATE","create_revision":"9"}],
        "failure":[{"request_delete_range":{"key":"Zm9w","prev_kv":true}}]}"#,
    ),
    ("kv/deleterange", r#"{"key":"bm9uZQ=="}"#),
    ("kv/compaction", r#"{"revision":"3"}"#),
    ("kv/compaction", r#"{"revision":"3"}"#),
    ("lease/grant", r#"{"TTL":"5000","ID":"7"}"#),
    ("lease/grant", r#"{"TTL":"5000","ID":"7"}"#),
    ("kv/put", r#"{"key":"Zm9w","value":"YmFy","lease":"7"}"#),
    ("lease/keepalive", r#"{"ID":"7"}{"ID":8}"#),
    ("lease/leases", "{}"),
    ("kv/lease/leases", "{}"),
    ("lease/revoke", r#"{"ID":"7"}"#),
    ("kv/lease/revoke", r#"{"ID":"7"}"#),
    ("kv/lease/timetolive", r#"{"ID":"7"}"#),
    ("election/leader", r#"{"name":"Zm9v"}"#),
    ("kv/nothing", "{}"),
];

/// Bodies that are not valid requests for a range. The texts of the errors come from the parsers, so they differ.
const INVALID: &[&str] = &[
    "{",
    "[]",
    "1",
    "null,",
    r#"{"key":1}"#,
    r#"{"key":"!"}"#,
    r#"{"key":"Zm9v","limit":"x"}"#,
    r#"{"sort_order":"FOO"}"#,
];

/// The HTTP status of a response, and the lines of its body.
pub(crate) type HttpResponse = (u16, Vec<Value>);

/// Calls a path. If the response is a stream that does not end by itself, only its first lines are read.
fn post(address: &str, path: &str, body: &str, lines: usize) -> HttpResponse {
    post_as(None, address, path, body, lines)
}

/// Calls a path, with a user's token if one is given. Of an endless stream, only the first lines are read.
pub(crate) fn post_as(
    token: Option<&str>,
    address: &str,
    path: &str,
    body: &str,
    lines: usize,
) -> HttpResponse {
    let authorization = token.map_or(String::new(), |token| format!("Authorization: {token}\r\n"));
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    // In this version of HTTP, the response is not divided into chunks, and ends with the connection.
    let length = body.len();
    let request = format!("POST {path} HTTP/1.0\r\n{authorization}Content-Length: {length}\r\n\r\n{body}");
    // In one piece: a server that refuses the call may close the connection before the rest arrives, and that resets
    // it.
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = BufReader::new(stream);
    let mut first = String::new();
    response.read_line(&mut first).unwrap();
    let status = first.split(' ').nth(1).unwrap().parse().unwrap();
    let mut received = response.by_ref().lines().map(Result::unwrap);
    assert!(received.by_ref().any(|line| line.is_empty()), "the headers end with an empty line");
    let parse = |line: String| serde_json::from_str(&line).unwrap_or(Value::Null);
    (status, received.take(lines).map(parse).map(without_ids).collect())
}

/// Leaves out what always differs: the ids of the cluster and the member, and the term.
fn without_ids(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            fields.retain(|name, _| !["cluster_id", "member_id", "raft_term"].contains(&name.as_str()));
            fields.values_mut().for_each(|field| *field = without_ids(field.take()));
        }
        Value::Array(values) => values.iter_mut().for_each(|value| *value = without_ids(value.take())),
        _ => {}
    }
    value
}

pub(crate) fn wait_until_served(address: &str) {
    eventually(&format!("{address} serves"), || {
        TcpStream::connect(address).ok()?;
        (post(address, "/v3/kv/range", r#"{"key":"YQ=="}"#, 1).0 == 200).then_some(())
    });
}

#[test]
fn calls_with_json_have_the_same_answers() {
    beside_etcd(|etcd, ours| {
        wait_until_served(etcd);
        for (name, address) in ours {
            wait_until_served(address);
            for prefix in ["/v3", "/v3beta"] {
                let range = post(address, &format!("{prefix}/kv/range"), r#"{"key":"YQ=="}"#, 1);
                assert_eq!(range.0, 200, "{name}: {range:?}");
            }
        }
        for (path, body) in CALLS {
            let path = format!("/v3/{path}");
            let expected = post(etcd, &path, body, usize::MAX);
            for (name, address) in ours {
                assert_eq!(post(address, &path, body, usize::MAX), expected, "{path} {body} to the {name}");
            }
        }
        for body in INVALID {
            let code = |address| {
                let (status, lines) = post(address, "/v3/kv/range", body, 1);
                (status, lines[0]["code"].clone())
            };
            for (name, address) in ours {
                assert_eq!(code(address), code(etcd), "{body} to the {name}");
            }
        }
        let watch =
            r#"{"create_request":{"key":"Zg==","range_end":"Zw==","start_revision":"4","prev_kv":true}}"#;
        let expected = post(etcd, "/v3/watch", watch, 2);
        assert!(expected.1[1]["result"]["events"].is_array(), "{expected:?}");
        for (name, address) in ours {
            assert_eq!(post(address, "/v3/watch", watch, 2), expected, "the watch of the {name}");
        }
    });
}
