//! Descriptions of Raft's messages and records, for traces.

use bytes::Bytes;
use consensusctl_core::{Configuration, Member, MemberRole, Message as _, NodeId};

use crate::message::{AppendOutcome, Attempt, Body, InstallOutcome, Message};
use crate::storage::record::{Entry, Payload, Record};

pub(crate) fn message(message: &Message) -> String {
    let term = message.term;
    match &message.body {
        Body::RequestVote(request) => format!(
            "{} of term {term}: last entry {}@{}{}",
            if request.pre_vote { "PreVote" } else { "RequestVote" },
            request.last_index,
            request.last_term,
            if request.transfer { ", for a transfer" } else { "" }
        ),
        Body::RequestVoteResponse(response) => format!(
            "{} of term {term}: {}",
            if response.pre_vote { "PreVoteResponse" } else { "RequestVoteResponse" },
            if response.granted { "granted" } else { "refused" }
        ),
        Body::Removed(index) => format!("RequestVoteResponse of term {term}: not a member since {index}"),
        Body::AppendEntries(append) => {
            let entries: Vec<_> =
                append.entries.iter().map(|entry| format!("{}@{}", entry.index, entry.term)).collect();
            format!(
                "AppendEntries of term {term} after {}@{}: [{}], commit {}, round {}",
                append.prev_index,
                append.prev_term,
                entries.join(" "),
                append.commit,
                append.round
            )
        }
        Body::AppendEntriesResponse(response) => {
            let outcome = appended(response.outcome);
            format!("AppendEntriesResponse of term {term}: {outcome}, round {}", response.round)
        }
        Body::InstallSnapshot(piece) => {
            format!("InstallSnapshot of term {term}: {} piece {}", piece.meta.index, piece.number)
        }
        Body::InstallSnapshotResponse(response) => {
            let outcome = installed(response.outcome);
            format!("InstallSnapshotResponse of term {term}: {} {outcome}", response.index)
        }
        Body::TimeoutNow => format!("TimeoutNow of term {term}"),
        Body::TermOver(_) => format!("{} of term {term}: the request's term is over", message.kind()),
        Body::Forward(forward) => {
            let ids: Vec<_> = forward.proposals.iter().map(|proposal| proposal.id.to_string()).collect();
            format!("Forward of term {term}: {}", ids.join(" "))
        }
        Body::ForwardRejected(rejected) => format!("ForwardRejected of term {term}: {}", rejected.reason),
        Body::ReadIndex(request) => format!("ReadIndex of term {term}: {}", named(request.attempt)),
        Body::ReadIndexResponse(response) => {
            format!("ReadIndexResponse of term {term}: {} at {}", named(response.attempt), response.index)
        }
    }
}

pub(crate) fn appended(outcome: AppendOutcome) -> String {
    match outcome {
        AppendOutcome::Matched(index) => format!("matched up to {index}"),
        AppendOutcome::Conflict { prev_index, index, term } => {
            format!("conflict at {prev_index}, may match at {index}@{term}")
        }
        AppendOutcome::Receiving => "still receiving".to_owned(),
        AppendOutcome::Full => "the disk is full".to_owned(),
    }
}

pub(crate) fn installed(outcome: InstallOutcome) -> String {
    match outcome {
        InstallOutcome::Next(piece) => format!("needs piece {piece}"),
        InstallOutcome::Done => "already stored".to_owned(),
        InstallOutcome::Failed => "could not be stored".to_owned(),
    }
}

/// Describes the members, with their roles unless they simply vote.
pub(crate) fn members(configuration: &Configuration) -> String {
    let member = |(id, member): (NodeId, &Member)| match member.role() {
        MemberRole::Voter => id.to_string(),
        role => format!("{id} ({})", role.name()),
    };
    let members: Vec<String> = configuration.members().map(member).collect();
    members.join(", ") + if configuration.is_joint() { ", joint" } else { "" }
}

fn named(attempt: Attempt) -> String {
    format!("attempt {} of incarnation {}", attempt.counter, attempt.incarnation)
}

pub(crate) fn record(record: &Record) -> String {
    match record {
        Record::HardState { term, voted_for: Some(node), .. } => format!("term {term}, vote for n{node}"),
        Record::HardState { term, voted_for: None, .. } => format!("term {term}, no vote"),
        Record::Entry(Entry { index, term, payload: Payload::Noop }) => {
            format!("entry {index}@{term}: no-op")
        }
        Record::Entry(Entry { index, term, payload: Payload::Command(proposal) }) => {
            format!("entry {index}@{term}: command {}", proposal.id)
        }
        Record::Entry(Entry { index, term, payload: Payload::Configuration(configuration, _) }) => {
            format!("entry {index}@{term}: members {}", members(configuration))
        }
        Record::Reset { index, term } => format!("reset to {index}@{term}"),
        Record::Commit(index) => format!("committed up to {index}"),
    }
}

/// Describes a log record in one line, using `command` to format the client command in it, if any.
pub(crate) fn stored(record: &Record, command: fn(&Bytes) -> String) -> String {
    let Record::Entry(Entry { index, term, payload }) = record else { return self::record(record) };
    let content = match payload {
        Payload::Noop => "no-op".to_owned(),
        Payload::Command(proposal) => command(&proposal.command),
        Payload::Configuration(configuration, _) => format!("members {}", members(configuration)),
    };
    format!("{index}  term {term}  {content}")
}
