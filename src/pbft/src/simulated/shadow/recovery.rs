//! Compares a restarted replica with an independent replay of all records that were ever durable on its disk.

use consensusctl_core::probe;
use consensusctl_core::simulation::CheckResult;

use super::facts::{Facts, Standing};
use crate::message::Sequence;
use crate::replica::Replica;

/// Checks that a restarted replica has its view, its votes and its decided slots, each slot with its batch.
pub(super) fn check(facts: &Facts, replica: &Replica) -> CheckResult {
    if facts.log.adopted.is_some() {
        return Ok(());
    }
    facts.check_standing(replica)?;
    let replay = &facts.log.written;
    let Standing { stable, executed, .. } = facts.current;
    let after_snapshot = (facts.saved.0 + 1..).map(Sequence);
    let decided =
        after_snapshot.take_while(|at| replay.slot(*at).decided.is_some()).last().unwrap_or(facts.saved);
    probe!("a replica restarts in a view change", if replay.is_changing);
    probe!("a replica restarts with an undecided certificate", if replay.last_prepared > decided.max(stable));
    probe!("a replica restarts with a log that ends before its stable checkpoint", if decided < stable);
    probe!("a replica restarts with a snapshot above its stable checkpoint", if facts.saved > stable);

    // The slot of the stable checkpoint is left for later, so that the replica keeps and compares that state.
    let furthest = decided.min(stable.prev()).max(facts.saved);
    ensure!(
        facts,
        (facts.saved..=furthest).contains(&executed),
        "restarts-match-the-log",
        "restarts at {executed}, but its disk allows only the slots from {} to {furthest}",
        facts.saved
    );
    for at in (executed.0 + 1..=decided.0).map(Sequence) {
        let kept = replica
            .slots()
            .get(&at)
            .and_then(|slot| slot.decided.filter(|digest| slot.batch(digest).is_some()));
        ensure!(
            facts,
            kept == replay.slot(at).decided,
            "restarts-match-the-log",
            "restarts without the decided batch of {at}"
        );
    }
    for (at, logged) in replay.slots.range(stable.next()..) {
        let slot = replica.slots().get(at);
        let accepted = slot
            .and_then(|slot| slot.accepted)
            .map(|it| (it.pre_prepare.body.view, it.pre_prepare.body.digest));
        let prepared = slot.and_then(|slot| slot.prepared.as_ref()).map(|it| (it.view(), it.digest()));
        ensure!(
            facts,
            accepted == logged.accepted && prepared == logged.prepared,
            "restarts-match-the-log",
            "restarts with {accepted:?} accepted and {prepared:?} prepared at {at}, but has logged {logged:?}"
        );
        for (view, digest) in accepted.into_iter().chain(prepared) {
            ensure!(
                facts,
                slot.is_some_and(|slot| slot.batch(&digest).is_some()),
                "restarts-match-the-log",
                "restarts without the batch for which it has voted at {at} in view {view}"
            );
        }
    }
    Ok(())
}
