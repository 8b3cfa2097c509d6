//! [`FaultLog`]: the faults that have happened in a run. All reports show these, and none shows the schedule.
//!
//! The two differ. A scheduled fault may wait for a trigger that comes late or never, or be skipped because it would have
//! no effect. Others end early, or are not on the schedule at all.

use std::fmt;
use std::time::Duration;

use consensusctl_scenario::{ActiveFaults, Fault, FaultKind};

use super::schedule::{Injection, Target};

/// A fault that has happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InjectedFault {
    /// Why the simulator has injected the fault.
    pub origin: FaultOrigin,
    /// The name of the fault's kind.
    pub kind: &'static str,
    /// The fault and its target in words, such as `kill n3`.
    pub what: String,
    /// When the fault began, in microseconds of the run.
    pub from: u64,
    /// When the fault ended, or else the run. A crash ends when the node runs again. Equal to `from` for a fault without
    /// a duration, such as the jump of a clock.
    pub until: u64,
}

/// Where an [`InjectedFault`] comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultOrigin {
    /// The fault has this number in the schedule.
    Schedule(usize),
    /// A step of the scenario has caused the fault.
    Script,
    /// The fault began when the others ended, and the cluster has to work despite it.
    Lasting,
}

impl fmt::Display for InjectedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let FaultOrigin::Schedule(number) = self.origin {
            write!(f, "#{number} ")?;
        }
        write!(f, "at {:.3} s: {}", self.from as f64 / 1e6, self.what)?;
        match (self.origin, self.until - self.from) {
            (FaultOrigin::Lasting, _) => f.write_str(" until the end"),
            (_, 0) => Ok(()),
            (_, lasted) => write!(f, " for {:.3} s", lasted as f64 / 1e6),
        }
    }
}

/// What ends a fault that is in progress.
#[derive(Debug)]
enum End {
    /// The fault of this kind at the node with this position is healed, or all faults are.
    Heal(FaultKind, usize),
    /// The nodes at these positions have all started again.
    Restart(Vec<usize>),
    /// The run ends.
    Run,
}

#[derive(Debug, Default)]
pub(crate) struct FaultLog {
    ended: Vec<InjectedFault>,
    active: Vec<(InjectedFault, End)>,
    scripted: ActiveFaults,
}

impl FaultLog {
    /// Records that a fault of the schedule has begun at the time `injection.at`, at the node with position `n`.
    /// `running` are the nodes that ran until then.
    pub(super) fn begin(&mut self, injection: &Injection, n: usize, running: Vec<usize>) {
        use FaultKind::{
            Backup, Blackout, ClockJump, FailSync, FailWrite, Halves, Kill, Members, MidWrite, OldCopy,
            PowerLoss, Recover, Ring, Rot, StolenKey, TornWrites, Transfer, WallClock, Wipe, WrongState,
        };
        let Injection { number, at, fault: kind, trigger, .. } = *injection;
        let mut what = match kind {
            Blackout | Halves | Ring | Transfer | Members | Recover => kind.name().to_owned(),
            _ => format!("{} {}", kind.name(), Target::Node(n)),
        };
        what.extend(trigger.map(|trigger| format!(" (when {trigger})")));
        let origin = FaultOrigin::Schedule(number);
        let fault = InjectedFault { origin, kind: kind.name(), what, from: at, until: at };
        match kind {
            Kill | PowerLoss | TornWrites | MidWrite | FailSync | FailWrite | Rot | Wipe | OldCopy => {
                self.active.push((fault, End::Restart(vec![n])));
            }
            Blackout if !running.is_empty() => self.active.push((fault, End::Restart(running))),
            Blackout | ClockJump | WallClock | WrongState | Transfer | Members | StolenKey | Backup
            | Recover => self.ended.push(fault),
            _ => self.active.push((fault, End::Heal(kind, n))),
        }
    }

    /// Records a fault that stays until the end of the run: at the node with position `n`, or else at all nodes.
    pub(crate) fn begin_lasting(&mut self, now: u64, kind: FaultKind, n: Option<usize>) {
        let kind = kind.name();
        let what = match n {
            Some(n) => format!("{kind} {}", Target::Node(n)),
            None => format!("{kind} at all nodes"),
        };
        let fault = InjectedFault { origin: FaultOrigin::Lasting, kind, what, from: now, until: now };
        self.active.push((fault, End::Run));
    }

    /// Records a step of a scenario that begins or ends faults.
    pub(super) fn apply_step(&mut self, now: u64, fault: &Fault) {
        let now = Duration::from_micros(now);
        self.scripted.apply(fault, now..now);
    }

    /// Records that the duration of a fault at the node with position `n` is over.
    pub(super) fn on_heal(&mut self, now: u64, injection: &Injection, n: usize) {
        // A node has one such setting, so healing it also ends the faults that overlap.
        let is_setting =
            matches!(injection.fault, FaultKind::ClockRate | FaultKind::SlowSync | FaultKind::FullDisk);
        self.end(now, |fault, end| match *end {
            End::Heal(kind, node) if is_setting => (kind, node) == (injection.fault, n),
            End::Heal(..) => fault.origin == FaultOrigin::Schedule(injection.number),
            End::Restart(_) | End::Run => false,
        });
    }

    /// Records that all faults are healed.
    pub(super) fn on_calm(&mut self, now: u64) {
        self.end(now, |_, end| matches!(end, End::Heal(..)));
    }

    /// Records that the node with position `n` has started.
    pub(crate) fn on_start(&mut self, now: u64, n: usize) {
        self.end(now, |_, end| {
            let End::Restart(down) = end else { return false };
            down.retain(|other| *other != n);
            down.is_empty()
        });
    }

    fn end(&mut self, until: u64, mut ends: impl FnMut(&InjectedFault, &mut End) -> bool) {
        let ended = self.active.extract_if(.., |(fault, end)| ends(fault, end));
        self.ended.extend(ended.map(|(fault, _)| InjectedFault { until, ..fault }));
    }

    /// All faults of a run that has ended at the time `now`, in the order in which they began.
    pub(crate) fn finish(mut self, now: u64) -> Vec<InjectedFault> {
        self.end(now, |_, _| true);
        let mut faults = self.ended;
        for span in self.scripted.into_spans(Duration::from_micros(now)) {
            faults.push(InjectedFault {
                origin: FaultOrigin::Script,
                kind: span.kind,
                what: span.what,
                from: span.from.as_micros() as u64,
                until: span.until.as_micros() as u64,
            });
        }
        faults.sort_by_key(|fault| fault.from);
        faults
    }
}
