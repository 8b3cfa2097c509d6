//! A watch that returns the changes on which enough replicas agree.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::Poll;

use consensusctl_kv::Compacted;
use consensusctl_kv::{ReportEnd, WatchAgreement, WatchProgress};
use tokio::sync::mpsc;

use crate::Error;
use crate::watch::{Watch, WatchEnd, WatchReport};

/// Watches all replicas from revision `from` on, and forwards the changes on which at least `votes` replicas agree.
/// Runs until the receiver is dropped.
///
/// `start` opens the watch of one replica at a given revision.
pub(super) async fn agree(
    start: impl Fn(usize, i64) -> Watch,
    replicas: usize,
    votes: usize,
    from: i64,
    reports: mpsc::Sender<WatchReport>,
) {
    let mut agreement = WatchAgreement::new(replicas, votes, from, WatchAgreement::MAX_BYTES);
    let mut watches: Vec<Watch> = (0..replicas).map(|replica| start(replica, from)).collect();
    let mut first = 0;
    let mut refusals = BTreeMap::new();
    loop {
        // The replicas are polled in round robin, so that one with many reports does not keep the others waiting.
        let next = poll_fn(|context| {
            for replica in (first..replicas).chain(0..first) {
                if agreement.listens_to(replica)
                    && let Poll::Ready(report) = watches[replica].poll_next(context)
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
        first = (replica + 1) % replicas;
        let report = report.map_err(|end| match end {
            WatchEnd::Compacted(Compacted { revision }) => ReportEnd::Compacted(revision),
            WatchEnd::TooLarge { revision } => ReportEnd::TooLarge(revision),
            WatchEnd::Refused(error) => {
                refusals.insert(replica, error);
                ReportEnd::Refused
            }
        });
        let WatchProgress { changes, restart, end } = agreement.on_report(replica, report);
        if let Some(changes) = changes
            && reports.send(Ok(changes)).await.is_err()
        {
            return;
        }
        for replica in restart {
            watches[replica] = start(replica, agreement.next_revision());
        }
        let end = match end {
            None => continue,
            Some(ReportEnd::Compacted(revision)) => Compacted { revision }.into(),
            Some(ReportEnd::TooLarge(revision)) => WatchEnd::TooLarge { revision },
            Some(ReportEnd::Refused) => WatchEnd::Refused(agreed_refusal(&refusals, votes)),
        };
        // The caller may have dropped the watch.
        let _ = reports.send(Err(end)).await;
        return;
    }
}

/// Returns the error that at least `votes` replicas have given with the same reason and text. If there is none, returns
/// an error that says that the replicas disagree.
fn agreed_refusal(refusals: &BTreeMap<usize, Error>, votes: usize) -> Error {
    let said = |error: &Error| {
        (if let Error::Refused { reason, .. } = error { *reason } else { None }, error.to_string())
    };
    let is_agreed =
        |one: &&Error| refusals.values().filter(|other| said(other) == said(one)).count() >= votes;
    let disagree = || Error::Unreachable { message: "the replicas disagree about the watch".to_owned() };
    refusals.values().find(is_agreed).cloned().unwrap_or_else(disagree)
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

    /// Creates a watch over fake replicas, two of which must agree on each change.
    ///
    /// Each element of `replicas` lists the reports that one replica sends. If a replica's watch is restarted, it
    /// reports only progress up to revision 9.
    fn agreed(replicas: Vec<Vec<WatchReport>>) -> Watch {
        let count = replicas.len();
        let scripts = Mutex::new(replicas);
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
    async fn a_flood_of_reports_moves_a_watch_as_far_as_a_second_replica_has_come() {
        let flood = (0..10_000).map(|through| Ok(progress(through))).collect();
        let mut watch = agreed(vec![flood, vec![Ok(progress(5))], vec![Ok(progress(6))]]);
        let mut through = 0;
        while through < 6 {
            through = watch.next().await.unwrap().through;
        }
        assert_eq!(through, 6);
    }

    #[tokio::test]
    async fn a_byzantine_replica_determines_neither_whether_a_watch_ends_nor_where_it_can_start_again() {
        let honest = || vec![Ok(progress(3)), Err(compacted(7))];
        let mut watch = agreed(vec![vec![Err(compacted(999))], honest(), honest(), vec![]]);
        assert_eq!(watch.next().await, Ok(progress(3)));
        assert_eq!(watch.next().await, Err(compacted(7)));
    }

    #[tokio::test]
    async fn a_byzantine_replica_does_not_choose_the_reason_for_a_refusal() {
        let refused = |message: &str| WatchEnd::Refused(Error::Unknown { message: message.to_owned() });
        let mut watch = agreed(["a lie", "no", "no", "no"].map(|why| vec![Err(refused(why))]).into());
        assert_eq!(watch.next().await, Err(refused("no")));
    }

    #[tokio::test]
    async fn replicas_that_were_too_slow_for_a_compaction_continue_where_the_others_are() {
        // The third one is silent after its first report, so the first one is needed for the second.
        let fast = vec![Ok(progress(6)), Ok(progress(9))];
        let mut watch = agreed(vec![vec![Err(compacted(5))], fast, vec![Ok(progress(6))]]);
        while watch.next().await.unwrap().through < 9 {}
    }
}
