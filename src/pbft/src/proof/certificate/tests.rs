//! Valid and invalid certificates.

use super::*;
use crate::message::View;
use crate::testing::Signers;

/// A valid certificate from four replicas.
fn prepared(signers: &Signers) -> Prepared {
    signers.prepared(View(1), Sequence(5), Digest([5; 32]))
}

fn verdict(signers: &Signers, certificate: &Prepared) -> Result<(), &'static str> {
    certificate.check(&signers.quorum)?;
    require(certificate.verify(&signers.verifier()), "signature")
}

#[test]
fn a_prepared_certificate_is_valid_for_every_number_of_replicas() {
    for n in 1..=10 {
        let signers = Signers::new(n);
        let certificate = prepared(&signers);
        assert_eq!(verdict(&signers, &certificate), Ok(()), "n = {n}");
        assert_eq!(certificate.prepares.len(), signers.quorum.quorum() - 1);
    }
}

#[test]
fn a_prepared_certificate_needs_q_minus_1_matching_prepares_from_backups() {
    type Corrupt = fn(&Signers, &mut Prepared);
    let cases: [(&str, Corrupt); 10] = [
        ("a certificate does not have Q - 1 PREPAREs", |_, c| {
            c.prepares.pop();
        }),
        ("a certificate's PREPAREs are not from different members", |_, c| c.prepares[1] = c.prepares[0]),
        ("a certificate's PREPAREs are not from different members", |_, c| c.prepares.reverse()),
        ("a certificate's PREPAREs are not from different members", |_, c| {
            c.prepares[1].body.replica = NodeId(9);
        }),
        // With members 1, 2, 3 and 4, the primary of view 1 is 2.
        ("a certificate has a PREPARE from the primary", |signers, c| {
            c.prepares[1] = signers.prepare(2, View(1), Sequence(5), Digest([5; 32]));
        }),
        ("a certificate's PREPAREs do not match its PRE-PREPARE", |signers, c| {
            c.prepares[0] = signers.prepare(1, View(1), Sequence(5), Digest([6; 32]));
        }),
        ("a certificate's PREPAREs do not match its PRE-PREPARE", |signers, c| {
            c.prepares[0] = signers.prepare(1, View(5), Sequence(5), Digest([5; 32]));
        }),
        ("a PRE-PREPARE is not from the primary of its view", |_, c| c.pre_prepare.body.replica = NodeId(1)),
        ("sequence numbers start at 1", |_, c| c.pre_prepare.body.sequence = Sequence::ZERO),
        ("signature", |_, c| c.prepares[1].signature = c.prepares[0].signature),
    ];
    let signers = Signers::new(4);
    for (why, corrupt) in cases {
        let mut certificate = prepared(&signers);
        certificate.prepares.sort_by_key(|prepare| prepare.body.replica);
        corrupt(&signers, &mut certificate);
        assert_eq!(verdict(&signers, &certificate), Err(why));
    }
}

#[test]
fn too_few_votes_make_no_certificate() {
    let signers = Signers::new(4);
    let whole = prepared(&signers);
    assert_eq!(Prepared::of(&signers.quorum, whole.pre_prepare, &whole.prepares[..1]), None);
    assert_eq!(Prepared::of(&signers.quorum, whole.pre_prepare, &whole.prepares), Some(whole));
    let whole = signers.stable(Sequence(8), Digest([8; 32]));
    assert_eq!(Stable::of(&signers.quorum, &whole.checkpoints[..2]), None);
    assert_eq!(Stable::of(&signers.quorum, &whole.checkpoints), Some(whole));
}

#[test]
fn a_stable_checkpoint_needs_matching_checkpoints_from_q_replicas() {
    type Corrupt = fn(&Signers, &mut Stable);
    let signers = Signers::new(4);
    let verdict = |proof: &Stable| {
        proof.check(&signers.quorum)?;
        require(proof.verify(&signers.verifier()), "signature")
    };
    let whole = signers.stable(Sequence(8), Digest([8; 32]));
    assert_eq!(verdict(&whole), Ok(()));
    assert_eq!((whole.sequence(), whole.digest()), (Sequence(8), Some(Digest([8; 32]))));
    let empty = Stable::default();
    assert_eq!(verdict(&empty), Ok(()));
    assert_eq!((empty.sequence(), empty.digest()), (Sequence::ZERO, None));

    let cases: [(&str, Corrupt); 6] = [
        ("a proof does not have Q CHECKPOINTs", |_, s| {
            s.checkpoints.pop();
        }),
        ("a proof's CHECKPOINTs are not from different members", |_, s| s.checkpoints[1] = s.checkpoints[0]),
        ("a proof's CHECKPOINTs do not match each other", |signers, s| {
            s.checkpoints[1] = signers.checkpoint(2, Sequence(8), Digest([9; 32]));
        }),
        ("a proof's CHECKPOINTs do not match each other", |signers, s| {
            s.checkpoints[2] = signers.checkpoint(3, Sequence(16), Digest([8; 32]));
        }),
        ("sequence numbers start at 1", |_, s| s.checkpoints[0].body.sequence = Sequence::ZERO),
        ("signature", |_, s| s.checkpoints[0].signature = s.checkpoints[1].signature),
    ];
    for (why, corrupt) in cases {
        let mut proof = whole.clone();
        corrupt(&signers, &mut proof);
        assert_eq!(verdict(&proof), Err(why));
    }
}
