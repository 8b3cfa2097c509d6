//! Calls over plain HTTP. `tests/interop/compare_with_etcd` compares the format with etcd's.

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::rig::{TIMEOUT, client, http, put, start};

async fn post(address: &str, path: &str, body: &Value) -> (u16, Value) {
    let (status, body) = http(address, &format!("POST {path}"), &body.to_string()).await;
    (status, serde_json::from_str(&body).unwrap_or(Value::String(body)))
}

#[tokio::test]
async fn calls_take_and_return_json() {
    let node = start(false).await;
    let (status, put) = post(&node.address, "/v3/kv/put", &json!({"key": "Zm9v", "value": "YmFy"})).await;
    assert_eq!((status, &put["header"]["revision"]), (200, &json!("2")), "{put}");
    let (_, range) = post(&node.address, "/v3beta/kv/range", &json!({"key": "Zm9v", "limit": 1})).await;
    let kv =
        json!({"key": "Zm9v", "create_revision": "2", "mod_revision": "2", "version": "1", "value": "YmFy"});
    assert_eq!((&range["kvs"], &range["count"]), (&json!([kv]), &json!("1")));
    let (_, members) = post(&node.address, "/v3/cluster/member/list", &json!({})).await;
    assert_eq!(members["members"][0]["clientURLs"], json!([format!("http://{}", node.address)]));
}

#[tokio::test]
async fn errors_have_etcds_code_and_an_http_status() {
    let node = start(false).await;
    let key = "key is not provided";
    let base64 = "invalid base64: Invalid symbol 33, offset 0.";
    for (path, body, expected, code, text) in [
        ("/v3/kv/range", "", 400, 3, format!("etcdserver: {key}")),
        ("/v3/lease/revoke", r#"{"ID": 5}"#, 404, 5, "etcdserver: requested lease not found".to_owned()),
        ("/v3/kv/range", r#"{"key": "!"}"#, 400, 3, format!("{base64} at line 1 column 11")),
        ("/v3/kv/range", r#"{"key": "#, 400, 3, "EOF while parsing a value at line 1 column 8".to_owned()),
    ] {
        let (status, answer) = http(&node.address, &format!("POST {path}"), body).await;
        let answer: Value = serde_json::from_str(&answer).unwrap();
        assert_eq!((status, answer), (expected, json!({"error": text, "message": text, "code": code})));
    }
    let large = json!({"key": "Zm9v", "value": "A".repeat(2_200_000)});
    let (status, answer) = post(&node.address, "/v3/kv/put", &large).await;
    assert_eq!((status, &answer["message"]), (400, &json!("etcdserver: request is too large")));
    assert_eq!(http(&node.address, "GET /v3/kv/range", "").await.0, 405);
}

#[tokio::test]
async fn foreign_web_pages_are_refused_whatever_they_call() {
    let node = start(false).await;
    let own = format!("http://{}", node.address);
    for (path, body) in [("/v3/kv/put", r#"{"key": "Zm9v"}"#), ("/etcdserverpb.KV/Put", "")] {
        for (origin, is_allowed) in [("http://example.org", false), (&own, true)] {
            let call = format!("POST {path}\nOrigin: {origin}\r\n");
            let (status, answer) = http(&node.address, &call, body).await;
            assert_eq!(status != 403, is_allowed, "{path} from {origin}: {answer}");
        }
    }
}

#[tokio::test]
async fn a_call_ends_with_an_error_when_its_time_is_over() {
    let node = start(false).await;
    let lock = json!({"name": "bG9jaw==", "lease": "0"});
    assert_eq!(post(&node.address, "/v3/lock/lock", &lock).await.0, 200);
    let (status, answer) =
        http(&node.address, "POST /v3/lock/lock\nGrpc-Timeout: 100m\r\n", &lock.to_string()).await;
    assert_eq!((status, answer.contains("deadline exceeded")), (504, true), "{answer}");
}

#[tokio::test]
async fn a_watch_returns_lines_for_as_long_as_its_client_reads() {
    let node = start(false).await;
    let client = client(&node).await;
    let mut stream = TcpStream::connect(&node.address).await.unwrap();
    let body = r#"{"create_request": {"key": "YQ=="}}"#;
    let head = format!("POST /v3/watch HTTP/1.0\r\nContent-Length: {}\r\n\r\n", body.len());
    stream.write_all((head + body).as_bytes()).await.unwrap();
    let mut lines = BufReader::new(stream).lines();
    let mut next = async || -> Value {
        loop {
            let line = tokio::time::timeout(TIMEOUT, lines.next_line()).await.unwrap().unwrap().unwrap();
            if let Ok(object @ Value::Object(_)) = serde_json::from_str(&line) {
                return object;
            }
        }
    };
    assert_eq!(next().await["result"]["created"], json!(true));
    client.put(put("a", "1")).await.unwrap();
    assert_eq!(next().await["result"]["events"][0]["kv"]["value"], json!("MQ=="));
}
