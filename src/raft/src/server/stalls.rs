//! [`Stalls`]: recognises a narrow link, on which a silent peer may still be alive.
//!
//! When several connections share a narrow uplink, TCP can starve one of them for seconds, in both directions. Such a
//! stall looks like a crash. So a server tolerates stalls only after it has seen one message make progress for a whole
//! election timeout. Neither a crash nor a partition produces that evidence.
//!
//! The tolerance outlasts the slow message. A follower that has its copy can still be starved by the copies for other
//! followers, or by the next message. So a leader that crashes just after a slow message is replaced one stall later.

use std::time::Duration;

use consensusctl_core::transport::{Lane, LinkEvent};
use consensusctl_core::{Input, NodeId, Time, VecMap};

use crate::message::lanes::{APPEND_ENTRIES, INSTALL_SNAPSHOT};
use crate::message::{AppendOutcome, Body, Message};
use crate::options::Options;

/// For how long a connection may stand still, in maximum election timeouts. By default, that covers three
/// retransmissions by TCP.
const STALL_TIMEOUTS: u32 = 5;
/// For how many stalls a link counts as narrow after a slow message. The copies for other followers may take longer.
const REMEMBERED_STALLS: u32 = 3;
/// How many signs of progress a slow message needs. Two signs may be far apart merely because a process was paused.
const MIN_SIGNS: u32 = 3;

/// What a server knows about slow messages from a leader, as their receiver or their sender.
#[derive(Debug, Default)]
pub(crate) struct Stalls {
    /// The time of the first sign of progress and the number of signs, for the incomplete message of each link.
    incomplete: VecMap<NodeId, (Time, u32)>,
    /// When a slow message last made progress.
    last_slow: Option<Time>,
}

impl Stalls {
    /// Notes whether `input` shows the progress or the end of a leader's message.
    pub(crate) fn observe(&mut self, now: Time, input: &Input<Message>, options: &Options) {
        match input {
            Input::Link {
                peer,
                event: LinkEvent::Arriving { lane: Lane::Request(APPEND_ENTRIES | INSTALL_SNAPSHOT), .. },
            } => self.on_progress(now, *peer, options),
            Input::Message { from, message } => match &message.get().body {
                Body::AppendEntriesResponse(response) if response.outcome == AppendOutcome::Receiving => {
                    self.on_progress(now, *from, options);
                }
                Body::AppendEntries(_) | Body::InstallSnapshot(_) | Body::AppendEntriesResponse(_) => {
                    self.incomplete.remove(from);
                }
                _ => {}
            },
            _ => {}
        }
    }

    fn on_progress(&mut self, now: Time, peer: NodeId, options: &Options) {
        let (began, earlier_signs) = self.incomplete.get(&peer).copied().unwrap_or((now, 0));
        let signs = earlier_signs.saturating_add(1);
        self.incomplete.insert(peer, (began, signs));
        if signs >= MIN_SIGNS && now.since(began) >= options.election_timeout_min() {
            self.last_slow = Some(now);
        }
    }

    /// How much longer than usual a leader or a follower may be silent; zero unless a message has recently been slow.
    pub(crate) fn allowance(&self, now: Time, options: &Options) -> Duration {
        let stall = options.election_timeout_max() * STALL_TIMEOUTS;
        let is_narrow = self.last_slow.is_some_and(|at| now.since(at) < stall * REMEMBERED_STALLS);
        if is_narrow { stall } else { Duration::ZERO }
    }
}
