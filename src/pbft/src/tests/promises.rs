//! Checks the promises of honest replicas, across restarts: a message must not contradict an earlier one, and must not
//! be sent before its record is durable.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::{Digest, Encode};

use crate::message::Message;
use crate::state::record::Record;

/// The kind, view and sequence number of a signed message. A replica may sign only one message for each such
/// combination.
type Subject = (&'static str, u64, u64);

/// Checks that one replica never contradicts its earlier messages, and sends no vote before its log record is durable.
#[derive(Default)]
pub(super) struct Promises {
    sent: BTreeMap<Subject, Vec<u8>>,
    /// The subjects and digests of all records that were ever durable.
    durable: BTreeSet<(Subject, Digest)>,
    last_view: u64,
}

impl Promises {
    /// Notes that `record` has become durable.
    pub(super) fn note(&mut self, record: &Record) {
        let none = Digest::default();
        let mut add = |kind, view, sequence, digest| {
            self.durable.insert(((kind, view, sequence), digest));
        };
        match record {
            Record::PrePrepare { pre_prepare, .. } => {
                let body = &pre_prepare.body;
                add("proposal", body.view.0, body.sequence.0, body.digest);
            }
            Record::Prepared(prepared) => {
                add("commit", prepared.view().0, prepared.sequence().0, prepared.digest());
            }
            Record::Checkpoint(signed) => add("checkpoint", 0, signed.body.sequence.0, signed.body.digest),
            Record::ViewChange(signed) => add("view-change", signed.body.view.0, 0, none),
            Record::NewView(signed) => add("new-view", signed.body.view.0, 0, none),
            Record::Committed { .. }
            | Record::Decision { .. }
            | Record::Stable(_)
            | Record::Evidence { .. }
            | Record::Members(_)
            | Record::MembersCopy(_) => {}
        }
    }

    /// Asserts that a message from replica `id` is backed by a durable record and contradicts no earlier message.
    pub(super) fn check(&mut self, id: u64, message: &Message) {
        let none = Digest::default();
        let (subject, digest, signer, bytes) = match message {
            Message::PrePrepare { pre_prepare: signed, .. } => {
                let body = &signed.body;
                let subject = ("proposal", body.view.0, body.sequence.0);
                (subject, body.digest, body.replica, signed.to_bytes())
            }
            Message::Prepare(signed) => {
                let body = &signed.body;
                let subject = ("proposal", body.view.0, body.sequence.0);
                (subject, body.digest, body.replica, signed.to_bytes())
            }
            Message::Commit(signed) => {
                let body = &signed.body;
                (("commit", body.view.0, body.sequence.0), body.digest, body.replica, signed.to_bytes())
            }
            Message::Checkpoint(signed) => {
                let body = &signed.body;
                (("checkpoint", 0, body.sequence.0), body.digest, body.replica, signed.to_bytes())
            }
            Message::ViewChange(signed) => {
                (("view-change", signed.body.view.0, 0), none, signed.body.replica, signed.to_bytes())
            }
            Message::NewView(signed) => {
                (("new-view", signed.body.view.0, 0), none, signed.body.replica, signed.to_bytes())
            }
            Message::Status(signed) => {
                let view = signed.body.view.0;
                assert!(
                    self.last_view <= view,
                    "n{id} claims to be in view {view}, after view {}",
                    self.last_view
                );
                self.last_view = view;
                return;
            }
            _ => return,
        };
        if signer.0 != id {
            return; // The message is relayed.
        }
        assert!(
            self.durable.contains(&(subject, digest)),
            "n{id}: the record for {subject:?} is not durable"
        );
        let before = self.sent.entry(subject).or_insert_with(|| bytes.to_vec());
        assert_eq!(*before, bytes.to_vec(), "n{id} sends two different messages for {subject:?}");
    }
}
