//! A watch that returns the changes on which enough replicas agree.

use std::future::poll_fn;
use std::task::Poll;

use consensusctl_kv::Compacted;
use tokio::sync::mpsc;

use super::agreement::{WatchAgreement, agreed_revision};
use crate::Error;
use crate::watch::{Watch, WatchEnd, WatchReport};

/// A replica's watch.
struct ReplicaWatch {
    watch: Watch,
    /// The first revision that it was asked for.
    from: i64,
    /// Why it has ended, if it has.
    end: Option<WatchEnd>,
}

impl ReplicaWatch {
    /// Whether its watch can be replaced by one that starts after revision `accepted`: the compaction that ended it no
    /// longer matters, because the other replicas have reported what it lacks. It is replaced only after progress, so a
    /// Byzantine replica that reports false compactions gains nothing.
    fn can_start_again(&self, accepted: i64) -> bool {
        let Some(WatchEnd::Compacted(Compacted { revision })) = self.end else { return false };
        revision <= accepted + 1 && self.from <= accepted
    }
}

/// Sends what `votes` of the replicas report from revision `from` on, until the receiver is dropped. `start` starts the
/// watch of a replica at a revision.
pub(super) async fn agree(
    start: impl Fn(usize, i64) -> Watch,
    replicas: usize,
    votes: usize,
    from: i64,
    reports: mpsc::Sender<WatchReport>,
) {
    let mut agreement = WatchAgreement::new(replicas, votes, from - 1);
    let new = |replica, from| ReplicaWatch { watch: start(replica, from), from, end: None };
    let mut replicas: Vec<ReplicaWatch> = (0..replicas).map(|replica| new(replica, from)).collect();
    let mut first = 0;
    loop {
        // The replicas are polled in round robin, so that one with many reports does not keep the others waiting.
        let next = poll_fn(|context| {
            for replica in (first..replicas.len()).chain(0..first) {
                if replicas[replica].end.is_none()
                    && agreement.has_room_for(replica)
                    && let Poll::Ready(report) = replicas[replica].watch.poll_next(context)
                {
                    return Poll::Ready((replica, report));
                }
            }
            Poll::Pending
        });
        let (replica, report) = tokio::select! {
            next = next => next,
            () = reports.closed() => return,
        };
        first = (replica + 1) % replicas.len();
        match report {
            Ok(changes) => agreement.add(replica, changes),
            Err(end) => replicas[replica].end = Some(end),
        }
        if let Some(changes) = agreement.accept()
            && reports.send(Ok(changes)).await.is_err()
        {
            return;
        }
        let accepted = agreement.accepted();
        for (number, replica) in replicas.iter_mut().enumerate() {
            if replica.can_start_again(accepted) {
                *replica = new(number, accepted + 1);
            }
        }
        if let Some(end) = agreed_end(&replicas, votes, accepted) {
            // The caller may have dropped the watch.
            let _ = reports.send(Err(end)).await;
            return;
        }
    }
}

/// Why no more changes can be accepted, if that is the case.
fn agreed_end(replicas: &[ReplicaWatch], votes: usize, accepted: i64) -> Option<WatchEnd> {
    let ends = || replicas.iter().filter_map(|replica| replica.end.as_ref());
    // If this many replicas say that changes were compacted, one of them is honest, so it is true.
    let compacted = ends().filter_map(|end| match end {
        WatchEnd::Compacted(Compacted { revision }) => Some(*revision),
        _ => None,
    });
    if let Some(revision) = agreed_revision(compacted.filter(|revision| *revision > accepted + 1), votes) {
        return Some(Compacted { revision }.into());
    }
    if replicas.len() - ends().count() >= votes {
        return None;
    }
    let too_large = ends().filter_map(|end| match end {
        WatchEnd::TooLarge { revision } => Some(*revision),
        _ => None,
    });
    if let Some(revision) = agreed_revision(too_large, votes) {
        return Some(WatchEnd::TooLarge { revision });
    }
    let disagree = || Error::Unreachable { message: "the replicas disagree about the watch".to_owned() };
    let refused = ends().find(|end| matches!(end, WatchEnd::Refused(_)));
    Some(refused.cloned().unwrap_or_else(|| WatchEnd::Refused(disagree())))
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use consensusctl_kv::Changes;

    use super::*;

    /// A watch that returns these reports and then waits.
    fn scripted(reports: Vec<WatchReport>) -> Watch {
        Watch::new(|sender| async move {
            for report in reports {
                if sender.send(report).await.is_err() {
                    return;
                }
            }
            sender.closed().await;
        })
    }

    /// What two of these replicas report. If a replica is asked again, it reports progress up to revision 9.
    fn agreed(replicas: Vec<Vec<WatchReport>>) -> Watch {
        let (count, scripts) = (replicas.len(), Mutex::new(replicas));
        let start = move |replica: usize, from| {
            let script = std::mem::take(&mut scripts.lock().unwrap()[replica]);
            scripted(if from == 1 { script } else { vec![Ok(progress(9))] })
        };
        Watch::new(|reports| agree(start, count, 2, 1, reports))
    }

    fn progress(through: i64) -> Changes {
        Changes { through, changes: Vec::new() }
    }

    fn compacted(revision: i64) -> WatchEnd {
        Compacted { revision }.into()
    }

    #[tokio::test]
    async fn a_flood_of_reports_does_not_keep_other_replicas_waiting() {
        let flood = (0..10_000).map(|through| Ok(progress(through))).collect();
        let mut watch = agreed(vec![flood, vec![Ok(progress(5))], vec![Ok(progress(6))]]);
        while watch.next().await.unwrap().through < 6 {}
    }

    #[tokio::test]
    async fn a_byzantine_replica_determines_neither_whether_a_watch_ends_nor_where_it_can_start_again() {
        let honest = || vec![Ok(progress(3)), Err(compacted(7))];
        let mut watch = agreed(vec![vec![Err(compacted(999))], honest(), honest(), vec![]]);
        assert_eq!(watch.next().await, Ok(progress(3)));
        assert_eq!(watch.next().await, Err(compacted(7)));
    }

    #[tokio::test]
    async fn replicas_that_were_too_slow_for_a_compaction_continue_where_the_others_are() {
        // The third one is silent after its first report, so the first one is needed for the second.
        let fast = vec![Ok(progress(6)), Ok(progress(9))];
        let mut watch = agreed(vec![vec![Err(compacted(5))], fast, vec![Ok(progress(6))]]);
        while watch.next().await.unwrap().through < 9 {}
    }
}
