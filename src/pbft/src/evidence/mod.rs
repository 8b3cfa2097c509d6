//! Evidence: signed messages that prove that a replica is Byzantine. Anyone who has the public keys can check them.
//!
//! # The idea
//!
//! An honest replica never signs two statements that contradict each other, not even after a restart (invariant 2 of
//! the protocol). So two contradictory statements with the same signer convict that replica. It does not matter who
//! presents them, or where they were found: sent directly, relayed, or inside another replica's certificate. A replica
//! that finds such a pair keeps it across restarts, sends it to the others once, and names the culprit in `status`.
//!
//! # What convicts a replica
//!
//! | messages | why no honest replica signs them | kind |
//! |---|---|---|
//! | two of PRE-PREPARE, PREPARE and COMMIT for the same view and sequence number, with different digests | it accepts one PRE-PREPARE there, which is on disk before any message leaves (1, 2). Its PREPARE repeats that digest, and its COMMIT follows from a certificate for it in the same view | `Kind::Votes` |
//! | two CHECKPOINTs for the same sequence number with different digests | it signs one, which is on disk before it leaves, remembers it until the checkpoint is stable, and then signs no more up to that number (5). If it repairs a wrong state, it keeps its first CHECKPOINT for that number | `Kind::Checkpoints` |
//! | two different VIEW-CHANGEs for the same view | it leaves a view once (3), and repeats the message byte for byte | `Kind::ViewChanges` |
//! | two different NEW-VIEWs for the same view | it enters the view with the one that it created, which is on disk before it leaves, and creates none for a view that it is in | `Kind::NewViews` |
//! | a COMMIT, and a VIEW-CHANGE for a later view that starts below the COMMIT's sequence number but has no certificate for it from the COMMIT's view or a later one | it sends a COMMIT only when the certificate is on disk. Every VIEW-CHANGE contains the newest certificate of each number above its stable checkpoint, which never goes back | `Kind::Hidden` |
//! | a VIEW-CHANGE with invalid proofs: too few votes, votes that do not match, or invalid signatures | it includes only what it has checked | `Kind::InvalidProofs` |
//! | a NEW-VIEW whose O does not follow from its V, or whose V is invalid | it computes O from V, and V contains only what it has checked | `Kind::WrongNewView` |
//! | a COMMIT, and a prepared certificate for the same view and sequence number with another digest | its COMMIT requires a certificate, and there cannot be two with different digests in one view (C) **as long as at most f replicas are Byzantine** | `Kind::Uncertified` |
//!
//! The last row convicts a replica that votes for a different digest than all others, but sends the same vote to
//! everyone. It is the only row that depends on the fault model, and verifiers are told so. With more than f Byzantine
//! replicas, that row may accuse an honest replica. But then there are two conflicting certificates, and the replicas
//! that signed both are convicted by their votes alone.
//!
//! # What does not convict a replica
//!
//! - Anything that a store computed, because a memory error can make an honest replica sign it: a CHECKPOINT that
//!   differs from the stable one, a REPLY that differs from f + 1 equal ones or from an earlier one, or a piece of a
//!   state that does not match its digest.
//! - Anything that lost or late messages can explain: silence, delays, ignored clients.
//! - STATUS, which promises nothing and may go back after a restart.
//! - A batch that does not match the digest in its PRE-PREPARE, because the signature does not cover the batch.
//!
//! These lead to a suspicion at most.
//!
//! # What a replica notices
//!
//! Every signed statement in a checked message counts, even inside STABLE, VIEW-CHANGE and NEW-VIEW, and in messages
//! that have no other effect. A replica notices a contradiction if it receives the second statement while it still
//! remembers the first one. It remembers:
//!
//! - Votes, certificates and CHECKPOINTs from the second-to-last stable checkpoint up to the high water mark. If the
//!   last executed number is lower, they are kept from there, but at most twice the window back. For each number, it
//!   keeps each replica's votes from at most [`MAX_VIEWS`](memory::MAX_VIEWS) views, and drops those that are furthest
//!   ahead of its own view first.
//! - VIEW-CHANGEs for later views, as long as the view change needs them; the NEW-VIEW of the installed view, and the
//!   VIEW-CHANGEs in it.
//!
//! After a restart, a replica has forgotten the messages that it received, but not the evidence.
//!
//! For each culprit, the first [`MAX_PIECES_PER_KIND`](pool::MAX_PIECES_PER_KIND) pieces of each kind are kept, in the
//! log on disk. More would prove nothing more. A replica keeps no evidence against itself.
//!
//! # What a verifier trusts
//!
//! The members' ids and public keys, and the cluster's id, but nothing that the evidence says about itself.
//! [`Evidence::judge`](crate::Evidence::judge) is a pure function. It does not depend on settings that may differ
//! between replicas, such as the size of the window.

mod describe;
mod detector;
mod judge;
mod memory;
mod pool;

#[cfg(test)]
mod tests;

pub(crate) use describe::judge_bytes;
pub(crate) use detector::{Detector, Retained};
pub(crate) use judge::UNKNOWN_MEMBERS;
pub(crate) use pool::EvidencePool;
#[cfg(test)]
pub(crate) use pool::MAX_PIECES_PER_KIND;
