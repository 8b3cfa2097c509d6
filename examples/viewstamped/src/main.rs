//! The whole command line of consensusctl, with Viewstamped Replication as its only protocol.

use std::process::ExitCode;

use consensusctl_cli::Program;
use consensusctl_server::registry::Entry;
use consensusctl_sim::Simulator;
use viewstamped::Replica;

static VIEWSTAMPED: Entry = Entry::of::<Replica>();
static PROTOCOLS: [(&Entry, Option<Simulator>); 1] = [(&VIEWSTAMPED, Some(Simulator::of::<Replica>()))];

fn main() -> ExitCode {
    consensusctl_cli::run(Program { protocols: &PROTOCOLS, commit: None })
}
