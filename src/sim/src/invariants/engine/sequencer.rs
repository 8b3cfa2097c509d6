//! [`SequencerShadow`]: what the sequencer owes for the outputs of its protocol.

use consensusctl_core::simulation::{CheckResult, Fingerprint, Violation};
use consensusctl_core::{Lsn, Message, NodeId, Output, Protocol, StateMachine};
use consensusctl_engine::{Effects, ExecutorWork};

use crate::invariants::difference::first_difference;

/// The model of one node's sequencer.
#[derive(Debug, Default)]
pub(crate) struct SequencerShadow {
    /// The last record that was reported as durable.
    durable: Lsn,
    /// For each message that waits for the disk: the record that the message waits for, and the message's mark.
    held: Vec<(Lsn, u64)>,
    /// The messages that have become due since the last check.
    messages: Messages,
    /// The work that has become due since the last check.
    work: Work,
}

/// A set of messages, reduced to what is cheap to compare.
#[derive(Debug, Default, PartialEq)]
struct Messages {
    count: usize,
    sum_of_marks: u64,
}

impl Messages {
    fn add(&mut self, mark: u64) {
        self.count += 1;
        self.sum_of_marks = self.sum_of_marks.wrapping_add(mark);
    }
}

/// A hash of a message's receiver and kind.
fn mark(to: NodeId, message: &impl Message) -> u64 {
    let mut mark = Fingerprint::seeded(to.0);
    mark.bytes(message.kind().as_bytes());
    mark.value()
}

/// How much work of each kind goes to the other stages.
#[derive(Debug, Default, PartialEq)]
struct Work {
    records: usize,
    retain_from: Option<Lsn>,
    probe: bool,
    record_reads: usize,
    slots: usize,
    reads: usize,
    /// The answers and rejections that go straight to callers.
    replies: usize,
    request_statuses: usize,
    snapshot_requests: usize,
}

impl SequencerShadow {
    /// Notes that the protocol learns that the records up to `durable` are durable.
    pub(crate) fn on_durable(&mut self, durable: Lsn) {
        self.durable = durable;
        for (_, mark) in self.held.extract_if(.., |(after, _)| *after <= durable) {
            self.messages.add(mark);
        }
    }

    /// Notes what a step of the protocol asks for.
    pub(crate) fn on_output<M: Message, R>(&mut self, out: &Output<M, R>) {
        for outgoing in &out.messages {
            let mark = mark(outgoing.to, &outgoing.message);
            if outgoing.after <= self.durable {
                self.messages.add(mark);
            } else {
                self.held.push((outgoing.after, mark));
            }
        }
        let work = &mut self.work;
        work.records += out.records.len();
        work.retain_from = out.retain_from.or(work.retain_from);
        work.probe |= out.probe;
        work.record_reads += out.read_records.len();
        work.slots += out.committed.len();
        let granted = out.reads.iter().filter(|(_, point)| point.is_ok()).count();
        work.reads += granted;
        work.replies += out.answers.len() + out.rejected.len() + out.reads.len() - granted;
        work.request_statuses += out.request_status.len();
        let requests =
            [out.checkpoint.is_some(), out.save.is_some(), out.release.is_some(), out.stored.is_some()];
        work.snapshot_requests +=
            out.pieces.len() + out.install.len() + requests.into_iter().map(usize::from).sum::<usize>();
    }

    /// Checks that `effects` are exactly what has become due since the last call.
    pub(crate) fn check<P: Protocol, M: StateMachine>(&mut self, effects: &Effects<P, M>) -> CheckResult {
        let due = std::mem::take(&mut self.messages);
        let mut sent = Messages::default();
        for (to, message) in &effects.send {
            sent.add(mark(*to, message));
        }
        if sent != due {
            let detail = format!(
                "releases {} messages that differ from the {} due messages; its log is durable up to {}",
                sent.count, due.count, self.durable
            );
            return Err(Violation::new("messages-leave-when-durable", detail));
        }
        let due = std::mem::take(&mut self.work);
        let passed = Work::of(effects);
        if passed != due {
            let detail = format!("passes on other work than requested: {}", first_difference(&passed, &due));
            return Err(Violation::new("outputs-are-passed-on", detail));
        }
        Ok(())
    }
}

impl Work {
    fn of<P: Protocol, M: StateMachine>(effects: &Effects<P, M>) -> Self {
        let mut work = Self {
            records: effects.log.records.len(),
            retain_from: effects.log.retain_from,
            probe: effects.log.probe,
            record_reads: effects.read_records.len(),
            replies: effects.answered.len() + effects.rejected.len(),
            snapshot_requests: effects.snapshot_store.len(),
            ..Self::default()
        };
        for item in &effects.execute {
            match item {
                ExecutorWork::Commit(slots) => work.slots += slots.len(),
                ExecutorWork::RequestStatus(ids) => work.request_statuses += ids.len(),
                ExecutorWork::Checkpoint(_) | ExecutorWork::Compare => work.snapshot_requests += 1,
                ExecutorWork::Read { .. } => work.reads += 1,
                ExecutorWork::Continue | ExecutorWork::Replace { .. } => {}
            }
        }
        work
    }
}
