//! What a follower does with its leader's entries and snapshots (§5.3, §7).

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Index, Input, InstallProgress, NodeId, Role, SnapshotMeta, StoredAction, probe};

use super::{Shadow, Step};
use crate::message::{AppendEntries, AppendOutcome, Body, InstallOutcome, InstallSnapshot};
use crate::storage::record::Entry;

/// A snapshot that a server is receiving.
#[derive(Debug)]
pub(super) struct Receiving {
    from: NodeId,
    meta: SnapshotMeta,
    /// The number of the next piece to store.
    next: u32,
}

impl Receiving {
    fn is_complete(&self) -> bool {
        self.next >= self.meta.pieces
    }
}

/// What an input demands of a follower. The default demands nothing.
#[derive(Default)]
struct Duty<'a> {
    /// The entries to write.
    entries: &'a [Entry],
    /// The index up to which the input proves the log to be committed.
    commit: Index,
    /// Whether a partly received snapshot has become useless.
    abandons: bool,
    /// The piece to store.
    piece: Option<&'a InstallSnapshot>,
    /// The answer to entries. A follower whose state machine is far behind acknowledges fewer entries.
    outcome: Option<AppendOutcome>,
    /// The answer about a snapshot, with the answer's receiver and the snapshot's index.
    report: Option<(NodeId, Index, InstallOutcome)>,
}

impl Shadow {
    /// Whether a received snapshot is about to replace the server's state.
    pub(super) fn is_installing(&self) -> bool {
        self.receiving.as_ref().is_some_and(Receiving::is_complete)
    }

    /// Checks that the server writes, commits and stores what the input demands. Returns the due answer to entries.
    pub(super) fn check_following(&mut self, step: &Step<'_>) -> CheckResult<Option<AppendOutcome>> {
        let duty = match (step.received(), step.input) {
            (Some((_, Body::AppendEntries(append))), _) => self.duty_for_entries(append),
            (Some((from, Body::InstallSnapshot(piece))), _) => self.duty_for_piece(step, from, piece),
            (_, Input::Install(progress)) => self.duty_for_progress(step, progress)?,
            _ => Duty::default(),
        };
        let leads = step.replica.role() == Role::Leader || self.election.leader == Some(self.id);
        if !leads {
            require!(
                step.written().eq(duty.entries),
                "followers-obey",
                "writes {} entries that are not the {} new entries from its leader",
                step.written().count(),
                duty.entries.len()
            );
            let due = (duty.commit > self.commit && !self.is_installing()).then_some(duty.commit);
            let committed = step.out.committed.last().map(|slot| slot.index);
            require!(committed == due, "followers-obey", "commits up to {committed:?} instead of {due:?}");
        }
        let gives_up = matches!(step.input, Input::Timeout) && step.out.stored.is_some();
        let abandoned =
            self.receiving.take_if(|receiving| !receiving.is_complete() && (duty.abandons || gives_up));
        let due = abandoned.map(|_| StoredAction::Abandon);
        require!(
            step.out.stored == due,
            "snapshots-are-installed-rightly",
            "does {:?} instead of {due:?} with a partly received snapshot",
            step.out.stored
        );
        let stored = step
            .out
            .install
            .iter()
            .map(|it| (&it.piece.meta, it.piece.number, it.piece.data.as_ref(), it.repair));
        require!(
            stored.eq(duty.piece.map(|piece| (&piece.meta, piece.number, Some(&piece.data), false))),
            "snapshots-are-installed-rightly",
            "does not store exactly the next piece of a snapshot that it needs"
        );
        let report = step.sent().find_map(|(to, body)| match body {
            Body::InstallSnapshotResponse(response) => Some((to, response.index, response.outcome)),
            _ => None,
        });
        require!(
            step.is_due_answer(report, duty.report),
            "snapshots-are-installed-rightly",
            "reports {report:?} instead of {:?}",
            duty.report
        );
        Ok(duty.outcome)
    }

    fn duty_for_entries<'a>(&self, append: &'a AppendEntries) -> Duty<'a> {
        let AppendEntries { prev_index, prev_term, .. } = *append;
        if prev_index >= self.base && self.log.term_at(prev_index) != Some(prev_term) {
            probe!(
                Trigger, "a follower lacks the last entries of a past term",
                if prev_term < self.term && prev_term == self.log.last_term()
            );
            let index = self.log.last_up_to_term(prev_term).min(prev_index).max(self.base);
            let term = self.log.term_at(index).unwrap_or_default();
            return Duty {
                outcome: Some(AppendOutcome::Conflict { prev_index, index, term }),
                ..Duty::default()
            };
        }
        probe!(Rare, "matching entries arrive during an installation", if self.is_installing());
        let last = append.entries.last().map_or(prev_index, |entry| entry.index);
        let compacted = append.entries.partition_point(|entry| entry.index <= self.base);
        let offered = &append.entries[compacted..];
        let needs_room =
            last > self.log.last_index() && offered.iter().any(|entry| entry.proposal().is_some());
        if needs_room && self.disk.pressure.is_full() {
            return Duty { outcome: Some(AppendOutcome::Full), abandons: true, ..Duty::default() };
        }
        let known =
            offered.iter().take_while(|entry| self.log.term_at(entry.index) == Some(entry.term)).count();
        let matched =
            if offered.is_empty() { last.min(self.log.durable_index().max(self.base)) } else { last };
        Duty {
            entries: &offered[known..],
            commit: append.commit.min(last),
            abandons: true,
            outcome: Some(AppendOutcome::Matched(matched)),
            ..Duty::default()
        }
    }

    fn duty_for_piece<'a>(&mut self, step: &Step<'_>, from: NodeId, piece: &'a InstallSnapshot) -> Duty<'a> {
        let index = piece.meta.index;
        if index <= self.commit || self.log.term_at(index) == Some(piece.meta.epoch) {
            let report = Some((from, index, InstallOutcome::Done));
            return Duty { commit: index, abandons: index > self.commit, report, ..Duty::default() };
        }
        if self.is_installing() {
            return Duty::default();
        }
        let other =
            self.receiving.take_if(|receiving| receiving.from != from || receiving.meta != piece.meta);
        probe!(
            "a partly received snapshot gives way to another",
            if other.is_some_and(|other| other.next > 0)
        );
        let receiving =
            self.receiving.get_or_insert_with(|| Receiving { from, meta: piece.meta.clone(), next: 0 });
        if piece.number != receiving.next {
            return Duty {
                report: Some((from, index, InstallOutcome::Next(receiving.next))),
                ..Duty::default()
            };
        }
        probe!(Trigger, "a follower gets the first piece of a snapshot", if piece.number == 0);
        probe!(
            Trigger,
            "a follower has confirmed a part of a snapshot",
            if piece.number == step.options.max_inflight_pieces && piece.number + 1 < piece.meta.pieces
        );
        receiving.next += 1;
        Duty { piece: Some(piece), ..Duty::default() }
    }

    fn duty_for_progress(
        &mut self,
        step: &Step<'_>,
        progress: &InstallProgress,
    ) -> CheckResult<Duty<'static>> {
        let report = match progress {
            InstallProgress::Stored { index, next } => {
                let receiving =
                    self.receiving.as_ref().filter(|it| it.meta.index == *index && *next < it.meta.pieces);
                receiving.map(|it| (it.from, *index, InstallOutcome::Next(*next)))
            }
            InstallProgress::Failed { index, .. } => {
                let receiving = self.receiving.take_if(|it| it.meta.index == *index);
                receiving.map(|it| (it.from, *index, InstallOutcome::Failed))
            }
            InstallProgress::Done(meta) => {
                let continues = self.log.term_at(meta.index) == Some(meta.epoch);
                probe!(
                    Trigger,
                    "a snapshot replaces a longer log",
                    if !continues && self.log.last_index() > meta.index
                );
                require!(
                    !continues || !step.resets_log(),
                    "snapshots-are-installed-rightly",
                    "discards a log that continues snapshot {}",
                    meta.index
                );
                self.receiving.take().map(|it| (it.from, meta.index, InstallOutcome::Done))
            }
            InstallProgress::Shared { .. } => None,
        };
        Ok(Duty { report: report.filter(|(to, ..)| self.election.leader == Some(*to)), ..Duty::default() })
    }

    /// Checks that the server answers entries with the outcome `due`, as soon as its disk allows.
    pub(super) fn check_append_response(&self, step: &Step<'_>, due: Option<AppendOutcome>) -> CheckResult {
        let (Some((from, Body::AppendEntries(append))), Some(mut due)) = (step.received(), due) else {
            return Ok(());
        };
        let given = step.out.messages.iter().find_map(|outgoing| match &outgoing.message.body {
            Body::AppendEntriesResponse(response) if outgoing.to == from => Some((response, outgoing.after)),
            _ => None,
        });
        let Some((response, after)) = given else {
            require!(!append.reply || step.has_slow_disk(), "followers-obey", "does not answer its leader");
            return Ok(());
        };
        if let AppendOutcome::Matched(index) = due {
            // With a large backlog to execute, a follower acknowledges only the entries that it has applied.
            let withheld = AppendOutcome::Matched(index.min(self.applied));
            if response.outcome == withheld && self.applied < self.commit {
                due = withheld;
            }
            require!(
                index <= self.snapshot || self.log.lsn_at(index) <= Some(after.max(self.disk.durable)),
                "durable-before-sent",
                "does not hold back the acknowledgement of entry {index} until the entry is durable"
            );
        }
        require!(append.reply, "followers-obey", "answers an AppendEntries that asks for no answer");
        require!(
            (response.outcome, response.round, response.data) == (due, append.round, self.data),
            "followers-obey",
            "answers round {} with {response:?} instead of {due:?}",
            append.round
        );
        require!(
            !append.entries.is_empty() || after <= self.disk.hard_state,
            "followers-obey",
            "lets the answer to a heartbeat wait for record {after}"
        );
        Ok(())
    }
}
