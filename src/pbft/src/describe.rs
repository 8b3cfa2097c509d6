//! Descriptions of PBFT's messages and records, for traces.

use bytes::Bytes;
use consensusctl_core::text::joined;
use consensusctl_core::{Digest, Member, NodeId, RequestId};

use crate::message::{
    Batch, ConfigurationCertificate, Message, Prepared, Reply, Sequence, Signed, SignedStatement, View,
    ViewChange,
};
use crate::state::record::Record;

pub(crate) fn message(message: &Message) -> String {
    match message {
        Message::Request(request) => format!("Request {}", ids(request.body.ids())),
        Message::PrePrepare { pre_prepare: Signed { body, .. }, batch } => {
            let slot = slot(body.view, body.sequence, body.digest);
            format!("PrePrepare {slot}: {}", content(batch))
        }
        Message::Prepare(Signed { body, .. }) => {
            format!("Prepare {} from n{}", slot(body.view, body.sequence, body.digest), body.replica)
        }
        Message::Commit(Signed { body, .. }) => {
            format!("Commit {} from n{}", slot(body.view, body.sequence, body.digest), body.replica)
        }
        Message::Reply(signed) => format!("Reply {}", reply(&signed.body)),
        Message::Disputed(signed) => {
            format!("Disputed: {} from n{}", reply(&signed.body), signed.body.replica)
        }
        Message::Checkpoint(Signed { body, .. }) => {
            format!("Checkpoint {} ({}) from n{}", body.sequence, body.digest.short(), body.replica)
        }
        Message::Stable(stable) => {
            let digest = stable.digest().unwrap_or_default();
            format!("Stable {} ({})", stable.sequence(), digest.short())
        }
        Message::ViewChange(signed) => format!("ViewChange {}", view_change(&signed.body)),
        Message::NewView(Signed { body, .. }) => {
            let voters: Vec<_> =
                body.view_changes.iter().map(|signed| format!("n{}", signed.body.replica)).collect();
            let pre_prepares: Vec<_> = body
                .pre_prepares
                .iter()
                .map(|signed| format!("{} ({})", signed.body.sequence, signed.body.digest.short()))
                .collect();
            format!("NewView {}: V from {}, O [{}]", body.view, voters.join(" "), pre_prepares.join(" "))
        }
        Message::Status(Signed { body, .. }) => {
            let active = if body.active { "in" } else { "changing to" };
            let fetching = match body.fetching {
                Sequence::ZERO => String::new(),
                sequence => format!(", fetching {sequence}"),
            };
            format!(
                "Status: {active} view {}, committed {}, stable {}{fetching}",
                body.view, body.committed, body.stable
            )
        }
        Message::FetchBatch(fetch) => format!("FetchBatch {} ({})", fetch.sequence, fetch.digest.short()),
        Message::Batch { sequence, batch } => format!("Batch {sequence}: {}", content(batch)),
        Message::FetchState(fetch) => format!("FetchState {} piece {}", fetch.sequence, fetch.number),
        Message::State(state) => {
            let gone = if state.data.is_none() { ", no longer available" } else { "" };
            format!("State {} piece {} of {}{gone}", state.sequence, state.number, state.pieces)
        }
        Message::Evidence(evidence) => {
            format!("Evidence: {}", joined(evidence.statements().iter().map(statement)))
        }
        Message::Read(round) => format!("Read round {}", round.number),
        Message::ReadReport(it) => format!("ReadReport round {}: prepared {}", it.round.number, it.prepared),
        Message::FetchMembers(fetch) => format!("FetchMembers after {}", fetch.after),
        Message::Members(successors) => format!("Members {}", members(successors)),
        Message::Successors(successors) => format!("Successors {}", members(successors)),
    }
}

fn reply(reply: &Reply) -> String {
    let counters: Vec<_> = reply.results.iter().map(|(counter, _)| counter.to_string()).collect();
    format!("in view {} to {}.{}: {}", reply.view, reply.client, reply.incarnation, counters.join(" "))
}

pub(crate) fn record(record: &Record) -> String {
    match record {
        Record::PrePrepare { pre_prepare: Signed { body, .. }, batch } => {
            let slot = slot(body.view, body.sequence, body.digest);
            let content = batch.as_ref().map_or_else(|| "batch already logged".to_owned(), content);
            format!("pre-prepared {slot}: {content}")
        }
        Record::Prepared(prepared) => format!("prepared {}", certificate(prepared)),
        Record::Committed { sequence, digest, .. } => format!("committed {sequence} ({})", digest.short()),
        Record::Checkpoint(signed) => {
            format!("checkpoint {} ({})", signed.body.sequence, signed.body.digest.short())
        }
        Record::Stable(stable) => format!("stable {}", stable.sequence()),
        Record::ViewChange(signed) => format!("view change {}", view_change(&signed.body)),
        Record::NewView(signed) => format!("new view {}", signed.body.view),
        Record::Evidence { statement, .. } => format!("evidence {}", self::statement(statement)),
        Record::Decision { sequence, commits, .. } => format!("COMMITs for {sequence}: {}", commits.len()),
        Record::Members(next) => format!("members {}", members(std::slice::from_ref(next))),
        Record::MembersCopy(link) => format!("copy of the members after {}", link.index()),
    }
}

/// Describes a log record, showing its commands instead of the request ids. `command` formats one command.
pub(crate) fn stored(record: &Record, command: fn(&Bytes) -> String) -> String {
    let (head, batch) = match record {
        Record::PrePrepare { pre_prepare: Signed { body, .. }, batch: Some(batch) } => {
            (format!("pre-prepared {}", slot(body.view, body.sequence, body.digest)), batch)
        }
        Record::Committed { batch: Some(batch), .. } => (self::record(record), batch),
        _ => return self::record(record),
    };
    let commands = batch.0.iter().flat_map(|request| &request.body.commands);
    let commands: Vec<String> = commands.map(|(_, bytes)| command(bytes)).collect();
    format!("{head}  {}", if commands.is_empty() { "null request".to_owned() } else { commands.join("; ") })
}

fn members(successors: &[ConfigurationCertificate]) -> String {
    let of = |ConfigurationCertificate { configuration, .. }: &ConfigurationCertificate| {
        let member = |(id, member): (NodeId, &Member)| {
            if member.votes() { id.to_string() } else { format!("{id} (learner)") }
        };
        format!("after {}: {}", configuration.index, joined(configuration.members().map(member)))
    };
    successors.iter().map(of).collect::<Vec<_>>().join("; ")
}

fn statement(statement: &SignedStatement) -> String {
    match statement {
        SignedStatement::PrePrepare(signed) => {
            message(&Message::PrePrepare { pre_prepare: *signed, batch: Batch::default() })
        }
        SignedStatement::Prepare(signed) => message(&Message::Prepare(*signed)),
        SignedStatement::Commit(signed) => message(&Message::Commit(*signed)),
        SignedStatement::Checkpoint(signed) => message(&Message::Checkpoint(*signed)),
        SignedStatement::ViewChange(signed) => format!("ViewChange {}", view_change(&signed.body)),
        SignedStatement::NewView(signed) => {
            format!("NewView {} from n{}", signed.body.view, signed.body.replica)
        }
        SignedStatement::Certificate(prepared) => format!("certificate {}", certificate(prepared)),
    }
}

fn slot(view: View, sequence: Sequence, digest: Digest) -> String {
    format!("{sequence} in view {view} ({})", digest.short())
}

fn certificate(prepared: &Prepared) -> String {
    slot(prepared.view(), prepared.sequence(), prepared.digest())
}

fn view_change(view_change: &ViewChange) -> String {
    let stable = view_change.stable.sequence();
    let prepared = joined(view_change.prepared.iter().map(certificate));
    format!("{} from n{}: stable {stable}, prepared [{prepared}]", view_change.view, view_change.replica)
}

fn content(batch: &Batch) -> String {
    let all: Vec<_> = batch.0.iter().map(|request| ids(request.body.ids())).collect();
    if all.is_empty() { "no batch".to_owned() } else { all.join(" ") }
}

fn ids(ids: impl Iterator<Item = RequestId>) -> String {
    let ids: Vec<_> = ids.map(|id| id.to_string()).collect();
    ids.join(" ")
}
