//! For each check of an incoming message, a message that breaks only that check.

use bytes::Bytes;
use consensusctl_core::{Epoch, Index};

use crate::message::{AppendEntries, AppendOutcome, Body, InstallOutcome, Message};
use crate::options::Options;
use crate::storage::record::Entry;

/// A number of entries, proposals or ids that is more than any message may have under the limits of the simulator.
const TOO_MANY: usize = 4097;

/// Derives invalid variants from a valid message, each with a description of its defect, to test the receiver's
/// validation.
pub(super) fn lies_about(message: &Message, options: &Options) -> Vec<(&'static str, Message)> {
    let too_many = TOO_MANY.max(options.max_append_entries + 1).max(options.max_pending_requests + 1);
    let later = message.term.next();
    let mut lies = vec![("the highest term", Message { term: Epoch(u64::MAX), ..message.clone() })];
    macro_rules! lie {
        ($flaw:literal, $kind:ident($it:ident) => $change:expr) => {{
            let mut lie = message.clone();
            if let Body::$kind($it) = &mut lie.body {
                $change;
                lies.push(($flaw, lie));
            }
        }};
    }
    lie!("a last entry of a later term", RequestVote(it) => it.last_term = later);
    lie!("a hint after the conflict", AppendEntriesResponse(it) => {
        it.outcome = AppendOutcome::Conflict { prev_index: Index(1), index: Index(2), term: message.term };
    });
    lie!("a piece beyond the last", InstallSnapshot(it) => (it.number, it.data) = (it.meta.pieces, Bytes::new()));
    lie!("a snapshot of a later term", InstallSnapshot(it) => it.meta.epoch = later);
    lie!("a snapshot of index 0", InstallSnapshot(it) => {
        (it.meta.index, it.meta.configuration.index) = (Index::ZERO, Index::ZERO);
    });
    lie!("a snapshot of the highest index", InstallSnapshot(it) => it.meta.index = Index(u64::MAX));
    lie!("a configuration after the snapshot", InstallSnapshot(it) => it.meta.configuration.index = it.meta.index.next());
    lie!("a next piece that cannot exist", InstallSnapshotResponse(it) => it.outcome = InstallOutcome::Next(u32::MAX));
    lie!("too many proposals", Forward(it) => it.proposals = it.proposals.iter().cycle().take(too_many).cloned().collect());
    lie!("too many ids", ForwardRejected(it) => it.ids = it.ids.iter().cycle().take(too_many).copied().collect());
    lie!("a previous entry of a later term", AppendEntries(it) => {
        (it.prev_term, it.commit, it.entries) = (later, Index::ZERO, Vec::new());
    });
    lie!("a commit index beyond the entries", AppendEntries(it) => it.commit = last_index(it).next());
    lie!("the highest index", AppendEntries(it) => (it.prev_index, it.entries) = (Index(u64::MAX), Vec::new()));
    let Body::AppendEntries(append) = &message.body else { return lies };
    let Some(last) = append.entries.last() else { return lies };
    let at = append.entries.len() - 1;
    lie!("a gap before the entries", AppendEntries(it) => it.prev_index = it.prev_index.next());
    lie!("an entry of a later term", AppendEntries(it) => it.entries[at].term = later);
    lie!("terms that decrease", AppendEntries(it) => {
        it.prev_term = message.term;
        it.entries[0].term = Epoch(message.term.0 - 1);
    });
    if last.configuration().is_some() {
        lie!("a configuration at another index", AppendEntries(it) => {
            it.prev_index = it.prev_index.next();
            it.entries.iter_mut().for_each(|entry| entry.index = entry.index.next());
        });
    } else {
        lie!("too many entries", AppendEntries(it) => {
            let missing = too_many.saturating_sub(it.entries.len()) as u64;
            let copies = (1..=missing).map(|number| Entry { index: Index(last.index.0 + number), ..last.clone() });
            it.entries.extend(copies);
        });
    }
    lies
}

fn last_index(append: &AppendEntries) -> Index {
    append.entries.last().map_or(append.prev_index, |entry| entry.index)
}
