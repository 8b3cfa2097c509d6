//! The command lines that the web UI shows for its actions.

use std::collections::BTreeSet;

use clap::Parser as _;
use consensusctl_cli::Cli;
use consensusctl_cluster::{
    AttackSpec, DiskFault, Fault, KillSignal, LinkEffect, LinkFault, Partition, StateDir,
};
use consensusctl_core::NodeId;

#[test]
fn every_command_is_understood_by_the_command_line() {
    consensusctl_protocols::register();
    let dir = StateDir::new(Some("/x".into())).unwrap().cluster("lab").unwrap();
    let ids = BTreeSet::from([NodeId(1), NodeId(3)]);
    let link = |effect| {
        let from = BTreeSet::from([NodeId(1)]);
        let to = BTreeSet::from([NodeId(2)]);
        Fault::Link(LinkFault { from, to, kinds: BTreeSet::from(["AppendEntries".to_owned()]), effect })
    };
    let disk = |fault| Fault::Disk { ids: ids.clone(), fault };
    let faults = [
        Fault::Kill { ids: ids.clone(), signal: KillSignal::Kill },
        Fault::Kill { ids: ids.clone(), signal: KillSignal::Term },
        Fault::Pause { ids: ids.clone() },
        Fault::Resume { ids: ids.clone() },
        Fault::Restart { ids: ids.clone(), rolling: true },
        Fault::Partition(Partition::default()),
        Fault::Partition(Partition { groups: vec![ids.clone(), BTreeSet::from([NodeId(2)])] }),
        link(LinkEffect::CUT),
        link(LinkEffect::Lose(100)),
        link(LinkEffect::Delay { by_ms: 1500, jitter_ms: 20 }),
        link(LinkEffect::Duplicate(1)),
        link(LinkEffect::Reorder { per_mille: 500, by_ms: 5 }),
        link(LinkEffect::Throttle(1000)),
        Fault::HealLinks,
        disk(DiskFault::Ok),
        disk(DiskFault::Slow(61_001)),
        disk(DiskFault::Stall),
        disk(DiskFault::Fail),
        disk(DiskFault::Full),
        Fault::SetAttack { ids: ids.clone(), attack: None },
        Fault::SetAttack {
            ids: ids.clone(),
            attack: Some(AttackSpec::always(Some("equivocate".to_owned()))),
        },
    ];
    for fault in faults {
        let command = dir.command(&fault.to_string()).to_string();
        let parsed = Cli::try_parse_from(command.split_whitespace());
        assert!(parsed.is_ok(), "{command}: {}", parsed.unwrap_err());
    }
}
