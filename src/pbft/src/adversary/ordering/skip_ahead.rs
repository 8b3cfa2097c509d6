//! A primary that skips sequence numbers.

use consensusctl_core::Outgoing;

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox};
use crate::message::{Message, Sequence};

/// The domain separator for the call of [`FaultyReplica::choose`] that decides whether the primary skips sequence
/// numbers.
const IS_SKIPPED: u64 = 1;
const DISTANCE: u64 = 2;

/// The distances that the primary may skip, in sequence numbers: within the window, beyond it, and far beyond any
/// window.
const SKIPS: [u64; 6] = [1, 4, 12, 40, 1000, 1 << 40];

/// The attack in which the primary skips sequence numbers (TOCS §4.4).
///
/// A third of its batches get a number that is too high, and all backups are sent the same number. The resulting gap
/// blocks execution, and uses up the numbers between the water marks.
#[derive(Debug)]
pub(crate) struct SkipAhead;

impl AttackStrategy for SkipAhead {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        let Outgoing { to, message, after } = outgoing;
        let message = match message {
            Message::PrePrepare { mut pre_prepare, batch } if pre_prepare.body.replica == me.id() => {
                let body = pre_prepare.body;
                let about = |word| [word, body.view.0, body.sequence.0];
                if me.choose(3, &about(IS_SKIPPED)) == 0 {
                    let skip = SKIPS[me.choose(SKIPS.len() as u64, &about(DISTANCE)) as usize];
                    let later = Sequence(body.sequence.0.saturating_add(skip));
                    pre_prepare = me.pre_prepare((body.view, later), body.digest);
                }
                Message::PrePrepare { pre_prepare, batch }
            }
            message => message,
        };
        out.push(Outgoing { to, message, after });
    }
}
