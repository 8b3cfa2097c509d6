//! Experiments on real clusters: fault [scenarios](scenario), [benchmarks](mod@bench), guided [lessons], and a [web
//! UI](ui).
//!
//! ```
//! use consensusctl_lab::scenario;
//!
//! consensusctl_protocols::register();
//! let failover = scenario::select("election/failover").unwrap()[0];
//! // `scenario::run` would start a cluster of this size, and kill its leaders under load.
//! assert_eq!(failover.nodes(consensusctl_protocols::raft()), 5);
//! assert!(failover.applies_to(consensusctl_protocols::pbft()));
//! ```

pub mod bench;
pub mod lessons;
pub mod scenario;
pub mod ui;
