//! A short numeric summary of each message.

use consensusctl_core::{Digest, Outline, Scope};

use super::content::{Batch, Sequence, Signed, View};
use super::kinds::Message;

impl Message {
    pub(super) fn in_short(&self) -> Outline {
        match self {
            Self::Request(signed) => Outline::new("from client").number(signed.body.client.0),
            Self::PrePrepare { pre_prepare, batch } => {
                let body = pre_prepare.body;
                // The batch is also left out if the receiver has it.
                let is_null = batch.is_null() && batch.digest() == body.digest;
                slot(
                    if is_null { Outline::new("null request") } else { commands(batch) },
                    body.view,
                    body.sequence,
                    &body.digest,
                )
            }
            Self::Prepare(Signed { body, .. }) => {
                slot(Outline::new(""), body.view, body.sequence, &body.digest)
            }
            Self::Commit(Signed { body, .. }) => {
                slot(Outline::new(""), body.view, body.sequence, &body.digest)
            }
            Self::Reply(signed) => {
                Outline::new("to client").number(signed.body.client.0).of(signed.body.view.0)
            }
            Self::Disputed(signed) => Outline::disputing("disputes the REPLY of node", signed.body.replica),
            Self::Checkpoint(signed) => {
                Outline::new("").about(Scope::UpTo(signed.body.sequence.0)).with(&signed.body.digest)
            }
            Self::Stable(stable) => Outline::new("proof").about(Scope::UpTo(stable.sequence().0)),
            Self::ViewChange(signed) => {
                let stable = signed.body.stable.sequence().0;
                Outline::new("stable checkpoint").number(stable).of(signed.body.view.0)
            }
            Self::NewView(signed) => {
                let again = signed.body.pre_prepares.len() as u64;
                Outline::new("slots to prepare again:").number(again).of(signed.body.view.0)
            }
            Self::Status(signed) => {
                let what = if signed.body.active { "committed" } else { "waits for the view; committed" };
                Outline::new(what).number(signed.body.committed.0).of(signed.body.view.0)
            }
            Self::FetchBatch(fetch) => {
                Outline::new("").about(Scope::Slots(fetch.sequence.0, fetch.sequence.0)).with(&fetch.digest)
            }
            Self::Batch { sequence, batch } => commands(batch).about(Scope::Slots(sequence.0, sequence.0)),
            Self::FetchState(fetch) => {
                Outline::new("piece").number(fetch.number.into()).about(Scope::UpTo(fetch.sequence.0))
            }
            Self::State(state) => {
                Outline::new("piece").number(state.number.into()).about(Scope::UpTo(state.sequence.0))
            }
            Self::Read(round) => Outline::new("round").number(round.number),
            Self::ReadReport(report) => Outline::new("prepared up to").number(report.prepared.0),
            Self::Evidence(_) => Outline::new("proof of a lie"),
            Self::FetchMembers(fetch) => Outline::new("after").number(fetch.after.0),
            Self::Members(_) | Self::Successors(_) => Outline::new("the next members"),
        }
    }
}

fn commands(batch: &Batch) -> Outline {
    Outline::new("commands:").number(batch.commands() as u64)
}

fn slot(outline: Outline, view: View, sequence: Sequence, digest: &Digest) -> Outline {
    outline.of(view.0).about(Scope::Slots(sequence.0, sequence.0)).with(digest)
}
