//! [`AuthorityRewriter`]: accepts clients whose `:authority` is not valid.
//!
//! HTTP/2's `:authority` is a host and a port. Clients written in Go send the name of their endpoint, which may be a
//! URL or a list in brackets. Servers written in Go accept this, but the HTTP/2 library used here resets such a call
//! before any of our code sees it. Nothing here needs the `:authority`, since a port has only one service. So, before
//! the library reads it, it is replaced by letters of the same length, which are always a valid host.
//!
//! The length stays the same both as sent and as decoded, so that neither the frame nor the sender's view of the
//! receiver's header table changes (RFC 7541, 4.1). Later references to that table find the replacement. For a
//! Huffman-coded name, the right mix of letters with codes of five to eight bits gives both lengths.
//!
//! An empty `:authority` is left as it is, since no host name is empty.
//!
//! Only the beginnings of header blocks are examined. Everything else passes unchanged, including malformed input,
//! which the library refuses.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

use crate::admission::throttle::Frames;

/// The first bytes of an HTTP/2 connection (RFC 9113, 3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// The length of a frame's header, in bytes (RFC 9113, 4.1).
const FRAME_HEAD: usize = 9;
/// The length of the longest frame that the HTTP/2 library accepts, in bytes (RFC 9113, 4.2).
const MAX_FRAME: usize = 16_384;

/// The type of the frame that carries data (RFC 9113, 6.1).
const DATA: u8 = 0;
/// The flag that marks the last frame of a stream.
const END_STREAM: u8 = 0x1;

/// The type of the frame that begins a header block (RFC 9113, 6.2).
const HEADERS: u8 = 1;
/// The flag of a `HEADERS` frame that has padding.
const PADDED: u8 = 0x8;
/// The flag of a `HEADERS` frame that has priority fields.
const PRIORITY: u8 = 0x20;

/// The index of `:authority` in the static table (RFC 7541, appendix A).
const AUTHORITY: usize = 1;
/// The name of the header `:authority`, as a plain literal.
const NAME: &[u8] = b":authority";
/// The name of the header `:authority`, as a Huffman-coded literal.
const NAME_IN_HUFFMAN: &[u8] = &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];

/// The number of symbols whose code has 0, 1, 2, … bits (RFC 7541, appendix B). The codes are canonical, so this is
/// enough to find where each one ends. The last code, which is not a symbol and not allowed, is left out.
const CODES_BY_LENGTH: [u32; 31] =
    [0, 0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 3];

/// The length of the shortest Huffman code, in bits.
const SHORTEST_CODE: usize = 5;
/// The Huffman codes of `a`, `b`, `j` and `X`, which have five to eight bits.
const LETTERS: [u8; 4] = [0x03, 0x23, 0x74, 0xfc];

/// For flood detection, a control frame counts as one additional frame for every `LONG_FRAME` bytes of its length.
const LONG_FRAME: usize = 128;

/// How many bytes are read at a time while a header block is incomplete.
const CHUNK_BYTES: usize = 4096;

/// Replaces every HTTP/2 `:authority` header in the incoming bytes of one connection.
#[derive(Default)]
pub(crate) struct AuthorityRewriter {
    position: StreamPosition,
    /// The beginning of a frame that must be complete before it can be examined.
    held: Vec<u8>,
    /// The bytes of buffered HTTP/2 frames that have fully arrived and can be passed on to the reader.
    ready: Vec<u8>,
    /// How many bytes of `ready` were passed on.
    passed: usize,
    /// The counts of the frames that have arrived since the last call of `take_frames`.
    frames: Frames,
}

/// How far the parsing of a connection's incoming HTTP/2 bytes has progressed.
#[derive(Default)]
enum StreamPosition {
    #[default]
    Preface,
    /// Within the frames of HTTP/2. The value is the number of bytes that pass unchanged before the next frame begins.
    Frames(usize),
    /// The connection does not use HTTP/2.
    Other,
}

impl AuthorityRewriter {
    /// Whether the connection is known to be HTTP/2.
    pub(crate) fn is_http2(&self) -> bool {
        matches!(self.position, StreamPosition::Frames(_))
    }

    /// Returns the counts of the frames that have arrived since the last call, and resets the counts.
    pub(crate) fn take_frames(&mut self) -> Frames {
        std::mem::take(&mut self.frames)
    }

    /// Whether all bytes that were taken from the stream have been passed on, apart from an incomplete frame.
    fn has_passed_all(&self) -> bool {
        self.passed == self.ready.len()
    }

    /// Reads from `stream` into `buf`, rewriting HTTP/2 `:authority` headers on the way.
    pub(crate) fn poll_read<S: AsyncRead + Unpin>(
        &mut self,
        stream: &mut S,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            if !self.has_passed_all() {
                let some = (self.ready.len() - self.passed).min(buf.remaining());
                buf.put_slice(&self.ready[self.passed..][..some]);
                self.passed += some;
                return Poll::Ready(Ok(()));
            }
            if self.held.is_empty() {
                let before = buf.filled().len();
                ready!(Pin::new(&mut *stream).poll_read(context, buf))?;
                let arrived = &mut buf.filled_mut()[before..];
                let complete = self.position.replace(arrived, &mut self.frames);
                if complete == arrived.len() {
                    return Poll::Ready(Ok(()));
                }
                self.held.extend_from_slice(&arrived[complete..]);
                buf.set_filled(before + complete);
                if complete > 0 {
                    return Poll::Ready(Ok(()));
                }
            } else {
                let mut chunk = [0; CHUNK_BYTES];
                let mut chunk = ReadBuf::new(&mut chunk);
                ready!(Pin::new(&mut *stream).poll_read(context, &mut chunk))?;
                let complete = if chunk.filled().is_empty() {
                    // The stream has ended, so the rest passes unchanged.
                    self.held.len()
                } else {
                    self.held.extend_from_slice(chunk.filled());
                    self.position.replace(&mut self.held, &mut self.frames)
                };
                self.ready.clear();
                self.ready.extend(self.held.drain(..complete));
                self.passed = 0;
            }
        }
    }
}

impl StreamPosition {
    /// Replaces every complete `:authority` in `bytes`, the next bytes of the stream. Returns how many bytes are done;
    /// the rest must be passed again, followed by more.
    fn replace(&mut self, bytes: &mut [u8], frames: &mut Frames) -> usize {
        let mut at = 0;
        loop {
            let rest = &mut bytes[at..];
            match self {
                Self::Other => return at + rest.len(),
                Self::Preface => {
                    let some = rest.len().min(PREFACE.len());
                    if rest[..some] != PREFACE[..some] {
                        *self = Self::Other;
                    } else if some < PREFACE.len() {
                        return at;
                    } else {
                        *self = Self::Frames(PREFACE.len());
                    }
                }
                Self::Frames(skip) => {
                    let some = rest.len().min(*skip);
                    *skip -= some;
                    at += some;
                    let rest = &mut rest[some..];
                    let Some(head) = rest.first_chunk::<FRAME_HEAD>() else { return at };
                    let [high, middle, low, kind, flags, ..] = *head;
                    let frame = FRAME_HEAD + u32::from_be_bytes([0, high, middle, low]) as usize;
                    if kind == HEADERS && frame <= FRAME_HEAD + MAX_FRAME {
                        if rest.len() < frame {
                            return at;
                        }
                        replace_authority(&mut rest[FRAME_HEAD..frame], flags);
                    }
                    let carries_data = kind == DATA && (frame > FRAME_HEAD || flags & END_STREAM != 0);
                    if kind == HEADERS {
                        frames.calls += 1;
                        frames.header_bytes += frame;
                    } else if !carries_data {
                        frames.control += 1 + frame / LONG_FRAME;
                    }
                    *skip = frame;
                }
            }
        }
    }
}

/// Replaces the `:authority` in the payload of a frame that begins a header block. Returns `None` if there is nothing
/// to replace.
fn replace_authority(payload: &mut [u8], flags: u8) -> Option<()> {
    let padding = if flags & PADDED == 0 { None } else { Some(*payload.first()? as usize) };
    let end = payload.len().checked_sub(padding.unwrap_or(0))?;
    let start = usize::from(padding.is_some()) + if flags & PRIORITY == 0 { 0 } else { 5 };
    let mut block = HeaderBlock { bytes: payload.get_mut(start..end)?, at: 0 };
    loop {
        // The first bits say how a field is written (RFC 7541, 6).
        let index = match *block.bytes.get(block.at)? {
            0x80.. => {
                block.number(7)?;
                continue;
            }
            0x40.. => block.number(6)?,
            0x20.. => {
                block.number(5)?;
                continue;
            }
            _ => block.number(4)?,
        };
        let is_authority = match index {
            0 => {
                let (in_huffman, name) = block.string()?;
                *name == *if in_huffman { NAME_IN_HUFFMAN } else { NAME }
            }
            index => index == AUTHORITY,
        };
        let (in_huffman, value) = block.string()?;
        if is_authority {
            if in_huffman {
                return replace_huffman(value);
            }
            value.fill(b'a');
            return Some(());
        }
    }
}

/// A cursor over the bytes of an HTTP/2 header block.
struct HeaderBlock<'a> {
    bytes: &'a mut [u8],
    at: usize,
}

impl HeaderBlock<'_> {
    /// An integer that begins in the last `prefix` bits of a byte (RFC 7541, 5.1).
    fn number(&mut self, prefix: u32) -> Option<usize> {
        let mask = (1_usize << prefix) - 1;
        let mut number = usize::from(*self.bytes.get(self.at)?) & mask;
        self.at += 1;
        if number < mask {
            return Some(number);
        }
        // No number here exceeds the length of a frame, so three more bytes are plenty.
        for shift in [0, 7, 14] {
            let byte = usize::from(*self.bytes.get(self.at)?);
            self.at += 1;
            number += (byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }

    /// A string literal, and whether it is Huffman-coded (RFC 7541, 5.2).
    fn string(&mut self) -> Option<(bool, &mut [u8])> {
        let in_huffman = *self.bytes.get(self.at)? & 0x80 != 0;
        let length = self.number(7)?;
        let start = self.at;
        self.at += length;
        Some((in_huffman, self.bytes.get_mut(start..self.at)?))
    }
}

/// Overwrites a Huffman-coded string with letters: the same number of characters in the same number of bytes. Returns
/// `None` and changes nothing if the string is not valid Huffman code, or is longer than its plain form.
fn replace_huffman(string: &mut [u8]) -> Option<()> {
    let count = huffman_length(string)?;
    let bits = 8 * string.len();
    let mut spare = bits.checked_sub(SHORTEST_CODE * count)?;
    // The last byte is padded with fewer than eight ones.
    if spare >= 3 * count + 8 {
        return None;
    }
    string.fill(0xff);
    let mut at = 0;
    for _ in 0..count {
        let more = spare.min(3);
        spare -= more;
        let length = SHORTEST_CODE + more;
        for bit in (0..length).rev() {
            if LETTERS[more] >> bit & 1 == 0 {
                string[at / 8] &= !(0x80 >> (at % 8));
            }
            at += 1;
        }
    }
    Some(())
}

/// The number of characters in a Huffman-coded string; `None` if the code is not valid.
fn huffman_length(string: &[u8]) -> Option<usize> {
    let mut count = 0;
    let mut code = 0_u32;
    let mut first = 0_u32;
    let mut length = 0;
    for bit in string.iter().flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1)) {
        code = code << 1 | u32::from(bit);
        length += 1;
        let codes = *CODES_BY_LENGTH.get(length)?;
        if code - first < codes {
            count += 1;
            code = 0;
            first = 0;
            length = 0;
        } else {
            first = (first + codes) << 1;
        }
    }
    // The remaining bits are the padding of the last byte: ones.
    (length < 8 && code == (1 << length) - 1).then_some(count)
}

#[cfg(test)]
mod tests;
