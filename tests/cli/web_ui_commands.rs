//! The command lines that the web UI shows for its actions.

use std::collections::BTreeSet;

use clap::Parser as _;
use consensusctl_cli::Cli;
use consensusctl_cluster::{
    AttackSpec, DiskFault, KillSignal, LinkEffect, LinkFault, Partition, Request, StateDir,
};

#[test]
fn every_command_is_understood_by_the_command_line() {
    consensusctl_protocols::register();
    let dir = StateDir::new(Some("/x".into())).unwrap().cluster("lab").unwrap();
    let ids = BTreeSet::from([1, 3]);
    let link = |effect| {
        let (from, to) = (BTreeSet::from([1]), BTreeSet::from([2]));
        Request::Link(LinkFault { from, to, kinds: BTreeSet::from(["AppendEntries".to_owned()]), effect })
    };
    let disk = |fault| Request::Disk { ids: ids.clone(), fault };
    let requests = [
        Request::Kill { ids: ids.clone(), signal: KillSignal::Kill },
        Request::Kill { ids: ids.clone(), signal: KillSignal::Term },
        Request::Pause { ids: ids.clone() },
        Request::Resume { ids: ids.clone() },
        Request::Restart { ids: ids.clone(), rolling: true },
        Request::Partition(Partition::default()),
        Request::Partition(Partition { groups: vec![ids.clone(), BTreeSet::from([2])] }),
        link(LinkEffect::CUT),
        link(LinkEffect::Lose(100)),
        link(LinkEffect::Delay { by_ms: 1500, jitter_ms: 20 }),
        link(LinkEffect::Duplicate(1)),
        link(LinkEffect::Reorder { per_mille: 500, by_ms: 5 }),
        link(LinkEffect::Throttle(1000)),
        Request::HealLinks,
        disk(DiskFault::Ok),
        disk(DiskFault::Slow(61_001)),
        disk(DiskFault::Stall),
        disk(DiskFault::Fail),
        disk(DiskFault::Full),
        Request::SetAttack { ids: ids.clone(), attack: None },
        Request::SetAttack {
            ids: ids.clone(),
            attack: Some(AttackSpec::always(Some("equivocate".to_owned()))),
        },
    ];
    for request in requests {
        let command = dir.command(request.command().unwrap());
        let parsed = Cli::try_parse_from(command.split_whitespace());
        assert!(parsed.is_ok(), "{command}: {}", parsed.unwrap_err());
    }
}
