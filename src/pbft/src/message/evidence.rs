//! [`SignedStatement`] and [`Evidence`], and their canonical bytes.

use bytes::{BufMut, BytesMut};
use consensusctl_core::{Decode, DecodeError, Digest, Encode, NodeId, Reader};

use super::{Checkpoint, Commit, NewView, PrePrepare, Prepare, Prepared, Sequence, Signed, View, ViewChange};

/// A signed message or certificate that can be part of the [`Evidence`] against a Byzantine replica.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[expect(missing_docs, reason = "the variants are named after their messages")]
pub enum SignedStatement {
    #[codec(tag = 1)]
    PrePrepare(Signed<PrePrepare>),
    Prepare(Signed<Prepare>),
    Commit(Signed<Commit>),
    Checkpoint(Signed<Checkpoint>),
    ViewChange(Box<Signed<ViewChange>>),
    NewView(Box<Signed<NewView>>),
    /// A prepared certificate that conflicts with a message signed by the accused replica.
    Certificate(Prepared),
}

/// One or two signed statements that no honest replica signs. `docs/reference/evidence.md` lists them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Evidence {
    statements: Vec<SignedStatement>,
}

/// The fields that PRE-PREPARE, PREPARE and COMMIT have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SlotVote {
    pub(crate) view: View,
    pub(crate) sequence: Sequence,
    pub(crate) digest: Digest,
    pub(crate) replica: NodeId,
}

impl Evidence {
    /// Creates evidence from one signed message whose invalid content proves that its signer is faulty.
    pub(crate) fn single(statement: SignedStatement) -> Self {
        Self { statements: vec![statement] }
    }

    /// Two statements that contradict each other. They are sorted by their bytes, so that a pair is the same evidence
    /// whichever statement was found first.
    pub fn pair(one: SignedStatement, other: SignedStatement) -> Self {
        let mut statements = vec![one, other];
        statements.sort_by_cached_key(Encode::to_bytes);
        Self { statements }
    }

    /// The one or two signed statements that make up the evidence, sorted by their encoded bytes.
    pub fn statements(&self) -> &[SignedStatement] {
        &self.statements
    }
}

impl SignedStatement {
    /// The name of the statement's kind, such as `PREPARE`.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::PrePrepare(_) => "PRE-PREPARE",
            Self::Prepare(_) => "PREPARE",
            Self::Commit(_) => "COMMIT",
            Self::Checkpoint(_) => "CHECKPOINT",
            Self::ViewChange(_) => "VIEW-CHANGE",
            Self::NewView(_) => "NEW-VIEW",
            Self::Certificate(_) => "prepared certificate",
        }
    }

    /// The replica that signed the statement. `None` for a certificate, which has several signers.
    pub fn signer(&self) -> Option<NodeId> {
        match self {
            Self::PrePrepare(signed) => Some(signed.body.replica),
            Self::Prepare(signed) => Some(signed.body.replica),
            Self::Commit(signed) => Some(signed.body.replica),
            Self::Checkpoint(signed) => Some(signed.body.replica),
            Self::ViewChange(signed) => Some(signed.body.replica),
            Self::NewView(signed) => Some(signed.body.replica),
            Self::Certificate(_) => None,
        }
    }

    /// The statement's fields, if it is a PRE-PREPARE, PREPARE or COMMIT.
    pub(crate) fn vote(&self) -> Option<SlotVote> {
        let (view, sequence, digest, replica) = match self {
            Self::PrePrepare(Signed { body, .. }) => (body.view, body.sequence, body.digest, body.replica),
            Self::Prepare(Signed { body, .. }) => (body.view, body.sequence, body.digest, body.replica),
            Self::Commit(Signed { body, .. }) => (body.view, body.sequence, body.digest, body.replica),
            _ => return None,
        };
        Some(SlotVote { view, sequence, digest, replica })
    }
}

impl Encode for Evidence {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_u8(self.statements.len() as u8);
        self.statements.iter().for_each(|statement| statement.encode(buf));
    }
}

impl Decode for Evidence {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let statements = match reader.u8()? {
            1 => vec![SignedStatement::decode(reader)?],
            2 => vec![SignedStatement::decode(reader)?, SignedStatement::decode(reader)?],
            other => {
                return Err(DecodeError::Invalid { what: "the number of statements", value: other.into() });
            }
        };
        Ok(Self { statements })
    }
}
