//! Tests of one server and of small clusters, in which the test controls the order of events. Each test names the
//! section that it checks, or the bug in another system that it covers.

mod cluster;
mod durability;
mod election;
mod flow;
mod golden;
mod invariants;
mod membership;
mod proposals;
mod reads;
mod replication;
mod rollback;
mod slowness;
mod snapshot;
mod status;
mod transfer;
