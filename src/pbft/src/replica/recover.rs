//! Recovery after a crash: rebuilds the replica from the records in its log.
//!
//! The log may be as large as the state. So the slots below the last stable checkpoint are executed and dropped as their
//! records are read. The checkpoint's own slot is executed afterwards, as usual, so that its state is kept and compared.

use std::collections::BTreeMap;
use std::sync::Arc;

use consensusctl_core::{ClientSetup, Committed, Configuration, Index, Lsn, RecoverError, Recovered, Setup};

use super::Replica;
use crate::client::Client;
use crate::evidence::{Detector, EvidencePool};
use crate::message::{
    Batch, Checkpoint, ConfigurationCertificate, Evidence, NewView, Sequence, Signed, SignedStatement,
    Stable, View, ViewChange,
};
use crate::options::Options;
use crate::proof::{ChainLink, ConfigurationChain};
use crate::state::checkpoints::Checkpoints;
use crate::state::context::{Position, ReplicaContext};
use crate::state::disk::ReplicaDisk;
use crate::state::observers::{Disputes, Pace, Suspicions};
use crate::state::ordering::{Accepted, Ordering, Slot, committed};
use crate::state::peers::Peers;
use crate::state::reads::Reads;
use crate::state::record::Record;
use crate::state::repeats::Repeats;
use crate::state::requests::Pool;
use crate::state::transfer::StateTransfer;
use crate::state::views::{Passes, Turn, Views};

/// The replica's state as rebuilt from the log records read so far.
#[derive(Default)]
pub(super) struct LogReplay {
    view: View,
    new_view: Option<(Signed<NewView>, Lsn)>,
    /// The last VIEW-CHANGE, if there was no NEW-VIEW after it.
    view_change: Option<(Signed<ViewChange>, Lsn)>,
    pub(super) stable: Stable,
    checkpoints: Vec<(Signed<Checkpoint>, Lsn)>,
    pub(super) slots: BTreeMap<Sequence, Slot>,
    /// The slots for which the log has a [`Record::Decision`]. If a slot changes the membership, its value is the new
    /// configuration.
    decisions: BTreeMap<Sequence, Option<Configuration>>,
    /// The last slot that has been applied to the state machine, through the snapshot or during the replay.
    executed: Sequence,
    /// The last slot that an earlier incarnation has executed.
    last_decided: Sequence,
    evidence: Vec<Evidence>,
    /// The first half of a two-record piece of evidence, while the second record is still to be read. A crash may have
    /// lost the second record.
    half: Option<SignedStatement>,
    /// The configurations found in the log, each with the number of its first record.
    ///
    /// They are ordered by index, because a truncated log may have a recent change ahead of the copies of older ones.
    links: BTreeMap<Index, (ChainLink, Lsn)>,
}

impl LogReplay {
    pub(super) fn read(&mut self, lsn: Lsn, record: Record) -> Result<(), RecoverError> {
        let half = self.half.take();
        match record {
            Record::PrePrepare { pre_prepare, batch } => {
                let body = pre_prepare.body;
                let slot = self.slots.entry(body.sequence).or_default();
                if let Some(batch) = batch {
                    slot.keep_logged_batch(body.digest, batch);
                }
                if slot.accepted.is_none_or(|kept| kept.pre_prepare.body.view <= body.view) {
                    slot.accept(Accepted { pre_prepare, lsn });
                }
            }
            Record::Prepared(prepared) => {
                let slot = self.slots.entry(prepared.sequence()).or_default();
                if slot.prepared.as_ref().is_none_or(|kept| kept.view() < prepared.view()) {
                    slot.prepared = Some(prepared);
                    slot.prepared_lsn = lsn;
                }
            }
            Record::Committed { sequence, digest, batch } => {
                let slot = self.slots.entry(sequence).or_default();
                if slot.decided.is_some_and(|decided| decided != digest) {
                    let why = format!("two different batches were decided for slot {sequence}");
                    return Err(RecoverError { lsn, why });
                }
                if let Some(batch) = batch {
                    slot.keep_logged_batch(digest, batch);
                }
                slot.decided = Some(digest);
                slot.decision_logged = true;
                self.last_decided = self.last_decided.max(sequence);
            }
            Record::Decision { sequence, commits, configuration } => {
                let slot = self.slots.entry(sequence).or_default();
                for commit in &commits {
                    slot.keep_commit(commit);
                }
                slot.deciding = commits;
                self.decisions.insert(sequence, configuration);
            }
            Record::Checkpoint(checkpoint) => self.checkpoints.push((checkpoint, lsn)),
            Record::Stable(stable) if stable.sequence() > self.stable.sequence() => self.stable = stable,
            Record::Stable(_) => {}
            Record::ViewChange(view_change) => {
                self.advance_view(view_change.body.view, lsn)?;
                self.view_change = Some((view_change, lsn));
            }
            Record::NewView(new_view) => {
                self.advance_view(new_view.body.view, lsn)?;
                self.view_change = None;
                self.new_view = Some((new_view, lsn));
            }
            Record::Evidence { statement, more } => self.read_evidence(half, statement, more),
            Record::Members(certificate) => self.read_link(ChainLink::new(None, &certificate), lsn),
            Record::MembersCopy(link) => self.read_link(link, lsn),
        }
        Ok(())
    }

    /// Keeps a configuration. Originals are kept as links too, so that they can be mixed with copies.
    fn read_link(&mut self, link: ChainLink, lsn: Lsn) {
        self.links.entry(link.index()).or_insert((link, lsn));
    }

    /// The log's configuration certificates in order, each with the number of its record. They are not verified.
    ///
    /// Ends where a configuration is missing. Only a log that was cut off by a repair can lack one, and its replica then
    /// learns the rest from the others.
    pub(super) fn certificates(&self) -> impl Iterator<Item = (ConfigurationCertificate, Lsn)> {
        let mut before = Arc::default();
        self.links.values().map_while(move |(link, lsn)| {
            let certificate = link.certificate(&before)?;
            before = Arc::clone(&certificate.configuration);
            Some((certificate, *lsn))
        })
    }

    /// Executes the decided slots below the newest stable checkpoint read so far, and drops them from memory.
    fn execute_settled(&mut self, execute: &mut dyn FnMut(Committed)) {
        let stable = self.stable.sequence();
        while self.executed.next() < stable
            && let Some(slot) = self.decided(self.executed.next())
        {
            self.executed = self.executed.next();
            execute(slot);
        }
        while let Some(first) =
            self.slots.first_entry().filter(|first| *first.key() <= self.executed.min(stable))
        {
            self.decisions.remove(&first.remove_entry().0);
        }
    }

    fn decided(&self, sequence: Sequence) -> Option<Committed> {
        let slot = self.slots.get(&sequence)?;
        let configuration = self.decisions.get(&sequence)?;
        let digest = slot.decided?;
        let null = Batch::default();
        let batch = slot.batch(&digest).or_else(|| (digest == null.digest()).then_some(&null))?;
        Some(Committed { configuration: configuration.clone().map(Arc::new), ..committed(sequence, batch) })
    }

    /// Drops old slots that the replica will not execute soon, as [`Ordering::forget`] does in a running replica.
    ///
    /// A slot is dropped if it is at least `2 * window` below the stable checkpoint, and more than `window` above the
    /// last executed or decided slot.
    fn forget_lost(&mut self, window: u64) {
        let due_soon = Sequence(self.executed.max(self.last_decided).0.saturating_add(window));
        let lost = Sequence(self.stable.sequence().0.saturating_sub(2 * window));
        if due_soon < lost {
            self.slots.retain(|sequence, _| *sequence <= due_soon || *sequence > lost);
        }
    }

    fn read_evidence(&mut self, half: Option<SignedStatement>, statement: SignedStatement, more: bool) {
        if more {
            self.half = Some(statement);
            return;
        }
        let piece = match half {
            Some(half) => Evidence::pair(half, statement),
            None => Evidence::single(statement),
        };
        self.evidence.push(piece);
    }

    /// Rebuilds the chain of membership configurations from the log. Returns it with the number of the log record that
    /// began the current configuration.
    ///
    /// Also discards each slot's votes from configurations that had ended before that slot.
    fn members(&mut self, bootstrap: ConfigurationChain) -> (ConfigurationChain, Lsn) {
        let mut began = Lsn::ZERO;
        let certificates: Vec<_> = self.certificates().collect();
        for (certificate, lsn) in certificates {
            if certificate.configuration.index > bootstrap.latest().configuration.index {
                // The crash may have come before the checkpoint got a record of its own.
                if certificate.stable.sequence() > self.stable.sequence() {
                    self.stable = certificate.stable.clone();
                }
                bootstrap.add(certificate);
                began = lsn;
            }
        }
        let first = View::first_after(bootstrap.latest().after());
        if self.view < first {
            self.view = first;
            self.view_change = None;
        }
        self.new_view.take_if(|(new_view, _)| new_view.body.view < first);
        for (sequence, slot) in &mut self.slots {
            slot.forget_before(View::first_after(bootstrap.of_slot(*sequence).after()));
        }
        (bootstrap, began)
    }

    fn advance_view(&mut self, view: View, lsn: Lsn) -> Result<(), RecoverError> {
        if view < self.view {
            let why = format!("the view went back from {} to {view}", self.view);
            return Err(RecoverError { lsn, why });
        }
        self.view = view;
        Ok(())
    }
}

impl Replica {
    /// Rebuilds the replica. It sends nothing before the first input.
    pub(crate) fn recover(
        setup: &Setup<Options>,
        recovered: Recovered<'_, Record>,
    ) -> Result<Self, RecoverError> {
        let Recovered { snapshot, snapshot_size, records, next_lsn, mut execute, preview } = recovered;
        let saved = snapshot.as_ref().map_or(Sequence::ZERO, |meta| meta.index.into());
        let mut replay = LogReplay { executed: saved, ..LogReplay::default() };
        let mut disk = ReplicaDisk::new(next_lsn, setup.options.max_undurable_bytes, setup.now);
        for (lsn, record) in records {
            disk.note(lsn, &record);
            replay.read(lsn, record)?;
            replay.execute_settled(&mut execute);
            replay.forget_lost(setup.options.window);
        }
        disk.snapshot_size = snapshot_size;
        disk.count_since(saved);
        let executed = replay.executed;
        (executed.0 + 1..).map_while(|sequence| replay.decided(Sequence(sequence))).for_each(preview);
        let bootstrap =
            ConfigurationChain::new(setup.cluster_id, setup.configuration.clone(), setup.keys.clone());
        let (configurations, began) = replay.members(bootstrap);
        let mut ctx = ReplicaContext::new(setup, configurations, disk);
        ctx.choose_checkpoint();
        // The saved state may have reached the disk before the record that the next members took over.
        let next = snapshot.as_ref().map(|meta| &meta.configuration);
        let next = next.filter(|next| next.index > ctx.configuration.index);
        ctx.successor = next.cloned().map(Arc::new);
        let checkpoints = Checkpoints::recover(replay.stable, snapshot, replay.checkpoints, &ctx);
        let first = (View::first_after(ctx.configuration.index.into()), began);
        let views = Views::recover(first, replay.view, replay.view_change, replay.new_view);
        let low_water_mark = checkpoints.low_water_mark();
        let at = Position {
            view: views.view(),
            active: views.is_active(),
            low_water_mark,
            high_water_mark: Sequence(low_water_mark.0 + setup.options.window),
        };
        let new_view = views.new_view().map(|new_view| &new_view.body);
        let ordering = Ordering::recover(replay.slots, executed, new_view, &at, &mut ctx);
        let mut pool = Pool::default();
        if executed > Sequence::ZERO {
            pool.note_gap();
        }
        let evidence = EvidencePool::new(ctx.configurations.clone());
        Ok(Self {
            peers: Peers::new(&ctx),
            last_status: None,
            client: client(setup, &ctx),
            reads: Reads::new(setup.incarnation, setup.options.status_interval(), setup.request_timeout),
            repeats: Repeats::default(),
            ctx,
            views,
            ordering,
            checkpoints,
            transfer: StateTransfer::default(),
            proposes_singly: false,
            pool,
            pace: Pace::default(),
            turn: Turn::default(),
            passes: Passes::default(),
            overstays: false,
            suspicions: Suspicions::default(),
            disputes: Disputes::default(),
            detector: Detector::recover(evidence, &replay.evidence),
        })
    }
}

/// The client that acts for this node's own callers.
fn client(setup: &Setup<Options>, ctx: &ReplicaContext) -> Client {
    let client = ClientSetup {
        max_command_bytes: setup.options.max_request_bytes,
        // The node's server has limited the work already.
        work_of: |_| 0,
        id: setup.id,
        incarnation: setup.incarnation,
        cluster_id: setup.cluster_id,
        bootstrap: setup.configuration.clone(),
        contacts: Vec::new(),
        keys: setup.keys.clone(),
        retry: setup.options.client_retry(),
        request_timeout: setup.request_timeout,
    };
    Client::within(client, &setup.options, ctx.configurations.clone())
}
