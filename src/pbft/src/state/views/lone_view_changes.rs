//! [`LoneViewChanges`]: replicas that left the view on their own.
//!
//! A single honest replica may leave the view, for example because its machine was slow for a moment, or because only
//! this replica lost messages. Its VIEW-CHANGE promises that it no longer votes in that view, so it can vote again only
//! in a later one. It executes what the others do, but the cluster tolerates one fewer fault in the meantime. So the
//! others follow it after a while, even if no request is waiting.
//!
//! The others do not follow the replica immediately, because Byzantine replicas could then keep the cluster busy with
//! view changes. Each time a replica is followed, its next wait doubles. The wait shrinks again while the replica
//! stays with the others.

use std::time::Duration;

use consensusctl_core::{Backoff, NodeId, Time, VecMap};

use crate::message::{Status, View};
use crate::options::Options;

/// How long the others initially wait before they join a view change that only one replica asked for, in request
/// timeouts. By default, this is ten seconds.
const FIRST_WAIT: u32 = 20;
/// The maximum time that a replica waits before it joins a view change that only one peer has requested.
const LONGEST_WAIT: Duration = Duration::from_hours(1);

/// A replica's wait is halved for each such period in which the replica was not followed. So a Byzantine replica causes
/// about one view change per period in the long run.
const HALF_LIFE: Duration = Duration::from_mins(2);

/// Tracks how long each replica has been requesting a view change that the other replicas have not joined.
#[derive(Debug, Default)]
pub(super) struct LoneViewChanges {
    of: VecMap<NodeId, LoneViewChange>,
}

#[derive(Debug, Default)]
struct LoneViewChange {
    /// Since when the peer has been waiting for a later view; `None` if the peer is in this replica's view.
    since: Option<Time>,
    /// The view that the peer is waiting to enter, according to its STATUS message.
    wanted: Option<View>,
    /// How many times this replica has changed views only to join this peer, which was waiting alone for a later view.
    ///
    /// The delay before the replica does so again doubles each time.
    followed: u32,
    /// When this replica last joined the peer.
    followed_at: Time,
}

impl LoneViewChange {
    fn doublings(&self, now: Time) -> u32 {
        let forgiven = now.since(self.followed_at).as_secs() / HALF_LIFE.as_secs();
        self.followed.saturating_sub(forgiven as u32)
    }

    fn has_waited(&self, now: Time, options: &Options) -> bool {
        let Some(since) = self.since else { return false };
        let first = options.request_timer().saturating_mul(FIRST_WAIT);
        let wait = Backoff { first, limit: LONGEST_WAIT }.delay(self.doublings(now));
        now.since(since) >= wait
    }
}

impl LoneViewChanges {
    /// Notes from its STATUS whether a replica is waiting for a later view than `view`.
    pub(super) fn note(&mut self, status: &Status, view: View, now: Time) {
        let lone = self.of.entry(status.replica).or_default();
        let waits = !status.active && status.view > view;
        lone.wanted = Some(status.view);
        lone.since = waits.then(|| lone.since.unwrap_or(now));
    }

    /// Marks the peers that were waiting for `view` as no longer waiting, because the view has started.
    pub(super) fn installed(&mut self, view: View) {
        self.of.values_mut().filter(|lone| lone.wanted <= Some(view)).for_each(|lone| lone.since = None);
    }

    /// Decides whether this replica should join a view change that only a single peer has requested.
    ///
    /// Returns `true` if a peer accepted by `may_follow` has waited long enough. That peer must then wait twice as long
    /// the next time.
    pub(super) fn follow(
        &mut self,
        now: Time,
        options: &Options,
        may_follow: impl Fn(NodeId) -> bool,
    ) -> bool {
        let waited =
            |(id, lone): &(&NodeId, &mut LoneViewChange)| lone.has_waited(now, options) && may_follow(**id);
        let Some((_, lone)) = self.of.iter_mut().find(waited) else { return false };
        lone.since = None;
        lone.followed = lone.doublings(now) + 1;
        lone.followed_at = now;
        true
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::Epoch;

    use super::*;

    #[test]
    fn the_wait_of_a_replica_shrinks_while_it_stays_with_the_others() {
        for (quiet_seconds, wait_seconds) in [(0, 40), (120, 20), (240, 10), (9000, 10)] {
            let since = Time::ZERO + Duration::from_secs(quiet_seconds);
            let lone = LoneViewChange { since: Some(since), followed: 2, ..LoneViewChange::default() };
            let has_waited =
                |seconds| lone.has_waited(since + Duration::from_secs(seconds), &Options::default());
            assert_eq!([wait_seconds - 1, wait_seconds].map(has_waited), [false, true]);
        }
    }

    #[test]
    fn a_replica_is_not_followed_beyond_the_view_that_it_wants() {
        for (installed, follows) in [(1, true), (2, false)] {
            let waiting = LoneViewChange {
                since: Some(Time::ZERO),
                wanted: Some(Epoch(2).into()),
                ..LoneViewChange::default()
            };
            let mut lone = LoneViewChanges { of: VecMap::from_iter([(NodeId(2), waiting)]) };
            lone.installed(Epoch(installed).into());
            assert_eq!(lone.follow(Time::ZERO + LONGEST_WAIT, &Options::default(), |_| true), follows);
        }
    }
}
