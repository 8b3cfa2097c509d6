//! Real clusters under faults, membership changes and restarts.

mod alarms;
mod backup;
mod bft;
mod calls;
mod crowd;
mod everywhere;
mod faults;
mod findings;
mod health;
mod hosts;
mod interrupted;
mod large_reads;
mod large_states;
mod leases;
mod membership;
mod operations;
mod port;
mod protocols;
mod recovery;
mod releases;
mod rules;
mod security;
mod storage;
#[path = "../support/mod.rs"]
mod support;
mod watch;
