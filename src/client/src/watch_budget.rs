//! [`WatchBudget`]: how much of one replica's report a watch reads before it can compare the report.
//!
//! A revision can have hundreds of megabytes, and is compared only once it is complete. A fixed limit would either refuse
//! such revisions, or give that much memory to each liar. So a replica may take only a little more than `votes` replicas
//! have asked for, one of which is honest. The honest replicas report a large revision side by side, and a liar waits.

use tokio::sync::watch;

/// How far a replica may be ahead of the others, in bytes. Honest replicas divide the same changes into different
/// responses, but that difference stays below the limit.
const MAX_LEAD_BYTES: usize = 1 << 20;

/// The budget of one replica in one watch.
#[derive(Clone, Debug)]
pub(crate) struct WatchBudget {
    /// The most bytes that each replica has asked for. The peaks never shrink, because a slow replica needs the room
    /// later.
    peaks: watch::Sender<Vec<usize>>,
    replica: usize,
    votes: usize,
}

impl WatchBudget {
    /// The budgets of `replicas` replicas, of which any `votes` include an honest replica.
    pub(crate) fn for_each(replicas: usize, votes: usize) -> Vec<Self> {
        let peaks = watch::Sender::new(vec![0; replicas]);
        (0..replicas).map(|replica| Self { peaks: peaks.clone(), replica, votes }).collect()
    }

    /// The budget of a node that is trusted, and so never waits.
    pub(crate) fn trusted() -> Self {
        Self::for_each(1, 1).remove(0)
    }

    /// The largest size in bytes that an honest replica has surely asked for.
    pub(crate) fn confirmed_peak(&self) -> usize {
        let mut peaks = self.peaks.borrow().clone();
        peaks.sort_unstable();
        peaks.into_iter().nth_back(self.votes - 1).unwrap_or(0)
    }

    /// Waits until the replica's unfinished report may take this many bytes.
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
