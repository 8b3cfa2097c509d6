//! Descriptions of evidence for people: what it proves, and the fields of its messages.

use bytes::Bytes;
use consensusctl_core::{
    Decode as _, Digest, Encode as _, FieldRole, FieldValue, Judgement, NodeId, Signature, Statement,
    StatementField, TrustedCluster,
};

use super::judge::Verdict;
use crate::message::{
    Evidence, NewView, PrePrepare, Prepared, Sequence, Signed, SignedStatement, SlotVote, Stable, View,
    ViewChange,
};
use crate::proof::ConfigurationChain;

/// The largest number of cluster members that is accepted when verifying evidence.
///
/// A limit is needed because the member list is read from a file.
const MAX_MEMBERS: usize = 1024;

/// Decodes, checks and describes a piece of evidence. `members` are the encoded configuration certificates.
pub(crate) fn judge_bytes(
    trusted: &TrustedCluster,
    members: &Bytes,
    piece: &Bytes,
) -> Result<Judgement, String> {
    let sorted = trusted.members.is_sorted_by(|a, b| a < b);
    if trusted.members.is_empty() || trusted.members.len() > MAX_MEMBERS || !sorted {
        return Err("the list of members is invalid".to_owned());
    }
    let evidence = Evidence::from_bytes(piece.clone())
        .map_err(|error| format!("it is not a piece of evidence: {error}"))?;
    if evidence.to_bytes() != *piece {
        return Err("it is not in the canonical encoding".to_owned());
    }
    let configurations = ConfigurationChain::proven(trusted, members)
        .map_err(|why| format!("the later members are not proved: {why}"))?;
    let verdict = evidence.judge(&configurations)?;
    Ok(describe(&evidence, verdict))
}

/// Builds a human-readable description of `evidence` and of what it proves.
///
/// Changing any of the wording invalidates existing evidence files, because they contain these texts.
fn describe(evidence: &Evidence, verdict: Verdict) -> Judgement {
    const FAULT_MODEL: &str =
        "at most f members lie: then no two certificates of one view and sequence differ";
    let Verdict { accused, kind, view, sequence, charge } = verdict;
    let is_about_state = matches!(evidence.statements(), [SignedStatement::Checkpoint(_), _]);
    Judgement {
        accused,
        charge,
        epoch: (!is_about_state).then_some(view.0),
        index: (sequence > Sequence::ZERO).then_some(sequence.0),
        provided: kind.depends_on_fault_model().then_some(FAULT_MODEL),
        statements: evidence.statements().iter().map(describe_statement).collect(),
    }
}

fn describe_statement(statement: &SignedStatement) -> Statement {
    Statement { title: statement.kind(), fields: fields(statement) }
}

type Fields = Vec<StatementField>;

fn field(name: &'static str, role: FieldRole, value: FieldValue) -> StatementField {
    StatementField { name, role, value }
}

fn signature_field(signature: &Signature) -> StatementField {
    field("signature", FieldRole::Signature, FieldValue::One(hex::encode(signature.0)))
}

fn one(value: &impl ToString) -> FieldValue {
    FieldValue::One(value.to_string())
}

fn vote_fields(vote: SlotVote, signature: &Signature) -> Fields {
    let SlotVote { view, sequence, digest, replica } = vote;
    let mut fields = slot(view, sequence, digest);
    fields.extend([field("replica", FieldRole::Other, one(&replica)), signature_field(signature)]);
    fields
}

fn slot(view: View, sequence: Sequence, digest: Digest) -> Fields {
    vec![
        field("view", FieldRole::Other, one(&view)),
        field("sequence", FieldRole::Position, one(&sequence)),
        field("digest", FieldRole::Digest, one(&digest)),
    ]
}

fn fields(statement: &SignedStatement) -> Fields {
    match statement {
        SignedStatement::PrePrepare(Signed { signature, .. })
        | SignedStatement::Prepare(Signed { signature, .. })
        | SignedStatement::Commit(Signed { signature, .. }) => {
            statement.vote().map_or_default(|vote| vote_fields(vote, signature))
        }
        SignedStatement::Checkpoint(Signed { body, signature }) => vec![
            field("sequence", FieldRole::Position, one(&body.sequence)),
            field("digest", FieldRole::Digest, one(&body.digest)),
            field("replica", FieldRole::Other, one(&body.replica)),
            signature_field(signature),
        ],
        SignedStatement::ViewChange(signed) => {
            let ViewChange { view, stable, prepared, replica } = &signed.body;
            vec![
                field("view", FieldRole::Other, one(&view)),
                field("stable", FieldRole::Position, one(&checkpoint(stable))),
                field(
                    "prepared",
                    FieldRole::Other,
                    FieldValue::List(prepared.iter().map(certificate).collect()),
                ),
                field("replica", FieldRole::Other, one(&replica)),
                signature_field(&signed.signature),
            ]
        }
        SignedStatement::NewView(signed) => {
            let NewView { view, view_changes, pre_prepares, replica } = &signed.body;
            let pre_prepare = |signed: &Signed<PrePrepare>| {
                format!("sequence {}: {}", signed.body.sequence, signed.body.digest)
            };
            vec![
                field("view", FieldRole::Other, one(&view)),
                field(
                    "V",
                    FieldRole::Other,
                    FieldValue::List(view_changes.iter().map(view_change).collect()),
                ),
                field(
                    "O",
                    FieldRole::Other,
                    FieldValue::List(pre_prepares.iter().map(pre_prepare).collect()),
                ),
                field("replica", FieldRole::Other, one(&replica)),
                signature_field(&signed.signature),
            ]
        }
        SignedStatement::Certificate(prepared) => {
            let mut fields = slot(prepared.view(), prepared.sequence(), prepared.digest());
            fields.push(field("signed by", FieldRole::Other, FieldValue::List(signers(prepared))));
            fields
        }
    }
}

fn checkpoint(stable: &Stable) -> String {
    let digest = stable.digest().map_or_else(String::new, |digest| format!(": {digest}"));
    format!("sequence {}{digest}", stable.sequence())
}

fn certificate(prepared: &Prepared) -> String {
    format!("view {}, sequence {}: {}", prepared.view(), prepared.sequence(), prepared.digest())
}

fn signers(prepared: &Prepared) -> Vec<String> {
    let primary = format!("{} (PRE-PREPARE)", prepared.pre_prepare.body.replica);
    let backup = |id: NodeId| format!("{id} (PREPARE)");
    let backups = prepared.prepares.iter().map(|prepare| backup(prepare.body.replica));
    std::iter::once(primary).chain(backups).collect()
}

fn view_change(signed: &Signed<ViewChange>) -> String {
    let ViewChange { view, stable, prepared, replica } = &signed.body;
    let prepared: Vec<String> = prepared.iter().map(certificate).collect();
    let stable = checkpoint(stable);
    format!("of replica {replica} for view {view}, stable {stable}, prepared [{}]", prepared.join("; "))
}
