//! What a piece of evidence proves, and against whom: a pure function of its bytes, the members and their keys.

use std::sync::Arc;

use consensusctl_core::{Encode as _, NodeId};

use crate::message::{
    Commit, Evidence, NUMBERS_END, NewView, Prepared, Sequence, Signed, SignedStatement, View, ViewChange,
};
use crate::proof::{
    ConfigurationChain, Validated, VerifiedConfiguration, Verifier, are_distinct_members, require,
};

/// The error for evidence from a configuration that is not known here yet, so that its signatures cannot be checked.
pub(crate) const UNKNOWN_MEMBERS: &str = "the members at that time are not known";

/// What a piece of evidence proves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) accused: NodeId,
    pub(crate) kind: Kind,
    /// The view for which the accused replica signed the offending messages; zero if they are CHECKPOINTs.
    pub(crate) view: View,
    /// The sequence number for which the accused replica signed the offending messages; zero if they are VIEW-CHANGEs
    /// or NEW-VIEWs.
    pub(crate) sequence: Sequence,
    /// What the accused signed, such as `two PREPAREs for view 0, sequence 7`. Part of evidence files, so a change
    /// makes existing files invalid.
    pub(crate) charge: String,
}

/// The kinds of misbehavior that a replica's signed messages can prove. See [the module documentation](super) for each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Votes,
    Checkpoints,
    ViewChanges,
    NewViews,
    Hidden,
    InvalidProofs,
    WrongNewView,
    Uncertified,
}

impl Kind {
    /// Whether this kind of contradiction proves something only if at most f replicas are Byzantine.
    pub(crate) fn depends_on_fault_model(self) -> bool {
        self == Self::Uncertified
    }
}

impl Evidence {
    /// Returns what this evidence proves, given only the members and their keys. Fails if it proves nothing.
    pub(crate) fn judge(&self, configurations: &ConfigurationChain) -> Validated<Verdict> {
        let members = &*self.members(configurations)?;
        let verdict = match self.statements() {
            [SignedStatement::ViewChange(signed)] => invalid_proofs(signed, members)?,
            [SignedStatement::NewView(signed)] => wrong_new_view(signed, members)?,
            [one, other] => {
                require(one.to_bytes() < other.to_bytes(), "its statements are not in ascending order")?;
                contradiction(one, other, members)?
            }
            _ => return Err("a single statement of this kind proves nothing"),
        };
        require(members.quorum.contains(verdict.accused), "the accused is not a member")?;
        let signed = self.statements().iter().all(|statement| statement.verify(&members.verifier));
        require(signed, "a signature is invalid")?;
        Ok(verdict)
    }

    /// Returns what a pair of contradictory statements proves, assuming that their signatures are valid.
    ///
    /// Returns `None` if the pair proves nothing. Also returns `None` for evidence that consists of a single statement,
    /// because judging it requires verifying the signatures inside it.
    pub(super) fn unverified_verdict(&self, configurations: &ConfigurationChain) -> Option<Verdict> {
        let [one, other] = self.statements() else { return None };
        contradiction(one, other, &*self.members(configurations).ok()?).ok()
    }

    /// Returns the cluster configuration in which the statements in this evidence were signed.
    ///
    /// Fails if the configuration is unknown. Also fails if the statements belong to different configurations, because
    /// such statements cannot contradict each other.
    pub(super) fn members(
        &self,
        configurations: &ConfigurationChain,
    ) -> Validated<Arc<VerifiedConfiguration>> {
        let of = |statement: &SignedStatement| match statement {
            SignedStatement::Checkpoint(signed) => Some(configurations.of_slot(signed.body.sequence)),
            SignedStatement::ViewChange(signed) => configurations.of_view(signed.body.view),
            SignedStatement::NewView(signed) => configurations.of_view(signed.body.view),
            SignedStatement::Certificate(certificate) => configurations.of_view(certificate.view()),
            SignedStatement::PrePrepare(_) | SignedStatement::Prepare(_) | SignedStatement::Commit(_) => {
                configurations.of_view(statement.vote()?.view)
            }
        };
        let mut all = self.statements().iter().map(of);
        let first = all.next().flatten().ok_or(UNKNOWN_MEMBERS)?;
        let same = |other: Option<Arc<VerifiedConfiguration>>| {
            other.is_some_and(|other| other.after() == first.after())
        };
        // Implied: statements that contradict each other have one slot, or views of one configuration.
        require(all.all(same), "its statements are from different configurations")?;
        Ok(first)
    }
}

impl SignedStatement {
    /// Whether the statement's signature is valid. Ignores the signatures inside a VIEW-CHANGE or NEW-VIEW.
    pub(super) fn verify(&self, verifier: &Verifier) -> bool {
        match self {
            Self::PrePrepare(signed) => verifier.verify(signed),
            Self::Prepare(signed) => verifier.verify(signed),
            Self::Commit(signed) => verifier.verify(signed),
            Self::Checkpoint(signed) => verifier.verify(signed),
            Self::ViewChange(signed) => verifier.verify(signed.as_ref()),
            Self::NewView(signed) => verifier.verify(signed.as_ref()),
            Self::Certificate(prepared) => prepared.verify(verifier),
        }
    }
}

const NO_CONTRADICTION: &str = "its statements do not contradict each other";

fn contradiction(
    one: &SignedStatement,
    other: &SignedStatement,
    members: &VerifiedConfiguration,
) -> Validated<Verdict> {
    if let (SignedStatement::Commit(commit), SignedStatement::Certificate(certificate)) = (one, other) {
        return uncertified(commit, certificate, members);
    }
    let accused = one.signer().ok_or(NO_CONTRADICTION)?;
    require(other.signer() == Some(accused), "its statements have different signers")?;
    match (one, other) {
        (SignedStatement::Checkpoint(one), SignedStatement::Checkpoint(other)) => {
            let one = one.body;
            let other = other.body;
            require(one.sequence == other.sequence && one.digest != other.digest, NO_CONTRADICTION)?;
            let (sequence, charge) = (one.sequence, format!("two CHECKPOINTs for sequence {}", one.sequence));
            Ok(Verdict { accused, kind: Kind::Checkpoints, view: View::ZERO, sequence, charge })
        }
        (SignedStatement::ViewChange(one), SignedStatement::ViewChange(other)) => {
            require(one.body.view == other.body.view && one.body != other.body, NO_CONTRADICTION)?;
            let charge = format!("two VIEW-CHANGEs for view {}", one.body.view);
            Ok(about_view(accused, Kind::ViewChanges, one.body.view, charge))
        }
        (SignedStatement::NewView(one), SignedStatement::NewView(other)) => {
            require(one.body.view == other.body.view && one.body != other.body, NO_CONTRADICTION)?;
            let charge = format!("two NEW-VIEWs for view {}", one.body.view);
            Ok(about_view(accused, Kind::NewViews, one.body.view, charge))
        }
        (SignedStatement::Commit(commit), SignedStatement::ViewChange(view_change)) => {
            hidden(commit, view_change)
        }
        _ => votes(one, other),
    }
}

fn about_view(accused: NodeId, kind: Kind, view: View, charge: String) -> Verdict {
    Verdict { accused, kind, view, sequence: Sequence::ZERO, charge }
}

fn votes(one: &SignedStatement, other: &SignedStatement) -> Validated<Verdict> {
    let first = one.vote().ok_or(NO_CONTRADICTION)?;
    let second = other.vote().ok_or(NO_CONTRADICTION)?;
    let view = first.view;
    let sequence = first.sequence;
    let accused = first.replica;
    require((second.view, second.sequence) == (view, sequence), "its statements are about different slots")?;
    require(first.digest != second.digest, NO_CONTRADICTION)?;
    let which = if one.kind() == other.kind() {
        format!("two {}s", one.kind())
    } else {
        format!("a {} and a {} that differ", one.kind(), other.kind())
    };
    let charge = format!("{which} for view {view}, sequence {sequence}");
    Ok(Verdict { accused, kind: Kind::Votes, view, sequence, charge })
}

/// Whether a VIEW-CHANGE omits a prepared certificate that it must contain. The signer's earlier `commit` shows that
/// the signer had the certificate.
pub(super) fn hides(commit: &Commit, view_change: &ViewChange) -> bool {
    let includes =
        |prepared: &Prepared| prepared.sequence() == commit.sequence && prepared.view() >= commit.view;
    commit.replica == view_change.replica
        && commit.view < view_change.view
        && commit.view.config_index() == view_change.view.config_index()
        && commit.sequence > view_change.stable.sequence()
        && !view_change.prepared.iter().any(includes)
}

fn hidden(commit: &Signed<Commit>, view_change: &Signed<ViewChange>) -> Validated<Verdict> {
    let Commit { view, sequence, replica: accused, .. } = commit.body;
    require(hides(&commit.body, &view_change.body), NO_CONTRADICTION)?;
    let next = view_change.body.view;
    let charge =
        format!("a COMMIT for view {view}, sequence {sequence}, which its VIEW-CHANGE for view {next} hides");
    Ok(Verdict { accused, kind: Kind::Hidden, view, sequence, charge })
}

fn uncertified(
    commit: &Signed<Commit>,
    certificate: &Prepared,
    members: &VerifiedConfiguration,
) -> Validated<Verdict> {
    let Commit { view, sequence, digest, replica: accused } = commit.body;
    certificate.check(&members.quorum)?;
    let same_slot = (certificate.view(), certificate.sequence()) == (view, sequence);
    require(same_slot, "its statements are about different slots")?;
    require(certificate.digest() != digest, NO_CONTRADICTION)?;
    let charge = format!("a COMMIT for view {view}, sequence {sequence}, where another batch prepared");
    Ok(Verdict { accused, kind: Kind::Uncertified, view, sequence, charge })
}

/// Returns a verdict against the signer of a VIEW-CHANGE whose proofs are invalid, and an error otherwise. The window
/// limit is not checked, because a verdict must not depend on settings.
fn invalid_proofs(signed: &Signed<ViewChange>, members: &VerifiedConfiguration) -> Validated<Verdict> {
    let body = &signed.body;
    let valid = body.check(members, NUMBERS_END).is_ok() && body.verify_proofs(members);
    require(!valid, "the VIEW-CHANGE is valid")?;
    let charge = format!("a VIEW-CHANGE for view {} whose proofs prove nothing", body.view);
    Ok(about_view(body.replica, Kind::InvalidProofs, body.view, charge))
}

/// Checks for a NEW-VIEW that an honest primary would not have sent.
fn wrong_new_view(signed: &Signed<NewView>, members: &VerifiedConfiguration) -> Validated<Verdict> {
    let body = &signed.body;
    let valid_v = has_valid_v(body, members) && body.verify_proofs(members);
    let follows = valid_v && has_the_right_length(body) && body.check_pre_prepares(members).is_ok();
    require(!follows, "the NEW-VIEW is valid")?;
    let why = if valid_v { "O does not follow from its V" } else { "V proves nothing" };
    let charge = format!("a NEW-VIEW for view {} whose {why}", body.view);
    Ok(about_view(body.replica, Kind::WrongNewView, body.view, charge))
}

/// Whether the VIEW-CHANGEs in a NEW-VIEW (V) are valid, apart from the signatures.
fn has_valid_v(new_view: &NewView, members: &VerifiedConfiguration) -> bool {
    let quorum = &members.quorum;
    let replicas = new_view.view_changes.iter().map(|view_change| view_change.body.replica);
    let valid = |view_change: &Signed<ViewChange>| {
        view_change.body.view == new_view.view && view_change.body.check(members, NUMBERS_END).is_ok()
    };
    new_view.view.number() > 0
        && new_view.view.0 < NUMBERS_END
        && new_view.replica == quorum.primary(new_view.view)
        && new_view.view_changes.len() == quorum.quorum()
        && are_distinct_members(quorum, replicas)
        && new_view.view_changes.iter().all(valid)
}

/// Whether a NEW-VIEW has the number of PRE-PREPAREs (O in the paper) that its VIEW-CHANGEs (V) require.
///
/// Call this before computing the expected PRE-PREPAREs, because forged sequence numbers could make that list extremely
/// long.
fn has_the_right_length(new_view: &NewView) -> bool {
    let view_changes = || new_view.view_changes.iter().map(|view_change| &view_change.body);
    let min = view_changes().map(|body| body.stable.sequence()).max().unwrap_or_default();
    let last = view_changes().filter_map(|body| body.prepared.last()).map(Prepared::sequence).max();
    let max = last.unwrap_or_default().max(min);
    max.0 - min.0 == new_view.pre_prepares.len() as u64
}
