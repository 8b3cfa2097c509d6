//! Unauthenticated peers: they lack the right credentials, and try to open links to the nodes all the time.
//!
//! Such a peer knows everything except private keys: the cluster's id and members, and each [`Introduction`] that was
//! ever sent. It may also be a member of another cluster, the operator, or a member that claims to be another
//! one. No node may accept a link from any of them, so no message of theirs can have an effect. Nodes decide this with
//! the same code as in production.

use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_core::transport::{Identity, Introduction, Subject};
use consensusctl_core::{Keys, NodeId};

use crate::world::event::SimEvent;
use crate::world::{CLUSTER_ID, Workload, World};

/// The longest time between two attempts of unauthenticated peers to open a link, in microseconds.
const PAUSE_US: u64 = 1_000_000;

/// What is wrong with an unauthenticated peer's handshake.
#[derive(Clone, Copy, Debug)]
enum Flaw {
    NoCertificate,
    CertificateOfOperator,
    CertificateOfAnotherMember,
    OtherCluster,
    OtherProtocol,
    /// The peer replays a handshake that was addressed to a different node.
    OtherCallee,
    /// The signature is a client's, was made for another node, or is missing. Only for protocols with keys.
    WrongSignature,
}

impl<P: Simulated, W: Workload> World<P, W> {
    /// Returns the identity that node `n` presents to its peers. As in production, it has signing keys only in a BFT
    /// protocol.
    fn identity(&self, n: usize) -> Identity {
        let node = &self.nodes[n];
        let keys =
            if P::TOLERATED_ATTACKS.is_empty() { Keys::default() } else { self.plan.keys[&node.id].clone() };
        Identity {
            cluster_id: CLUSTER_ID,
            me: node.id,
            protocol: P::NAME,
            instance: node.incarnation.into(),
            keys,
        }
    }

    /// Checks that a node that has started can open links to all others.
    pub(crate) fn open_links(&self, n: usize) -> CheckResult {
        let starting = self.identity(n);
        let me = starting.me;
        let proved = Some(Subject::Node(starting.me));
        for other in (0..self.nodes.len()).filter(|other| self.nodes[*other].id != me) {
            let other = self.identity(other);
            if let Err(why) = other.admit(&starting.introduce(other.me), proved, true) {
                let detail = format!("node {} refuses a link from node {me}: {why}", other.me);
                return Err(Violation::new("honest-messages-pass", detail));
            }
        }
        Ok(())
    }

    /// An unauthenticated peer tries to open a link.
    pub(crate) fn on_unauthenticated(&mut self) -> CheckResult {
        let rng = &mut self.unauthenticated;
        let nodes = self.plan.participants.nodes as u64;
        if nodes < 2 {
            return Ok(());
        }
        let callee = rng.below(nodes) as usize;
        let claimed = (callee + rng.between(1, nodes - 1) as usize) % nodes as usize;
        let mut flaws = vec![
            Flaw::NoCertificate,
            Flaw::CertificateOfOperator,
            Flaw::CertificateOfAnotherMember,
            Flaw::OtherCluster,
            Flaw::OtherProtocol,
            Flaw::OtherCallee,
        ];
        // Everyone knows the keys of the bootstrap members, so these can stand for clients.
        if !P::TOLERATED_ATTACKS.is_empty() && claimed < self.plan.participants.bootstrap().len() {
            flaws.push(Flaw::WrongSignature);
        }
        let flaw = *rng.pick(&flaws);
        let next = self.now + rng.between(1, PAUSE_US);
        self.queue.at(next, SimEvent::Unauthenticated);
        let callee = self.identity(callee);
        let claimed = self.identity(claimed);
        let (said, proved) = attempt(flaw, &claimed, callee.me, &mut self.unauthenticated);
        let is_member = !matches!(flaw, Flaw::WrongSignature);
        if callee.admit(&said, proved, is_member).is_ok() {
            let detail = format!(
                "node {} accepts a link from an unauthenticated peer as node {}: {flaw:?}",
                callee.me, said.caller
            );
            return Err(Violation::new("strangers-are-refused", detail));
        }
        self.observed.stats.strangers_refused += 1;
        Ok(())
    }
}

/// Builds a connection attempt to `callee` in the name of the member `claimed`. The attempt is valid except for `flaw`.
///
/// Returns the handshake introduction, and the subject of the presented certificate, if any.
fn attempt(flaw: Flaw, claimed: &Identity, callee: NodeId, rng: &mut Rng) -> (Introduction, Option<Subject>) {
    let mut said = claimed.introduce(callee);
    let mut proved = Some(Subject::Node(claimed.me));
    let other = NodeId(claimed.me.0 + rng.between(1, 9));
    match flaw {
        Flaw::NoCertificate => proved = None,
        Flaw::CertificateOfOperator => proved = Some(Subject::Operator),
        Flaw::CertificateOfAnotherMember => proved = Some(Subject::Node(other)),
        Flaw::OtherCluster => said = Identity { cluster_id: rng.any(), ..claimed.clone() }.introduce(callee),
        Flaw::OtherProtocol => said.protocol.push('2'),
        Flaw::OtherCallee => said = claimed.introduce(NodeId(callee.0 + rng.between(1, 9))),
        Flaw::WrongSignature if rng.chance(500) => said.signature = None,
        Flaw::WrongSignature => {
            said.signature = claimed.introduce(NodeId(callee.0 + rng.between(1, 9))).signature;
        }
    }
    (said, proved)
}
