//! [`WatchBudget`]: limits how much a BFT watch buffers from one replica before it can compare the replicas' changes.
//!
//! A revision can have hundreds of megabytes, and is compared only once it is complete. A fixed limit would either
//! refuse such revisions, or give that much memory to each Byzantine replica. So a replica may use only a little more
//! memory than `votes` replicas have needed, at least one of which is honest. Honest replicas send a large revision in
//! parallel, and so raise the limit together. A Byzantine replica cannot raise the limit alone.

use tokio::sync::watch;

/// By how many bytes a watch's buffer for one replica may exceed the largest size that an honest replica is known to
/// have needed.
///
/// The slack is necessary because honest replicas may split the same changes into responses differently.
const MAX_LEAD_BYTES: usize = 1 << 20;

/// Limits the memory that a watch uses for one replica's changes before they can be compared with those of other
/// replicas.
#[derive(Clone, Debug)]
pub(crate) struct WatchBudget {
    /// For each replica, the peak number of bytes needed to buffer its changes.
    ///
    /// The memory limit is derived from these peaks. They never decrease, because a slower replica will need as much
    /// memory when it sends the same changes later.
    peaks: watch::Sender<Vec<usize>>,
    replica: usize,
    votes: usize,
}

impl WatchBudget {
    /// Creates the memory budgets for a BFT watch, one for each replica.
    ///
    /// A replica may use only a little more memory than `votes` replicas have needed. `votes` must be f + 1, so that
    /// Byzantine replicas cannot raise the limit on their own.
    pub(crate) fn for_each(replicas: usize, votes: usize) -> Vec<Self> {
        let peaks = watch::Sender::new(vec![0; replicas]);
        (0..replicas).map(|replica| Self { peaks: peaks.clone(), replica, votes }).collect()
    }

    /// Creates the memory budget for a watch that trusts a single node. Such a budget never makes the watch wait.
    pub(crate) fn trusted() -> Self {
        Self::for_each(1, 1).remove(0)
    }

    /// Returns the highest memory use, in bytes, that the watch streams of at least `votes` replicas have each reached.
    ///
    /// Byzantine replicas cannot inflate this value, because any `votes` replicas include an honest one.
    pub(crate) fn confirmed_peak(&self) -> usize {
        let mut peaks = self.peaks.borrow().clone();
        peaks.sort_unstable();
        peaks.into_iter().nth_back(self.votes - 1).unwrap_or(0)
    }

    /// Waits until a BFT watch may buffer `bytes` bytes of changes from one replica.
    ///
    /// Enough replicas must have needed a similar amount, so that a Byzantine replica cannot make the buffer grow on
    /// its own.
    pub(crate) async fn wait_for(&self, bytes: usize) {
        self.peaks.send_if_modified(|peaks| {
            let before = peaks[self.replica];
            peaks[self.replica] = before.max(bytes);
            bytes > before
        });
        let is_confirmed = |peaks: &Vec<usize>| {
            peaks.iter().filter(|peak| **peak + MAX_LEAD_BYTES >= bytes).count() >= self.votes
        };
        self.peaks.subscribe().wait_for(is_confirmed).await.expect("this budget holds a sender");
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_large_report_waits_until_an_honest_replica_has_one_too() {
        let budgets = WatchBudget::for_each(7, 3);
        let gets = |replica: usize, bytes| budgets[replica].wait_for(bytes).now_or_never().is_some();
        assert!(gets(0, MAX_LEAD_BYTES));
        assert!(!gets(0, 200 << 20) && !gets(1, 200 << 20), "both may lie");
        assert!(gets(2, 50 << 20));
        assert!(gets(2, 0) && gets(3, 50 << 20), "a slow replica gets the room later");
        assert!(!gets(0, 52 << 20));
    }
}
