//! Messages in the notation of the papers, for golden traces.

use std::collections::BTreeMap;

use consensusctl_core::{Digest, Message as _};

use crate::message::{Batch, Message, PrePrepare, Signed};

/// Describes messages. Remembers the batches that it has seen, to show `D(a)` for the digest of request a.
pub(super) struct Notation(BTreeMap<Digest, String>);

impl Notation {
    pub(super) fn new() -> Self {
        let mut notation = Self(BTreeMap::new());
        notation.name(&Batch::default());
        notation
    }

    pub(super) fn message(&mut self, message: &Message) -> String {
        match message {
            Message::Request(request) => {
                let batch = Batch(vec![request.clone()]);
                self.name(&batch);
                format!("REQUEST({})", operations(&batch))
            }
            Message::PrePrepare { pre_prepare, batch } => {
                self.name(batch);
                let PrePrepare { view, sequence, digest, .. } = pre_prepare.body;
                format!("PRE-PREPARE(v={view}, n={sequence}, d={})", self.digest(&digest))
            }
            Message::Prepare(signed) => {
                let body = signed.body;
                let digest = self.digest(&body.digest);
                format!("PREPARE(v={}, n={}, d={digest}, i={})", body.view, body.sequence, body.replica)
            }
            Message::Commit(signed) => {
                let body = signed.body;
                let digest = self.digest(&body.digest);
                format!("COMMIT(v={}, n={}, d={digest}, i={})", body.view, body.sequence, body.replica)
            }
            Message::Checkpoint(signed) => {
                let body = signed.body;
                let digest = self.digest(&body.digest);
                format!("CHECKPOINT(n={}, d={digest}, i={})", body.sequence, body.replica)
            }
            Message::ViewChange(signed) => {
                let body = &signed.body;
                let prepared = self.slots(body.prepared.iter().map(|prepared| &prepared.pre_prepare));
                let view = body.view;
                let stable = body.stable.sequence();
                let replica = body.replica;
                format!("VIEW-CHANGE(v={view}, n={stable}, P={{{prepared}}}, i={replica})")
            }
            Message::NewView(signed) => {
                let body = &signed.body;
                let voters = body.view_changes.iter().map(|signed| signed.body.replica.to_string());
                let voters = voters.collect::<Vec<_>>().join(", ");
                let proposals = self.slots(&body.pre_prepares);
                format!("NEW-VIEW(v={}, V={{{voters}}}, O={{{proposals}}})", body.view)
            }
            // The papers do not name these, or only in passing.
            Message::Stable(stable) => format!("STABLE(n={})", stable.sequence()),
            Message::FetchBatch(fetch) => {
                format!("FETCH-BATCH(n={}, d={})", fetch.sequence, self.digest(&fetch.digest))
            }
            Message::Batch { sequence, batch } => format!("BATCH(n={sequence}, {})", operations(batch)),
            Message::FetchState(fetch) => format!("FETCH(n={}, piece {})", fetch.sequence, fetch.number),
            Message::State(state) => {
                format!("DATA(n={}, piece {} of {})", state.sequence, state.number, state.pieces)
            }
            Message::Read(round) => format!("READ(r={})", round.number),
            Message::ReadReport(it) => format!("READ-REPORT(r={}, n={})", it.round.number, it.prepared),
            Message::Evidence(_) => "EVIDENCE".to_owned(),
            Message::FetchMembers(fetch) => format!("FETCH-MEMBERS(n={})", fetch.after),
            Message::Members(_) | Message::Successors(_) => "MEMBERS".to_owned(),
            Message::Reply(_) | Message::Disputed(_) | Message::Status(_) => message.kind().to_owned(),
        }
    }

    fn name(&mut self, batch: &Batch) {
        self.0.insert(batch.digest(), format!("D({})", operations(batch)));
    }

    /// Formats a digest. The digest of a known batch is shown by the batch's content, and any other is taken to be a
    /// state digest.
    fn digest(&self, digest: &Digest) -> String {
        self.0.get(digest).cloned().unwrap_or_else(|| digest.short())
    }

    fn slots<'a>(&self, pre_prepares: impl IntoIterator<Item = &'a Signed<PrePrepare>>) -> String {
        let slot = |PrePrepare { view, sequence, digest, .. }: PrePrepare| {
            format!("(v={view}, n={sequence}, d={})", self.digest(&digest))
        };
        pre_prepares.into_iter().map(|signed| slot(signed.body)).collect::<Vec<_>>().join(", ")
    }
}

fn operations(batch: &Batch) -> String {
    let commands = batch.0.iter().flat_map(|request| &request.body.commands);
    let names: Vec<_> = commands.map(|(_, command)| String::from_utf8_lossy(command)).collect();
    if names.is_empty() { "null".to_owned() } else { names.join(", ") }
}
