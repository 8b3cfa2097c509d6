//! Checks the shape of encoded messages before they are decoded, so that none takes far more memory than it has bytes.
//!
//! A repeated field may contain empty messages, which have two bytes each but take a hundred bytes once decoded. A
//! message of the maximum size could take gigabytes this way. So each signed statement must be long enough for its
//! signature, and the numbers of statements, commands and results are limited.

use bytes::Buf;
use consensusctl_core::transport::Malformed;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::options::MAX_BATCH_COMMANDS;

/// The size of a signature, and so the smallest size of a signed statement.
const SIGNED_BYTES: u64 = 64;

/// The maximum number of signed statements, such as PREPAREs, in a received message.
///
/// An honest replica stays below this limit even in a message of the maximum size.
const MAX_STATEMENTS: usize = 1 << 19;

/// The remaining budget of nested protobuf messages while an encoded message is checked.
struct Room {
    signed: usize,
    small: usize,
}

/// The fields of a protobuf message that hold nested messages, by field number, each with the rule that limits it.
/// Other fields are not checked.
#[derive(Debug)]
pub(super) struct Shape(&'static [(u32, Inner)]);

#[derive(Debug)]
enum Inner {
    /// A field whose nested messages must each be long enough to contain a signature.
    Signed(&'static Shape),
    /// The field is not repeated: it decodes to one message, even if it occurs several times.
    Single(&'static Shape),
    /// A field whose nested messages may be empty, so that only their number can be limited.
    Small,
}

use Inner::{Signed, Single, Small};

static STATEMENT: Shape = Shape(&[]);
pub(super) static REQUEST: Shape = Shape(&[(4, Small)]);
pub(super) static PRE_PREPARE: Shape = Shape(&[(1, Signed(&STATEMENT)), (2, Signed(&REQUEST))]);
pub(super) static REPLY: Shape = Shape(&[(4, Small)]);
pub(super) static DISPUTED: Shape = Shape(&[(1, Signed(&REPLY))]);
pub(super) static STABLE: Shape = Shape(&[(1, Signed(&STATEMENT))]);
static PREPARED: Shape = Shape(&[(1, Signed(&STATEMENT)), (2, Signed(&STATEMENT))]);
pub(super) static VIEW_CHANGE: Shape = Shape(&[(2, Single(&STABLE)), (3, Signed(&PREPARED))]);
pub(super) static NEW_VIEW: Shape = Shape(&[(2, Signed(&VIEW_CHANGE)), (3, Signed(&STATEMENT))]);
pub(super) static BATCH: Shape = Shape(&[(2, Signed(&REQUEST))]);

impl Shape {
    /// Checks that the encoded message has this shape.
    pub(super) fn check(&self, mut bytes: &[u8]) -> Result<(), Malformed> {
        self.walk(&mut bytes, &mut Room { signed: MAX_STATEMENTS, small: MAX_BATCH_COMMANDS })
    }

    fn walk(&self, bytes: &mut &[u8], room: &mut Room) -> Result<(), Malformed> {
        let wrong = |why| Malformed::Value { field: "message", why };
        while bytes.has_remaining() {
            let (tag, kind) = decode_key(bytes)?;
            let inner = self.0.iter().find(|(number, _)| *number == tag).map(|(_, inner)| inner);
            let Some(inner) = inner.filter(|_| kind == WireType::LengthDelimited) else {
                skip_field(kind, tag, bytes, DecodeContext::default())?;
                continue;
            };
            let length = decode_varint(bytes)?;
            let (mut inside, rest) = usize::try_from(length)
                .ok()
                .and_then(|length| bytes.split_at_checked(length))
                .ok_or_else(|| wrong("is truncated"))?;
            *bytes = rest;
            match inner {
                Signed(_) if length < SIGNED_BYTES => {
                    return Err(wrong("contains a statement without a signature"));
                }
                Signed(shape) => {
                    room.signed =
                        room.signed.checked_sub(1).ok_or_else(|| wrong("contains too many statements"))?;
                    shape.walk(&mut inside, room)?;
                }
                Single(shape) => shape.walk(&mut inside, room)?,
                Small => {
                    room.small = room
                        .small
                        .checked_sub(1)
                        .ok_or_else(|| wrong("contains more than a batch allows"))?;
                }
            }
        }
        Ok(())
    }
}
