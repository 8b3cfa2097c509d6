//! A piece of evidence as a file: readable JSON, of which a verifier trusts only the signed bytes.
//!
//! The file is canonical: everything in it follows from the verifier's own configuration, and the bytes under `proof`
//! and `later_members`. A verifier builds the file again from these and compares the two byte by byte, so it detects
//! every change.

use bytes::Bytes;
use consensusctl_core::{FieldValue, Judgement, Keys, NodeId, Statement, StatementField, TrustedCluster};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Serialize, Serializer};
use sha2::{Digest as _, Sha256};

use crate::config::ClusterConfig;

/// The value of `format` in every file. The number changes with the format.
const FORMAT_NAME: &str = "consensusctl evidence 1";

/// The maximum size of an evidence file, in bytes.
///
/// The limit fits the largest piece of evidence, which a file contains twice: in hexadecimal, and as readable messages.
pub const MAX_EVIDENCE_BYTES: u64 = 128 << 20;

/// Verified proof that a replica is Byzantine, in the form of messages that it signed.
#[derive(Clone, Debug)]
pub struct VerifiedEvidence {
    /// The encoded proof, which consists of messages that the accused replica signed.
    pub piece: Bytes,
    /// The encoded proof of the cluster's membership changes since bootstrap; see
    /// [`Proofs`](consensusctl_core::Proofs).
    pub members: Bytes,
    /// What the evidence proves: which member misbehaved, and how.
    pub judgement: Judgement,
}

#[derive(Serialize)]
struct EvidenceFile<'a> {
    format: &'static str,
    protocol: &'static str,
    cluster_id: String,
    accused: NodeId,
    charge: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    provided: Option<&'a str>,
    messages: Vec<JsonStatement<'a>>,
    #[serde(skip_serializing_if = "String::is_empty")]
    later_members: String,
    proof: String,
}

struct JsonStatement<'a>(&'a Statement);

/// The fields of an evidence file that are the input to its verification.
///
/// The file's other fields are recomputed from these, and must match.
#[derive(Deserialize)]
struct EvidenceHeader {
    format: String,
    protocol: String,
    cluster_id: String,
    #[serde(default)]
    later_members: String,
    proof: String,
}

impl VerifiedEvidence {
    /// Verifies `piece`, encoded evidence against a Byzantine replica, with the public keys in `config`.
    ///
    /// `members` holds the proofs of the cluster's membership changes, which are verified too.
    pub fn judge(config: &ClusterConfig, members: Bytes, piece: Bytes) -> Result<Self, String> {
        let judgement = (config.entry().judge_evidence)(&trusted_cluster(config), &members, &piece)?;
        Ok(Self { piece, members, judgement })
    }

    /// Parses the contents of an evidence file, and verifies the evidence against the cluster that `config` describes.
    pub fn read(config: &ClusterConfig, text: &[u8]) -> Result<Self, String> {
        let header: EvidenceHeader =
            serde_json::from_slice(text).map_err(|error| format!("it is not an evidence file: {error}"))?;
        if header.format != FORMAT_NAME {
            return Err(format!("it does not have the format {FORMAT_NAME:?}"));
        }
        if header.protocol != config.protocol || header.cluster_id != cluster_id(config) {
            return Err(format!(
                "it is from the {} cluster {}, but the configuration is for the {} cluster {}",
                header.protocol,
                header.cluster_id,
                config.protocol,
                cluster_id(config)
            ));
        }
        let piece = hex::decode(&header.proof).map_err(|_| "its proof is not valid hexadecimal")?;
        let members =
            hex::decode(&header.later_members).map_err(|_| "its list of members is not valid hexadecimal")?;
        let evidence = Self::judge(config, members.into(), piece.into())?;
        if evidence.to_file(config).as_bytes() != text {
            return Err("its content does not match its proof: the file was changed".to_owned());
        }
        Ok(evidence)
    }

    /// The content of the evidence file.
    pub fn to_file(&self, config: &ClusterConfig) -> String {
        let Judgement { accused, charge, provided, statements, .. } = &self.judgement;
        let file = EvidenceFile {
            format: FORMAT_NAME,
            protocol: config.protocol,
            cluster_id: cluster_id(config),
            accused: *accused,
            charge,
            provided: *provided,
            messages: statements.iter().map(JsonStatement).collect(),
            later_members: hex::encode(&self.members),
            proof: hex::encode(&self.piece),
        };
        // This cannot fail: there are only strings, numbers and lists of them.
        let mut text = serde_json::to_string_pretty(&file).unwrap_or_default();
        text.push('\n');
        text
    }

    /// Returns a short id for this evidence: the first 12 hexadecimal digits of its SHA-256 hash.
    pub fn id(&self) -> String {
        hex::encode(&Sha256::digest(&self.piece)[..6])
    }
}

/// Extracts from `config` what is needed to verify evidence: the cluster id, the initial members and their public keys.
pub(crate) fn trusted_cluster(config: &ClusterConfig) -> TrustedCluster {
    let keys = config.bootstrap_keys();
    TrustedCluster {
        cluster_id: config.cluster_id,
        members: config.bootstrap().ids().collect(),
        keys: Keys::public_only(keys).trusting(config.trusted()),
    }
}

fn cluster_id(config: &ClusterConfig) -> String {
    format!("{:016x}", config.cluster_id)
}

impl Serialize for JsonStatement<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Statement { title, fields } = self.0;
        let mut map = serializer.serialize_map(Some(fields.len() + 1))?;
        map.serialize_entry("message", title)?;
        for StatementField { name, value, .. } in fields {
            match value {
                FieldValue::One(value) => map.serialize_entry(name, value)?,
                FieldValue::List(values) => map.serialize_entry(name, values)?,
            }
        }
        map.end()
    }
}
