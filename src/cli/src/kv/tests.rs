use std::io::{self, Write};
use std::sync::{Arc, Mutex};

use clap::Parser;
use consensusctl_cluster::Access;
use consensusctl_kv::{CompareResult, CompareTarget, TxnOp};
use consensusctl_node::NodeConfig;
use consensusctl_server::Node;

use super::*;
use crate::{Exit, Format};

struct Served {
    address: String,
    _node: Node,
    _data: tempfile::TempDir,
}

/// Starts the only member of a cluster.
async fn start() -> Served {
    let data = tempfile::tempdir().unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let config =
        NodeConfig::bootstrap::<consensusctl_raft::Raft>(std::slice::from_ref(&address), data.path())
            .unwrap()
            .remove(0);
    let clients = config.clients;
    let node =
        (consensusctl_protocols::raft().start)(config, consensusctl_server::StoreLimits::default()).unwrap();
    tokio::spawn(consensusctl_server::serve(&node, clients, listener, std::future::pending()));
    Served { address, _node: node, _data: data }
}

fn prefix(key: &'static [u8]) -> (Vec<u8>, Vec<u8>) {
    let (key, end) = span(Bytes::from_static(key), true);
    (key.to_vec(), end.to_vec())
}

/// As in etcd's own tools: an empty prefix matches everything, and a prefix of 0xff bytes has no end.
#[test]
fn a_prefix_is_the_range_up_to_the_next_key_that_does_not_begin_with_it() {
    assert_eq!(prefix(b"ab"), (b"ab".to_vec(), b"ac".to_vec()));
    assert_eq!(prefix(b"a\xff\xff"), (b"a\xff\xff".to_vec(), b"b".to_vec()));
    assert_eq!(prefix(b"\xff"), (b"\xff".to_vec(), b"\0".to_vec()));
    assert_eq!(prefix(b""), (b"\0".to_vec(), b"\0".to_vec()));
}

#[test]
fn a_byte_order_mark_and_windows_line_ends_are_ignored() {
    let plain = "compare\n version lock = 0\nthen\n put lock me\nelse\n get lock\n";
    let windows = format!("\u{feff}{}", plain.replace('\n', "\r\n"));
    let wanted = txn_text::parse(plain).unwrap();
    assert_eq!(txn_text::parse(&windows).unwrap(), wanted);
    assert_eq!(txn_text::parse(windows.trim_end_matches('\n')).unwrap(), wanted);
}

#[test]
fn a_value_is_the_argument_as_it_is_or_else_standard_input() {
    let read = |word: Option<&str>| value_of(word.map(OsString::from), &b"typed\n\xff"[..]).unwrap();
    let existing_file = concat!("@", env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    for word in ["a word", "", "-", "@-", "@@handle", "@/no/such/file", existing_file] {
        assert_eq!(read(Some(word)), word);
    }
    assert_eq!(read(None), &b"typed\n\xff"[..]);
    let endless = value_of(None, io::repeat(b'x')).unwrap_err();
    assert_eq!(endless.message, "standard input is larger than 10 MiB, which no cluster accepts");
}

#[test]
fn a_transaction_is_parsed_from_text() {
    let text = "compare\n  version lock = 0 # free\n  value \"a key\" != \"x\\x00\\n\"\n\nthen\n  put lock me\n  \
                del old/ --prefix\nelse\n  get lock\n";
    let txn = txn_text::parse(text).unwrap();
    assert_eq!(txn.compare.len(), 2);
    assert_eq!(txn.compare[0].target, CompareTarget::Version(0));
    assert_eq!(txn.compare[1].key, "a key");
    assert_eq!(txn.compare[1].result, CompareResult::NotEqual);
    assert_eq!(txn.compare[1].target, CompareTarget::Value(Bytes::from_static(b"x\0\n")));
    let TxnOp::Put(put) = &txn.success[0] else { panic!("{:?}", txn.success) };
    assert_eq!((&put.key[..], &put.value[..]), (&b"lock"[..], &b"me"[..]));
    let TxnOp::DeleteRange(delete) = &txn.success[1] else { panic!("{:?}", txn.success) };
    assert_eq!((&delete.key[..], &delete.range_end[..]), (&b"old/"[..], &b"old0"[..]));
    assert!(matches!(&txn.failure[..], [TxnOp::Range(range)] if range.key == "lock"));
}

#[test]
fn mistakes_in_a_transaction_are_reported_with_their_line() {
    for (text, line, words) in [
        ("put a b\n", 1, "begin with a section"),
        ("then\n\n pt a b\n", 3, "unknown operation \"pt\""),
        ("compare\n version a ~ 1\nthen\n put a b\n", 2, "unknown relation \"~\""),
        ("compare\n version a = x\nthen\n put a b\n", 2, "\"x\" must be a number"),
        ("compare\n size a = 1\n", 2, "cannot compare \"size\""),
        ("then\n put \"a b\n", 2, "closing quote is missing"),
        ("then\n put \"a\"b c\n", 2, "a space must follow"),
        ("then\n put \"\\x1\" b\n", 2, "two hexadecimal digits"),
        ("then\n put \"\\q\" b\n", 2, "unknown escape \\q"),
        ("then\n put a\n", 2, "write a put as: put KEY VALUE"),
    ] {
        let error = txn_text::parse(text).unwrap_err();
        assert_eq!(error.exit, Exit::Usage, "{text:?}");
        assert!(error.message.contains(&format!("line {line}:")), "{text:?}: {}", error.message);
        assert!(error.message.contains(words), "{text:?}: {}", error.message);
    }
    assert!(txn_text::parse("compare\n version a = 1\n").unwrap_err().message.contains("does nothing"));
}

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    kv: KvArgs,
}

/// A writer whose content the test can read afterwards.
#[derive(Clone, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs a command and returns its results.
async fn kv(endpoint: &str, format: Format, args: &[&str]) -> Result<String, CliError> {
    let results = Buffer::default();
    let mut out = Output::to(format, Box::new(results.clone()), Box::new(io::sink()));
    let line = CommandLine::try_parse_from([&["kv"], args].concat()).unwrap();
    line.kv.run(&Connector::to_any_node(vec![endpoint.to_owned()], Access::default()), &mut out).await?;
    let results = results.0.lock().unwrap().clone();
    Ok(String::from_utf8(results).unwrap())
}

#[tokio::test]
async fn keys_are_written_read_and_deleted() {
    let node = start().await;
    let table = async |args: &[&str]| kv(&node.address, Format::Table, args).await;
    assert_eq!(table(&["put", "u/1", "ann"]).await.unwrap(), "OK\n");
    assert_eq!(table(&["put", "u/2", "a b"]).await.unwrap(), "OK\n");
    assert_eq!(table(&["put", "offset", "--", "-3"]).await.unwrap(), "OK\n");
    assert_eq!(table(&["get", "u/1"]).await.unwrap(), "ann\n");
    assert_eq!(table(&["get", "offset", "--serializable"]).await.unwrap(), "-3\n");
    assert_eq!(table(&["get", "--prefix", "u/"]).await.unwrap(), "u/1 ann\nu/2 a b\n");
    assert_eq!(table(&["get", "--prefix", "u/", "--revision", "2"]).await.unwrap(), "u/1 ann\n");
    assert_eq!(table(&["get", "--prefix", "none"]).await.unwrap(), "");
    assert_eq!(table(&["get", "--prefix", "u/", "--keys-only"]).await.unwrap(), "u/1\nu/2\n");
    assert_eq!(table(&["get", "--prefix", "u/", "--limit", "1"]).await.unwrap(), "u/1 ann\n");
    assert_eq!(table(&["get", "--prefix", "", "--count-only"]).await.unwrap(), "3\n");
    assert_eq!(table(&["del", "--prefix", "u/"]).await.unwrap(), "2\n");
    let missing = table(&["get", "u/1"]).await.unwrap_err();
    assert_eq!((missing.exit, &*missing.message), (Exit::Failed, "key not found: \"u/1\""));
    let refused = table(&["get", "offset", "--revision", "99"]).await.unwrap_err();
    assert_eq!(refused.exit, Exit::Failed);
    assert!(refused.message.contains("required revision is a future revision"), "{refused}");
}

#[tokio::test]
async fn json_has_text_as_text_and_other_bytes_as_base64() {
    let node = start().await;
    let client = Client::connect(&[&node.address], Options::default()).await.unwrap();
    let value = Bytes::from_static(b"\xff\x00");
    client.put(PutRequest { key: "k".into(), value, ..Default::default() }).await.unwrap();
    let json = async |args: &[&str]| {
        let results = kv(&node.address, Format::Json, args).await.unwrap();
        serde_json::from_str::<serde_json::Value>(&results).unwrap()
    };
    let expected = serde_json::json!({
        "key": "k", "value_base64": "/wA=", "create_revision": 2, "mod_revision": 2, "version": 1, "revision": 2,
    });
    assert_eq!(json(&["get", "k"]).await, expected);
    assert_eq!(json(&["put", "k", "x"]).await, serde_json::json!({ "revision": 3 }));
    assert_eq!(json(&["get", "--prefix", ""]).await["kvs"][0]["value"], "x");
    assert_eq!(
        json(&["get", "--prefix", "", "--keys-only"]).await,
        serde_json::json!({
            "revision": 3, "count": 1, "more": false,
            "kvs": [{ "key": "k", "create_revision": 2, "mod_revision": 3, "version": 2 }],
        })
    );
    assert_eq!(
        json(&["get", "--prefix", "", "--count-only"]).await,
        serde_json::json!({ "revision": 3, "count": 1 })
    );
    assert_eq!(json(&["del", "k"]).await, serde_json::json!({ "revision": 4, "deleted": 1 }));
}

#[tokio::test]
async fn a_transaction_prints_the_section_that_ran_and_its_results() {
    let node = start().await;
    let client = Client::connect(&[&node.address], Options::default()).await.unwrap();
    let text = "compare\n version lock = 0\nthen\n put lock me\n get lock\n del none\nelse\n get lock\n";
    for expected in ["then\nOK\nlock me\n0\n", "else\nlock me\n"] {
        let results = Buffer::default();
        let mut out = Output::to(Format::Table, Box::new(results.clone()), Box::new(io::sink()));
        print::txn(&mut out, &client.txn(txn_text::parse(text).unwrap()).await.unwrap()).unwrap();
        assert_eq!(*results.0.lock().unwrap(), expected.as_bytes());
    }
}

#[tokio::test]
async fn an_unreachable_cluster_and_an_invalid_address_have_their_exit_codes() {
    let down = kv("127.0.0.1:1", Format::Table, &["put", "a", "1", "--timeout", "200ms"]).await.unwrap_err();
    assert_eq!(down.exit, Exit::Unreachable, "{down}");
    let wrong = kv("127.0.0.1", Format::Table, &["put", "a", "1"]).await.unwrap_err();
    assert_eq!(wrong.exit, Exit::Usage, "{wrong}");
}
