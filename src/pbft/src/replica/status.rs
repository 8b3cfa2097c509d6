//! How the replica sees itself and the cluster, in protocol-independent terms.

use std::time::Duration;

use consensusctl_core::{
    Index, InspectedTimer, Inspection, NodeId, PeerStatus, Pressure, Role, Status, Time,
};

use super::Replica;

impl Replica {
    pub(crate) fn status(&self) -> Status {
        let low_water_mark = self.checkpoints.low_water_mark().0;
        let is_durable = self.ctx.disk.is_durable(self.views.configuration_lsn());
        Status {
            role: self.shown_role(),
            planned_epochs: self.turn.planned_views(),
            epoch: self.view().0,
            leader: (self.has_primary() && !self.ctx.is_recovering()).then(|| self.primary()),
            last: self.ordering.last().0,
            committed: self.ordering.executed().0,
            applied: self.ordering.applied().0,
            snapshot: self.checkpoints.saved().0,
            adopted: Some(if is_durable { self.ctx.configuration.index.0 } else { 0 }),
            details: [
                ("low_water_mark", low_water_mark),
                ("high_water_mark", self.high_water_mark().0),
                ("stable_checkpoint", low_water_mark),
                ("waiting_requests", self.pool.len() as u64),
                // The health checks compare the round trips with this entry.
                ("timeout_ms", self.usual_timeout().as_millis() as u64),
            ]
            .map(|(name, value)| (name.into(), value))
            .into(),
            peers: self.peers_status(),
            why: self.why(),
            convicted: self.detector.evidence().describe(),
            suspicions: if self.ctx.is_member() {
                self.suspicions.describe(&self.peers, self.ctx.now)
            } else {
                Vec::new()
            },
            abstains: self.ctx.is_recovering() || !self.ctx.configuration.is_voter(self.ctx.id),
            needs_key: self.ctx.is_recovering(),
            ..Status::default()
        }
    }

    /// The request timeout on these machines and links, without the backoff of recent view changes.
    fn usual_timeout(&self) -> Duration {
        let options = &self.ctx.options;
        options.request_timer().max(self.ctx.patience.least_timeout()).min(options.max_timer())
    }

    /// Whether the replica's view is installed, or is about to be installed as planned.
    fn has_primary(&self) -> bool {
        self.views.is_active() || self.is_handing_over()
    }

    /// The replica's role. During a planned view change, this is its role in the next view.
    fn shown_role(&self) -> Role {
        match (self.is_handing_over(), self.primary() == self.ctx.id) {
            (true, true) => Role::Leader,
            (true, false) => Role::Follower,
            (false, _) => self.views.role(&self.ctx),
        }
    }

    /// The last slots with their votes, and the timer that leads to a view change.
    pub(crate) fn inspection(&self, now: Time) -> Inspection {
        let slots = self.ordering.slots().iter().rev();
        // A fetched state has skipped these slots. Their proposals may not be what was decided.
        let executed = self.ordering.executed();
        let current = slots.filter(|(sequence, slot)| **sequence > executed || slot.decided.is_some());
        let last = current.clone().take(Inspection::SLOTS);
        let alternatives = last.flat_map(|(sequence, slot)| slot.inspect_alternatives(*sequence)).collect();
        let newest = current.filter_map(|(sequence, slot)| slot.inspect(*sequence));
        let mut slots: Vec<_> = newest.take(Inspection::SLOTS).collect();
        slots.reverse();
        let request = self.request_deadline().map(|due| ("request timer", due, self.adapted_timeout()));
        let view_change =
            || Some(("view-change timer", self.views.deadline()?, self.ctx.options.view_change_timer()));
        let timer = request.or_else(view_change).map(|(name, due, of)| {
            let left = due.since(now);
            InspectedTimer { name, left, of: of.max(left) }
        });
        Inspection { slots, alternatives, timer, ..Inspection::default() }
    }

    /// Returns the current primary; `None` during an unplanned view change, or while this replica hears no quorum.
    ///
    /// The primary is returned even if it is silent, so that this node keeps sending requests, such as votes to expire
    /// a lease. This matters because a primary is replaced only after a request times out.
    pub(crate) fn working_primary(&self) -> Option<NodeId> {
        // The overdue request may renew a lease, so leases must not run out meanwhile.
        if self.is_overdue_behind_transfer() {
            return None;
        }
        (self.has_primary() && self.peers.hears_a_quorum(&self.ctx)).then(|| self.primary())
    }

    fn peers_status(&self) -> Vec<PeerStatus> {
        let describe = |(id, status, _): (NodeId, Option<crate::message::Status>, _)| {
            let state = match status {
                None => "not heard from",
                Some(status) if status.view > self.view() => "in a later view",
                Some(status) if status.view < self.view() => "in an earlier view",
                Some(status) if status.active => "in this view",
                Some(_) => "waiting for this view",
            };
            let matched = status.map_or(0, |status| status.committed.0);
            let active = self.peers.hears(id, &self.ctx);
            PeerStatus { id, matched, active, state: state.into(), why: None }
        };
        self.peers.all().map(describe).collect()
    }

    /// The reasons why this replica, or the cluster as it sees it, is not healthy.
    fn why(&self) -> Vec<String> {
        let mut why = Vec::new();
        if self.ctx.key_is_spent {
            return vec![format!(
                "is recovering: it has forgotten what it signed, so it does not vote until `member recover {}` gives it a new key",
                self.ctx.id
            )];
        }
        if self.ctx.is_recovering() {
            return vec!["is recovering: the members have not accepted its new key yet".to_owned()];
        }
        if !self.ctx.is_member() {
            let since = self.ctx.configuration.index;
            return vec![match since {
                Index::ZERO => "is not a member of the cluster yet".to_owned(),
                since => format!("is not a member of the cluster since sequence number {since}"),
            }];
        }
        if !self.peers.hears_a_quorum(&self.ctx) {
            let heard = self.peers.heard(&self.ctx);
            let n = self.ctx.quorum.n();
            let quorum = self.ctx.quorum.quorum();
            why.push(format!("hears {heard} of {n} replicas, itself included; a quorum is {quorum}"));
        }
        if !self.has_primary() {
            let view = self.view();
            let primary = self.primary();
            let quorum = self.ctx.quorum.quorum();
            let count = self.views.view_changes();
            why.push(format!(
                "waits for the NEW-VIEW of view {view} from its primary {primary}: {count} VIEW-CHANGEs received, \
                 {quorum} needed"
            ));
        }
        if let Some(sequence) = self.checkpoints.diverged() {
            why.push(format!(
                "its own state differs from the stable one at {sequence}; it is being replaced"
            ));
        }
        why.extend(self.transfer.describe());
        let full = self.ordering.executed() == self.high_water_mark();
        if self.views.is_active() && !self.pool.is_empty() && full {
            why.push("the window is full: no new checkpoint has become stable".to_owned());
        }
        let usual = self.usual_timeout();
        if let Some(since) = self.pool.oldest()
            && self.ctx.now >= since + usual + self.ctx.patience.excused_since(since)
        {
            let waited = self.ctx.now.since(since);
            why.push(format!("a request has been waiting to be ordered for {:.1} s", waited.as_secs_f64()));
        }
        match self.ctx.disk.pressure() {
            Pressure::Ok => {}
            Pressure::Slow => why.push("the disk does not keep up".to_owned()),
            Pressure::Full(what) => why.push(what.in_words().to_owned()),
        }
        let lag = self.ctx.disk.lag(self.ctx.now);
        if lag >= self.ctx.options.request_timer() {
            why.push(format!("the disk has not answered for {:.1} s", lag.as_secs_f64()));
        }
        why
    }
}
