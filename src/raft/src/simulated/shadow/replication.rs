//! The entries that a leader sends to each follower, from memory and from disk (§5.3, Diss. §10.2).

use std::collections::VecDeque;

use bytes::Bytes;
use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{
    Configuration, DataId, Decode as _, Index, Input, NodeId, RecordRequest, Time, probe,
};

use super::leader::Occasion;
use super::sending::Sending;
use super::{Shadow, Step};
use crate::message::{AppendEntries, AppendOutcome, Body, InstallOutcome};
use crate::server::resend::SMALL_BYTES;
use crate::storage::record::Record;

/// What a leader has sent to one follower in its term, and what the follower has answered.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(super) struct Follower {
    pub(super) id: NodeId,
    /// When the follower last answered.
    pub(super) heard: Time,
    /// The highest index that the follower has acknowledged.
    pub(super) matched: Index,
    /// The newest round of read confirmation that the follower has echoed.
    pub(super) round: u64,
    /// Whether the follower has reported a full disk, and has acknowledged nothing new since.
    pub(super) is_full: bool,
    pub(super) sending: Option<Sending>,
    pub(super) has_needed_snapshot: bool,
    /// Whether the follower's answers show where the logs match, so that entries must flow without a pause.
    pub(super) is_in_step: bool,
    /// The newest data directory from which the follower has answered.
    data: Option<DataId>,
    /// Whether the leader waits for records from its disk.
    is_reading: bool,
    /// The `prev_index` of the last message, until the follower refuses any message.
    assumed: Option<Index>,
    /// The index at which the last message ends.
    position: Index,
    /// The highest commit index that the follower was sent.
    told: Index,
    /// The last index and the size of each message that may count towards the leader's window.
    unanswered: VecDeque<(Index, usize)>,
}

impl Shadow {
    /// Checks that each `AppendEntries` is an excerpt of the log, within the limits, and with the right commit index.
    pub(super) fn check_sent_entries(&self, step: &Step<'_>) -> CheckResult {
        for (to, body) in step.sent() {
            let Body::AppendEntries(append) = body else { continue };
            let prev = append.prev_index;
            let count = append.entries.len();
            let last = Index(prev.0 + count as u64);
            let is_excerpt = self.log.term_at(prev) == Some(append.prev_term)
                && self.log.entries_after(prev).take(count).eq(&append.entries);
            require!(
                is_excerpt,
                "entries-equal-the-log",
                "sends {count} entries after {prev}@{} to node {to}, but its own log differs",
                append.prev_term
            );
            require!(
                (step.earlier.commit.min(last)..=self.commit.min(last)).contains(&append.commit),
                "entries-equal-the-log",
                "has committed {}, and sends node {to} the commit index {} with entries up to {last}",
                self.commit,
                append.commit
            );
            // The size of entries from disk is checked when the entries are requested.
            let fits = matches!(step.input, Input::Records(_)) || self.fits_message(step, prev, last);
            require!(
                fits && count <= step.options.max_append_entries,
                "messages-under-way-are-bounded",
                "sends node {to} too much in one message: the entries after {prev} up to {last}"
            );
        }
        Ok(())
    }

    fn fits_message(&self, step: &Step<'_>, prev: Index, last: Index) -> bool {
        last <= prev.next()
            || (self.log.bytes(prev, last) <= step.options.max_append_bytes
                && last.0 - prev.0 <= step.options.max_append_entries as u64)
    }
}

impl Follower {
    pub(super) fn new(id: NodeId, step: &Step<'_>) -> Self {
        Self { id, heard: step.now, position: step.earlier.last, ..Self::default() }
    }

    /// Whether the follower may count towards a quorum (invariant 10): the follower answers from the data directory
    /// that `configuration` names, or has not answered yet.
    pub(super) fn counts(&self, configuration: &Configuration) -> bool {
        self.data.is_none() || configuration.get(self.id).is_some_and(|member| member.data == self.data)
    }

    pub(super) fn is_active(&self, step: &Step<'_>) -> bool {
        step.now < self.heard + step.shortest_timeout()
    }

    /// Notes a message of the follower. Returns the outcome of a response to entries, unless the response comes from
    /// an earlier data directory or is only a sign of life.
    pub(super) fn on_response(
        &mut self,
        leader: &Shadow,
        step: &Step<'_>,
        body: &Body,
    ) -> Option<AppendOutcome> {
        match body {
            Body::AppendEntriesResponse(response) if self.data <= Some(response.data) => {
                if self.data.is_some_and(|data| data < response.data) {
                    probe!(
                        "a follower loses entries that it has acknowledged to its leader",
                        if self.matched > Index::ZERO
                    );
                    *self = Self::new(self.id, step);
                }
                self.data = Some(response.data);
                self.heard = step.now;
                self.round = self.round.max(response.round);
                match response.outcome {
                    AppendOutcome::Matched(index) => self.on_matched(leader, index),
                    AppendOutcome::Conflict { .. } => self.is_in_step = false,
                    AppendOutcome::Receiving => return None,
                    AppendOutcome::Full => {
                        self.is_in_step = false;
                        self.is_full = true;
                        self.assumed = None;
                        self.sending = None;
                    }
                }
                return Some(response.outcome);
            }
            Body::InstallSnapshotResponse(response) => {
                self.heard = step.now;
                let sending = self.sending.as_mut().filter(|sending| sending.index == response.index)?;
                sending.on_report(step.now, response.outcome);
                if response.outcome == InstallOutcome::Done {
                    self.on_matched(leader, response.index);
                }
            }
            _ => {}
        }
        None
    }

    fn on_matched(&mut self, leader: &Shadow, index: Index) {
        self.is_full &= index <= self.matched;
        self.matched = self.matched.max(index);
        while self.unanswered.pop_front_if(|(last, _)| *last <= index).is_some() {}
        self.sending.take_if(|_| self.matched >= leader.base);
        self.is_in_step |= index == self.matched && !self.is_full && self.sending.is_none();
    }

    /// Checks what the leader does for this follower in a step.
    pub(super) fn check(&mut self, leader: &Shadow, step: &Step<'_>, occasion: Occasion) -> CheckResult {
        let id = self.id;
        let outcome = occasion.answer.filter(|(from, _)| *from == id).map(|(_, outcome)| outcome);
        if let Some(outcome) = outcome {
            self.check_progress(leader, step, outcome)?;
        }
        let mut is_asked = false;
        for (_, body) in step.sent().filter(|(to, _)| *to == id) {
            if let Body::AppendEntries(append) = body {
                is_asked |= append.reply;
                self.on_sent(leader, append)?;
            }
        }
        require!(
            is_asked || !(occasion.is_heartbeat || occasion.is_elected),
            "timers-are-punctual",
            "leads, but sends node {id} no heartbeat"
        );
        if let Input::Records(read) = step.input
            && read.peer == id
        {
            self.check_read_records(leader, step, &read.records)?;
        }
        for request in step.out.read_records.iter().filter(|request| request.peer == id) {
            self.check_read_request(leader, step, request)?;
        }
        self.check_snapshot(leader, step, occasion)?;
        let last = leader.log.last_index();
        if self.is_in_step
            && (outcome.is_some() || last > step.earlier.last || !step.out.committed.is_empty())
        {
            // A large probe stays in flight, although the heartbeats after the probe ask about an earlier position.
            let large = self.unanswered.back().filter(|(_, bytes)| *bytes > SMALL_BYTES);
            let sent = self.position.max(self.matched).max(large.map_or(Index::ZERO, |(end, _)| *end));
            require!(
                sent >= last || self.is_reading || self.must_wait(leader) || !self.has_room(step),
                "entries-move-on",
                "has room for the entries after {sent}, but does not send them to node {id}"
            );
        }
        if self.is_in_step && (outcome.is_some() || !step.out.committed.is_empty()) {
            require!(
                self.told >= leader.commit.min(self.matched),
                "entries-move-on",
                "does not tell node {id} its commit index {}",
                leader.commit
            );
        }
        Ok(())
    }

    /// Checks that the leader uses a response: the follower is sent nothing that the response shows it to have.
    fn check_progress(&mut self, leader: &Shadow, step: &Step<'_>, outcome: AppendOutcome) -> CheckResult {
        let Some((id, _, matched, next)) = step.replica.progress().find(|(id, ..)| *id == self.id) else {
            return Ok(());
        };
        require!(
            matched == self.matched,
            "matched-is-confirmed",
            "believes that node {id} has confirmed entry {matched} instead of {}",
            self.matched
        );
        let AppendOutcome::Conflict { prev_index, index, term } = outcome else { return Ok(()) };
        let is_current =
            self.assumed.take() == Some(prev_index) && prev_index > matched && self.sending.is_none();
        if is_current && index >= leader.base && leader.log.term_at(index) == Some(term) {
            require!(
                next == index.max(matched).next(),
                "only-missed-bytes-are-sent",
                "continues at entry {next} for node {id}, whose log matches up to {index}"
            );
        }
        Ok(())
    }

    fn on_sent(&mut self, leader: &Shadow, append: &AppendEntries) -> CheckResult {
        let prev = append.prev_index;
        self.assumed = Some(prev);
        self.position = Index(prev.0 + append.entries.len() as u64);
        self.told = self.told.max(append.commit);
        if !append.entries.is_empty() {
            require!(
                !self.must_wait(leader),
                "entries-move-on",
                "sends entries to the learner {} before it has committed an entry of its term",
                self.id
            );
            require!(
                prev >= self.matched,
                "matched-is-not-sent-again",
                "sends node {} the entries after {prev}, although {} is confirmed",
                self.id,
                self.matched
            );
            require!(
                !self.is_full || append.entries.len() == 1,
                "only-missed-bytes-are-sent",
                "sends several entries to node {}, whose disk is full",
                self.id
            );
            while self.unanswered.pop_back_if(|(last, _)| *last > prev).is_some() {}
            self.unanswered.push_back((self.position, leader.log.bytes(prev, self.position)));
        }
        Ok(())
    }

    /// Whether the follower is a learner, and the leader has not committed an entry of its own term yet.
    fn must_wait(&self, leader: &Shadow) -> bool {
        let is_learner = leader.log.configuration().get(self.id).is_some_and(|member| !member.votes());
        is_learner && leader.log.term_at(leader.commit) != Some(leader.term)
    }

    /// Whether the leader's window certainly has room for another message.
    fn has_room(&self, step: &Step<'_>) -> bool {
        self.unanswered.len() < step.options.max_inflight_messages
            && self.unanswered.iter().map(|(_, bytes)| bytes).sum::<usize>() < step.options.max_inflight_bytes
    }

    /// Checks that the leader reads one message of durable entries at a time, with the follower's next entry in it.
    fn check_read_request(
        &mut self,
        leader: &Shadow,
        step: &Step<'_>,
        request: &RecordRequest,
    ) -> CheckResult {
        let id = self.id;
        probe!(Trigger, "a leader reads entries back from its disk");
        let was_reading = std::mem::replace(&mut self.is_reading, true);
        require!(!was_reading, "log-reads-serve-the-follower", "begins a second read for node {id}");
        let next = step.next_index(id).unwrap_or_default();
        let Some(lsn) = leader.log.lsn_at(next) else { return Ok(()) };
        let end = request.ranges.last().map_or(lsn, |range| *range.end());
        let is_right = request.ranges.iter().any(|range| range.contains(&lsn))
            && end <= leader.disk.durable
            && leader.fits_message(step, next.prev(), leader.log.last_up_to_record(end));
        require!(
            is_right,
            "log-reads-serve-the-follower",
            "reads the records {:?} for node {id}, which needs entry {next} from record {lsn}",
            request.ranges
        );
        Ok(())
    }

    /// Checks that the leader does not stay silent after it has read the entry that the follower can take next.
    fn check_read_records(&mut self, leader: &Shadow, step: &Step<'_>, records: &[Bytes]) -> CheckResult {
        let id = self.id;
        let was_reading = std::mem::take(&mut self.is_reading);
        let next = step.next_index(id).unwrap_or_default();
        probe!(Rare, "records arrive that a leader no longer waits for", if !was_reading);
        probe!(Rare, "entries are compacted while they are read back", if next <= leader.base);
        let is_idle =
            self.is_in_step && next > leader.base && step.out.messages.is_empty() && self.has_room(step);
        for bytes in records {
            let Ok(Record::Entry(entry)) = Record::from_bytes(bytes.clone()) else { continue };
            let is_replaced = leader.log.term_at(entry.index) != Some(entry.term);
            probe!("a replaced entry is read back from disk", if is_replaced);
            require!(
                !is_idle || self.must_wait(leader) || is_replaced || entry.index != next,
                "log-reads-serve-the-follower",
                "has read entry {next} for node {id}, but does not send the entry"
            );
        }
        Ok(())
    }
}
