//! Users, roles and permissions: the same calls as JSON to etcd, a node, and a gateway to replicas of which one is
//! Byzantine.

use serde_json::Value;

use super::beside_etcd;
use super::json::{HttpResponse, post_as, wait_until_served};

/// The principal of each call, its path and its body, in their order. Keys are in base64: `a` is `YQ==`, `b` is `Yg==`,
/// `c` is `Yw==`.
pub(super) const CALLS: &[(&str, &str, &str)] = &[
    ("", "auth/authenticate", r#"{"name":"root","password":"r"}"#),
    ("", "auth/enable", "{}"),
    ("", "auth/user/add", r#"{"name":"","password":"x"}"#),
    ("", "auth/user/add", r#"{"name":"root","password":"r"}"#),
    ("", "auth/user/add", r#"{"name":"root","password":"r"}"#),
    ("", "auth/enable", "{}"),
    ("", "auth/user/grant", r#"{"user":"root","role":"root"}"#),
    ("", "auth/user/grant", r#"{"user":"root","role":"none"}"#),
    ("", "auth/user/grant", r#"{"user":"none","role":"root"}"#),
    ("", "auth/user/add", r#"{"name":"alice","password":"a"}"#),
    ("", "auth/user/add", r#"{"name":"bob","options":{"no_password":true}}"#),
    ("", "auth/role/add", r#"{"name":""}"#),
    ("", "auth/role/add", r#"{"name":"shop"}"#),
    ("", "auth/role/add", r#"{"name":"shop"}"#),
    ("", "auth/role/grant", r#"{"name":"none","perm":{"key":"YQ=="}}"#),
    ("", "auth/role/grant", r#"{"name":"shop","perm":{"permType":"READ","key":"YQ==","range_end":"Yg=="}}"#),
    (
        "",
        "auth/role/grant",
        r#"{"name":"shop","perm":{"permType":"READWRITE","key":"Yg==","range_end":"Yw=="}}"#,
    ),
    ("", "auth/role/grant", r#"{"name":"shop","perm":{"permType":2,"key":"ZA=="}}"#),
    ("", "auth/role/get", r#"{"role":"shop"}"#),
    ("", "auth/role/get", r#"{"role":"none"}"#),
    ("", "auth/role/revoke", r#"{"role":"shop","key":"ZA=="}"#),
    ("", "auth/role/revoke", r#"{"role":"shop","key":"ZA=="}"#),
    ("", "auth/role/list", "{}"),
    ("", "auth/user/grant", r#"{"user":"alice","role":"shop"}"#),
    ("", "auth/user/grant", r#"{"user":"alice","role":"shop"}"#),
    ("", "auth/user/get", r#"{"name":"alice"}"#),
    ("", "auth/user/get", r#"{"name":"none"}"#),
    ("", "auth/user/list", "{}"),
    ("", "kv/put", r#"{"key":"YQ==","value":"MQ=="}"#),
    ("", "auth/enable", "{}"),
    // Authentication is enabled from here on.
    ("", "kv/range", r#"{"key":"YQ=="}"#),
    ("", "kv/put", r#"{"key":"YQ==","value":"Mg=="}"#),
    ("", "auth/user/list", "{}"),
    ("nonsense", "kv/range", r#"{"key":"YQ=="}"#),
    ("", "auth/authenticate", r#"{"name":"alice","password":"b"}"#),
    ("", "auth/authenticate", r#"{"name":"none","password":"a"}"#),
    ("alice", "kv/range", r#"{"key":"YQ=="}"#),
    ("alice", "kv/range", r#"{"key":"YQ==","serializable":true}"#),
    ("alice", "kv/range", r#"{"key":"YQ==","range_end":"Yw=="}"#),
    ("alice", "kv/range", r#"{"key":"YQ==","range_end":"ZA=="}"#),
    ("alice", "kv/range", r#"{"key":"YQ==","range_end":"AA=="}"#),
    ("alice", "kv/put", r#"{"key":"YQ==","value":"Mg=="}"#),
    ("alice", "kv/put", r#"{"key":"Yg==","value":"Mg=="}"#),
    ("alice", "kv/deleterange", r#"{"key":"Yg==","prev_kv":true}"#),
    ("alice", "kv/deleterange", r#"{"key":"YQ=="}"#),
    (
        "alice",
        "kv/txn",
        r#"{"compare":[{"key":"YQ==","target":"VERSION","version":"1"}],"success":[{"request_range":{"key":"Yg=="}}]}"#,
    ),
    (
        "alice",
        "kv/txn",
        r#"{"success":[{"request_range":{"key":"Yg=="}}],"failure":[{"request_range":{"key":"Yw=="}}]}"#,
    ),
    ("alice", "auth/user/get", r#"{"name":"alice"}"#),
    ("alice", "auth/user/get", r#"{"name":"root"}"#),
    ("alice", "auth/role/get", r#"{"role":"shop"}"#),
    ("alice", "auth/role/get", r#"{"role":"root"}"#),
    ("alice", "auth/user/add", r#"{"name":"eve","password":"e"}"#),
    ("alice", "auth/disable", "{}"),
    ("root", "kv/range", r#"{"key":"YQ==","range_end":"AA=="}"#),
    ("root", "auth/user/delete", r#"{"name":"root"}"#),
    ("root", "auth/user/revoke", r#"{"name":"root","role":"root"}"#),
    ("root", "auth/role/delete", r#"{"role":"root"}"#),
    ("root", "auth/user/revoke", r#"{"name":"alice","role":"none"}"#),
    ("root", "auth/user/revoke", r#"{"name":"alice","role":"shop"}"#),
    ("alice", "kv/range", r#"{"key":"YQ=="}"#),
    ("root", "auth/user/grant", r#"{"user":"alice","role":"shop"}"#),
    ("alice", "kv/range", r#"{"key":"YQ==","count_only":true}"#),
    ("root", "auth/role/delete", r#"{"role":"shop"}"#),
    ("root", "auth/user/get", r#"{"name":"alice"}"#),
    ("root", "auth/user/delete", r#"{"name":"none"}"#),
    ("root", "auth/disable", "{}"),
    ("", "kv/range", r#"{"key":"YQ=="}"#),
    ("", "auth/disable", "{}"),
];

/// Logs in to a server, and returns the token. A change of the users makes some tokens of etcd invalid, so this is done
/// for each call.
fn log_in(address: &str, name: &str) -> Option<String> {
    if name.is_empty() || name == "nonsense" {
        return Some(name.to_owned()).filter(|name| !name.is_empty());
    }
    let body = format!(r#"{{"name":"{name}","password":"{}"}}"#, &name[..1]);
    let (status, lines) = post_as(None, address, "/v3/auth/authenticate", &body, 1);
    assert_eq!(status, 200, "{name} at {address}: {lines:?}");
    Some(lines[0]["token"].as_str().unwrap().to_owned())
}

pub(super) fn call(address: &str, (user, path, body): (&str, &str, &str)) -> HttpResponse {
    let token = log_in(address, user);
    let (status, mut lines) = post_as(token.as_deref(), address, &format!("/v3/{path}"), body, usize::MAX);
    for line in &mut lines {
        if let Value::Object(fields) = line {
            fields.remove("token");
        }
    }
    (status, lines)
}

#[test]
fn users_can_do_what_they_can_in_etcd() {
    beside_etcd(|etcd, ours| {
        wait_until_served(etcd);
        for (_, address) in ours {
            wait_until_served(address);
        }
        for one in CALLS {
            let expected = call(etcd, *one);
            for (name, address) in ours {
                assert_eq!(call(address, *one), expected, "{one:?} to the {name}");
            }
        }
    });
}
