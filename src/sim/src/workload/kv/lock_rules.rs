//! [`CallRecord`]: judges each request of a lock call by the invariants of
//! [`QueueCall`](consensusctl_kv::QueueCall).

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_kv::{
    CompareResult, CompareTarget, QueueStep, RangeResponse, TxnOp, TxnOpResponse, TxnRequest, TxnResponse,
    Withdrawal,
};

/// What the responses to a lock call have shown about the caller's key.
#[derive(Debug, Default)]
pub(super) struct CallRecord {
    /// The last write of the key that the call has seen: 0 for a missing key, and `None` if the call must read first.
    seen: Option<i64>,
    /// The revision at which the call has created the key.
    created: Option<i64>,
    has_written: bool,
    deletions: usize,
}

impl CallRecord {
    /// Checks a `step` that the call takes.
    pub(super) fn check(&mut self, step: &QueueStep) -> CheckResult {
        match step {
            QueueStep::Enter(txn) | QueueStep::Write(txn) => {
                self.deletions += usize::from(matches!(txn.success[..], [TxnOp::DeleteRange(_)]));
                require(self.seen.is_some(), "writes its key before it has read the key")?;
                require(condition_of(txn) == self.seen, "may overwrite a write that it has not seen")?;
                require(self.deletions <= 1, "tries again to delete its key")
            }
            QueueStep::Reply(reply) if !reply.succeeded => Ok(()),
            QueueStep::Wait(_) | QueueStep::Reply(_) => {
                require(self.has_written, "relies on a key that it has not written")
            }
            QueueStep::Read(_) | QueueStep::Conflict => Ok(()),
        }
    }

    /// Checks that an abandoned call withdraws exactly the key that the call has created.
    pub(super) fn check_withdrawal(&self, withdrawal: Option<Withdrawal>) -> CheckResult {
        let condition = withdrawal.and_then(|mut attempts| attempts.next()).map(|txn| condition_of(&txn));
        require(condition == self.created.map(Some), "does not withdraw exactly what it has created")
    }

    pub(super) fn on_read(&mut self, response: &RangeResponse) {
        // After its write, a call also reads the keys of other callers.
        if !self.has_written {
            self.seen = Some(response.kvs.first().map_or(0, |kv| kv.mod_revision));
        }
    }

    pub(super) fn on_executed(&mut self, response: &TxnResponse) {
        let was_missing = self.seen.take() == Some(0);
        if response.succeeded {
            self.has_written = true;
            self.created = was_missing.then_some(response.revision);
        } else if let Some(TxnOpResponse::Range(range)) = response.responses.first() {
            self.on_read(range);
        }
    }
}

/// The revision at which a key must have been written last for `txn` to succeed; `None` for any other condition.
fn condition_of(txn: &TxnRequest) -> Option<i64> {
    let [compare] = &txn.compare[..] else { return None };
    let CompareTarget::Mod(revision) = compare.target else { return None };
    (compare.result == CompareResult::Equal).then_some(revision)
}

fn require(holds: bool, mistake: &str) -> CheckResult {
    if holds {
        return Ok(());
    }
    Err(Violation::new("lock-calls-undo-nothing", format!("a lock call {mistake}")))
}
