//! Evidence that a member is Byzantine, as the shared code sees it. Each protocol defines what counts as evidence.

use std::fmt;

use bytes::Bytes;
use serde::Serialize;

use crate::{Configuration, Keys, NodeId, TrustedCheckpoint};

/// Everything that a verifier of evidence trusts.
#[derive(Clone, Debug)]
pub struct TrustedCluster {
    /// The id of the cluster: part of everything that is signed there.
    pub cluster_id: u64,
    /// The bootstrap members, in ascending order of ids. They certify the later configurations.
    pub members: Vec<NodeId>,
    /// The public keys of the cluster's initial members and of its clients.
    ///
    /// Also holds the trusted checkpoint, against which later membership changes are verified.
    pub keys: Keys,
}

/// The newest configuration in a verified chain, in which each configuration is certified by the members of the
/// previous configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProvenMembers {
    /// The configuration. The bootstrap configuration has neither addresses nor keys.
    pub configuration: Configuration,
    /// A checkpoint that identifies `configuration`.
    ///
    /// Verification against this checkpoint rejects any configuration that tolerates fewer faults than this one.
    pub checkpoint: TrustedCheckpoint,
}

/// The evidence that a replica holds, in its protocol's encoding.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Proofs {
    /// The encoded proofs of misbehavior, ordered by the id of the accused.
    pub pieces: Vec<Bytes>,
    /// The encoded proof of all configurations since the bootstrap, which is needed to verify evidence that was signed
    /// after a membership change. Empty if the members never changed.
    pub members: Bytes,
}

/// What a piece of evidence proves. All of it follows from the signed bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Judgement {
    /// The member that signed the statements.
    pub accused: NodeId,
    /// What the accused did, such as `two PREPAREs for view 0, sequence 7`.
    pub charge: String,
    /// The epoch that the charge is about, if any.
    pub epoch: Option<u64>,
    /// The index that the charge is about, if any.
    pub index: Option<u64>,
    /// An assumption that the proof needs besides valid signatures, such as a limit on Byzantine nodes; `None` if it
    /// needs none.
    pub provided: Option<&'static str>,
    /// The signed messages.
    pub statements: Vec<Statement>,
}

/// The content of a signed message, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statement {
    /// The kind of message, such as `PREPARE`.
    pub title: &'static str,
    /// The message's fields, in order.
    pub fields: Vec<StatementField>,
}

/// A field of a signed message, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StatementField {
    /// The field's label, such as `view`.
    pub name: &'static str,
    /// What the field means when messages are compared.
    pub role: FieldRole,
    /// The field's value.
    pub value: FieldValue,
}

/// What a field of a signed message means. The web UI uses the role to highlight where two messages contradict each
/// other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum FieldRole {
    /// A position in the log, such as a sequence number or the last stable checkpoint.
    Position,
    /// The digest of the batch or state that the signer vouches for.
    Digest,
    /// The message's signature. Two messages that differ only in this field do not contradict each other.
    Signature,
    /// Any other part of the message.
    Other,
}

/// The value of a field, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldValue {
    /// A single value, printed as it is.
    One(String),
    /// Several values, printed with semicolons. An empty list is printed as `none`.
    List(Vec<String>),
}

impl fmt::Display for FieldValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(value) => f.write_str(value),
            Self::List(values) if values.is_empty() => f.write_str("none"),
            Self::List(values) => f.write_str(&values.join("; ")),
        }
    }
}

/// A function that verifies evidence of misbehaviour, and returns what the evidence proves.
///
/// The arguments are the trusted description of the cluster, [`Proofs::members`], and the encoded evidence. The last
/// two may come from an untrusted source.
pub type JudgeEvidence = fn(&TrustedCluster, &Bytes, &Bytes) -> Result<Judgement, String>;
