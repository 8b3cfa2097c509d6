//! Conversions of link and disk faults to and from the messages of `ControlService`.

use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_net::transport::{Direction, Effect, Rule};
use consensusctl_wal::DiskFault;

use super::pb::control as pb;
use super::pb::control::link_fault::Effect as Wire;
use super::pb::control::set_disk_fault_request::Fault;

/// Converts a link fault from its protobuf form into a rule for outgoing messages.
impl TryFrom<pb::LinkFault> for Rule {
    type Error = String;

    fn try_from(fault: pb::LinkFault) -> Result<Self, String> {
        let probability = |number: f64| {
            let invalid = || format!("invalid probability {number}: it must be from 0 to 1");
            (0.0..=1.0).contains(&number).then_some(number).ok_or_else(invalid)
        };
        let effect = match fault.effect.ok_or("a link fault needs an effect")? {
            Wire::Drop(number) => Effect::Drop(probability(number)?),
            Wire::Delay(pb::LinkDelay { by_ms, jitter_ms }) => {
                Effect::Delay { by: Duration::from_millis(by_ms), jitter: Duration::from_millis(jitter_ms) }
            }
            Wire::Duplicate(number) => Effect::Duplicate(probability(number)?),
            Wire::Reorder(pb::LinkReorder { probability: number, by_ms }) => {
                Effect::Reorder { probability: probability(number)?, by: Duration::from_millis(by_ms) }
            }
            Wire::Throttle(bytes_per_second) => Effect::Throttle { bytes_per_second },
        };
        Ok(Self {
            peer: Some(fault.to).filter(|to| *to != 0).map(NodeId),
            direction: Some(Direction::Out),
            kind: Some(fault.kind).filter(|kind| !kind.is_empty()),
            effect,
        })
    }
}

impl From<pb::SetDiskFaultRequest> for DiskFault {
    fn from(request: pb::SetDiskFaultRequest) -> Self {
        match request.fault {
            None | Some(Fault::SlowMs(0) | Fault::Stall(false) | Fault::Fail(false) | Fault::Full(false)) => {
                Self::Ok
            }
            Some(Fault::SlowMs(by)) => Self::Slow(Duration::from_millis(by)),
            Some(Fault::Stall(true)) => Self::Stall,
            Some(Fault::Fail(true)) => Self::Fail,
            Some(Fault::Full(true)) => Self::Full,
        }
    }
}

impl From<&Rule> for pb::LinkFault {
    fn from(rule: &Rule) -> Self {
        let ms = |time: Duration| time.as_millis() as u64;
        let effect = match rule.effect {
            Effect::Drop(probability) => Wire::Drop(probability),
            Effect::Delay { by, jitter } => {
                Wire::Delay(pb::LinkDelay { by_ms: ms(by), jitter_ms: ms(jitter) })
            }
            Effect::Duplicate(probability) => Wire::Duplicate(probability),
            Effect::Reorder { probability, by } => {
                Wire::Reorder(pb::LinkReorder { probability, by_ms: ms(by) })
            }
            Effect::Throttle { bytes_per_second } => Wire::Throttle(bytes_per_second),
        };
        Self {
            to: rule.peer.map_or(0, |peer| peer.0),
            kind: rule.kind.clone().unwrap_or_default(),
            effect: Some(effect),
        }
    }
}

impl From<DiskFault> for pb::SetDiskFaultRequest {
    fn from(fault: DiskFault) -> Self {
        let fault = match fault {
            DiskFault::Ok => None,
            DiskFault::Slow(by) => Some(Fault::SlowMs(by.as_millis() as u64)),
            DiskFault::Stall => Some(Fault::Stall(true)),
            DiskFault::Fail => Some(Fault::Fail(true)),
            DiskFault::Full => Some(Fault::Full(true)),
        };
        Self { fault }
    }
}
