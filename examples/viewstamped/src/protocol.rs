//! [`Replica`] as a [`Protocol`]: all that a node needs to run it.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::transport::CanonicalWire;
use consensusctl_core::{
    ByzantineFaults, Configuration, DisasterRecovery, FailureDetection, Input, InvalidOption, Lsn,
    Message as _, NodeId, OptionRules, Presentation, Protocol, Reconfiguration, RecoverError, Recovered,
    Refused, Remains, Salvaged, Setup, Status, Time, TrustedCluster, Vocabulary,
};

use crate::{Message, Options, Out, Record, Replica, recovery};

impl Protocol for Replica {
    type Message = Message;
    type Record = Record;
    type Options = Options;
    /// What is needed to validate a message: the ids of the other replicas, and [`Options::max_op_bytes`].
    type Checker = (Arc<[NodeId]>, usize);

    const NAME: &str = "viewstamped";

    fn recover(setup: Setup<Options>, recovered: Recovered<'_, Record>) -> Result<Self, RecoverError> {
        if setup.configuration.get(setup.id).is_none() {
            let why = "this is not the replica's original data, and it cannot rejoin without that".to_owned();
            return Err(RecoverError { lsn: Lsn::ZERO, why });
        }
        Ok(Self::new(setup, recovered))
    }

    fn handle(&mut self, now: Time, input: Input<Message>, out: &mut Out) {
        self.step(now, input, out);
    }

    fn deadline(&self) -> Option<Time> {
        Some(self.next_tick)
    }

    fn configuration(&self) -> &Arc<Configuration> {
        &self.configuration
    }

    fn status(&self) -> Status {
        self.describe()
    }

    fn checker(&self) -> Self::Checker {
        (self.others().collect(), self.options.max_op_bytes)
    }

    fn check(checker: &Self::Checker, from: NodeId, message: Message) -> Result<Message, Refused> {
        let (others, max_op_bytes) = checker;
        let flaw = if others.contains(&from) { message.flaw(*max_op_bytes) } else { Some("unknown sender") };
        match flaw {
            Some(why) => Err(Refused { kind: message.kind(), why }),
            None => Ok(message),
        }
    }
}

// The optional traits. A protocol that overrides nothing in them needs only `impl MinimalProtocol`.

impl OptionRules for Replica {
    fn check_options(options: &Options) -> Result<(), InvalidOption> {
        options.check()
    }

    /// The size of the largest operation in bytes, with room for the rest of its record.
    fn largest_record(options: &Options, _members: usize) -> u64 {
        options.max_op_bytes as u64 + 1024
    }
}

impl FailureDetection for Replica {
    fn leader_timeout(options: &Options) -> Duration {
        options.view_timeout()
    }

    fn working_leader(&self) -> Option<NodeId> {
        self.working_primary()
    }
}

impl Presentation for Replica {
    const VOCABULARY: Vocabulary = Vocabulary {
        leader: "primary",
        follower: "backup",
        candidate: "changing view",
        epoch: "view",
        index: "op-number",
        details: &[],
    };
}

impl DisasterRecovery for Replica {
    fn salvage(cluster: &TrustedCluster, disks: Vec<Remains<Record>>) -> Vec<Result<Salvaged, RecoverError>> {
        recovery::salvage(cluster, disks).into_iter().map(Ok).collect()
    }
}

impl Reconfiguration for Replica {}

impl ByzantineFaults for Replica {}

/// Messages travel in their derived encoding, so the protocol needs no proto file.
impl CanonicalWire for Replica {}
