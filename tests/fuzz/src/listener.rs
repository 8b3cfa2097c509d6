//! What a port reads before it knows who is calling.

use consensusctl_server::fuzzing::{json_paths, rewrite_authorities, translate_json};

use crate::find;

/// Fuzzes the JSON gateway. The first line of the input is the path, and the rest is the body. A translation that is
/// translated again stays the same.
pub(crate) fn json(input: &[u8]) -> bool {
    let Some(end) = find(input, b"\n") else { return false };
    let path = String::from_utf8_lossy(&input[..end]);
    let Some(translated) = translate_json(&path, &input[end..]) else { return false };
    assert_eq!(translate_json(&path, &translated).as_ref(), Some(&translated));
    true
}

pub(crate) fn json_seeds() -> Vec<Vec<u8>> {
    let bodies = [
        (
            "kv/range",
            r#"{"key":"YQ==","range_end":"Yg==","limit":"3","sort_order":"DESCEND","sort_target":2,"keys_only":true}"#,
        ),
        (
            "kv/txn",
            r#"{"compare":[{"key":"YQ==","target":"MOD","modRevision":-1}],"success":[{"request_txn":{"failure":[{"request_put":{"key":"YQ","lease":1e3}}]}}]}"#,
        ),
        (
            "watch",
            r#"{"create_request":{"key":"YQ==","filters":["NOPUT",1]}} {"progress_request":{}} {"cancel_request":null}"#,
        ),
        (
            "auth/role/grant",
            r#"{"name":"r\u00e9","perm":{"permType":"READWRITE","key":"YQ=="},"unknown":[[1.5]]}"#,
        ),
        ("cluster/member/add", r#"{"peerURLs":["http://a:1"],"isLearner":true}"#),
    ];
    json_paths()
        .map(|path| (path, "{}"))
        .chain(bodies)
        .map(|(path, body)| format!("{path}\n{body}").into())
        .collect()
}

/// Fuzzes the rewriting of `:authority`. The first two bytes are the sizes in which the stream arrives and is read. The
/// sizes make no difference, and the stream's length stays the same.
pub(crate) fn authority(input: &[u8]) -> bool {
    let [arriving, read, stream @ ..] = input else { return false };
    let whole = rewrite_authorities(stream, 1 << 16, 1 << 16);
    assert_eq!(whole.len(), stream.len());
    assert_eq!(rewrite_authorities(stream, usize::from(*arriving) + 1, usize::from(*read) + 1), whole);
    whole != stream
}

pub(crate) fn authority_seeds() -> Vec<Vec<u8>> {
    // Flags and header blocks: plain, Huffman-coded (RFC 7541, C.4.1), with a literal name, and padded.
    let blocks: [(u8, &[u8]); 4] = [
        (0x04, b"\x83\x41\x03[#]\x86"),
        (0x04, b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff"),
        (0x05, b"\x3f\xe1\x1f\x10\x0a:authority\x01#"),
        (0x2c, b"\x02\0\0\0\0\x09\x41\x01#\0\0"),
    ];
    let frame = |kind, flags, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, 1], payload].concat()
    };
    let start = b"\x06\x04PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let seed = |(flags, block)| {
        [&start[..], &frame(4, 0, &[0; 6]), &frame(1, flags, block), &frame(0, 1, b"body")].concat()
    };
    blocks.map(seed).into()
}
