//! The parsers of a port without their I/O, for the fuzz targets in `tests/fuzz`.

use std::io;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, Waker};

use prost_reflect::MethodDescriptor;
use tokio::io::{AsyncRead, ReadBuf};

use crate::etcd::json_gateway::{from_json, methods, split, to_json};
use crate::listener::h2_authority::AuthorityRewriter;

static METHODS: LazyLock<Vec<(&str, MethodDescriptor)>> = LazyLock::new(|| methods().collect());

/// The paths of the JSON gateway, without their prefix.
pub fn json_paths() -> impl Iterator<Item = &'static str> {
    METHODS.iter().map(|(path, _)| *path)
}

/// Converts the JSON request `body` for the API method at `path` to protobuf and back, for fuzzing.
///
/// Returns `None` if the path is unknown or the body is invalid.
pub fn translate_json(path: &str, body: &[u8]) -> Option<Vec<u8>> {
    let (_, method) = METHODS.iter().find(|(known, _)| *known == path)?;
    let messages = split(from_json(method, body).ok()?).map(|message| to_json(method.input(), message));
    Some(messages.collect::<Result<Vec<_>, _>>().ok()?.concat())
}

/// Runs `stream` through an `AuthorityRewriter`, and returns the rewritten bytes.
///
/// The input is supplied in chunks of `arriving` bytes, and the output is read in chunks of `read` bytes. Neither size
/// may be zero.
pub fn rewrite_authorities(stream: &[u8], arriving: usize, read: usize) -> Vec<u8> {
    let mut rewriter = AuthorityRewriter::default();
    let mut stream = Pieces { rest: stream, size: arriving };
    let mut context = Context::from_waker(Waker::noop());
    let mut all = Vec::new();
    let mut room = vec![0; read];
    loop {
        let mut buf = ReadBuf::new(&mut room);
        let polled = rewriter.poll_read(&mut stream, &mut context, &mut buf);
        assert!(matches!(polled, Poll::Ready(Ok(()))), "bytes in memory are always ready");
        if buf.filled().is_empty() {
            return all;
        }
        all.extend_from_slice(buf.filled());
    }
}

struct Pieces<'a> {
    rest: &'a [u8],
    size: usize,
}

impl AsyncRead for Pieces<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (piece, rest) = self.rest.split_at(self.size.min(self.rest.len()).min(buf.remaining()));
        buf.put_slice(piece);
        self.rest = rest;
        Poll::Ready(Ok(()))
    }
}
