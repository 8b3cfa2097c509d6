//! The fuzzer as a PBFT replica, with its key, and the evidence that it can forge.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use bytes::Bytes;
use consensusctl_core::{
    ByzantineFaults as _, Decode as _, Encode as _, NodeId, Protocol, Signature, TrustedCluster,
};
use consensusctl_pbft::{Evidence, Options, Pbft, SignedStatement, Signer};
use consensusctl_sim::SteppedCluster;

use crate::peers::{Fuzzed, LIAR, record};
use crate::{find, split};

type Message = <Pbft as Protocol>::Message;

/// Signs a statement with the given key.
type Sign<'a> = &'a dyn Fn(&Signer) -> Signature;

/// Gets the signer that a statement names, its signature, and a function that signs it again.
type Visitor<'a> = &'a mut dyn FnMut(NodeId, &mut Signature, Sign<'_>);

impl Fuzzed for Pbft {
    const NODES: &[NodeId] = &[LIAR, NodeId(2), NodeId(3), NodeId(4)];

    fn options() -> Options {
        Options {
            checkpoint_interval: 2,
            window: 4,
            snapshot_log_bytes: 256,
            keep_log_bytes: 0,
            ..Options::default()
        }
    }

    fn observe(seen: &mut BTreeSet<Signature>, message: &Message) {
        visit(&mut message.clone(), &mut |_, signature, _| seen.extend([*signature]));
    }

    fn sign(cluster: &SteppedCluster<Self>, seen: &BTreeSet<Signature>, message: &mut Message) {
        let (cluster_id, keys) = cluster.credentials(LIAR);
        let liar = Signer::new(LIAR, cluster_id, keys);
        visit(message, &mut as_liar(&liar, seen));
    }
}

/// Returns a visitor that signs the Byzantine replica's statements with `liar`, and zeroes all other signatures that
/// are not in `seen`.
///
/// Otherwise, the fuzzer could forge honest replicas' signatures: it observes comparisons, so it would learn the
/// simulator's short signatures from the code that verifies them.
fn as_liar(liar: &Signer, seen: &BTreeSet<Signature>) -> impl FnMut(NodeId, &mut Signature, Sign<'_>) {
    |id, signature, sign| match id {
        LIAR => *signature = sign(liar),
        _ if seen.contains(signature) => {}
        _ => *signature = Signature([0; 64]),
    }
}

// These are macros because PBFT does not export the types of its statements.

macro_rules! visit_all {
    ($visitor:expr, $all:expr, $id:ident) => {
        for signed in $all {
            $visitor(signed.body.$id, &mut signed.signature, &|key| key.sign(signed.body.clone()).signature);
        }
    };
}

macro_rules! visit_certificate {
    ($visitor:expr, $prepared:expr) => {{
        visit_all!($visitor, [&mut $prepared.pre_prepare], replica);
        visit_all!($visitor, &mut $prepared.prepares, replica);
    }};
}

macro_rules! visit_view_change {
    ($visitor:expr, $signed:expr) => {{
        visit_all!($visitor, &mut $signed.body.stable.checkpoints, replica);
        for prepared in &mut $signed.body.prepared {
            visit_certificate!($visitor, prepared);
        }
        visit_all!($visitor, [$signed], replica);
    }};
}

macro_rules! visit_new_view {
    ($visitor:expr, $signed:expr) => {{
        for view_change in &mut $signed.body.view_changes {
            visit_view_change!($visitor, view_change);
        }
        visit_all!($visitor, &mut $signed.body.pre_prepares, replica);
        visit_all!($visitor, [$signed], replica);
    }};
}

/// Visits all statements in a message, the innermost first. A PRE-PREPARE gets the digest of its batch.
fn visit(message: &mut Message, visitor: Visitor<'_>) {
    match message {
        Message::Request(request) => visit_all!(visitor, [request], client),
        Message::Batch { batch, .. } => visit_all!(visitor, &mut batch.0, client),
        Message::PrePrepare { pre_prepare, batch } => {
            visit_all!(visitor, &mut batch.0, client);
            if !batch.0.is_empty() {
                pre_prepare.body.digest = batch.digest();
            }
            visit_all!(visitor, [pre_prepare], replica);
        }
        Message::Prepare(prepare) => visit_all!(visitor, [prepare], replica),
        Message::Commit(commit) => visit_all!(visitor, [commit], replica),
        Message::Reply(reply) | Message::Disputed(reply) => visit_all!(visitor, [reply], replica),
        Message::Checkpoint(checkpoint) => visit_all!(visitor, [checkpoint], replica),
        Message::Status(status) => visit_all!(visitor, [status], replica),
        Message::Stable(stable) => visit_all!(visitor, &mut stable.checkpoints, replica),
        Message::ViewChange(view_change) => visit_view_change!(visitor, view_change),
        Message::NewView(new_view) => visit_new_view!(visitor, new_view),
        Message::Evidence(evidence) => {
            *evidence = Evidence::from_bytes(visit_evidence(evidence, visitor)).unwrap();
        }
        Message::Members(chain) | Message::Successors(chain) => {
            visit_all!(visitor, chain.iter_mut().flat_map(|next| &mut next.stable.checkpoints), replica);
        }
        Message::FetchBatch(_)
        | Message::FetchState(_)
        | Message::State(_)
        | Message::FetchMembers(_)
        | Message::Read(_)
        | Message::ReadReport(_) => {}
    }
}

/// Returns the bytes of the evidence after the visit.
fn visit_evidence(evidence: &Evidence, visitor: Visitor<'_>) -> Bytes {
    let mut bytes = evidence.to_bytes().to_vec();
    for mut statement in evidence.statements().iter().cloned() {
        let old = statement.to_bytes();
        match &mut statement {
            SignedStatement::PrePrepare(pre_prepare) => visit_all!(visitor, [pre_prepare], replica),
            SignedStatement::Prepare(prepare) => visit_all!(visitor, [prepare], replica),
            SignedStatement::Commit(commit) => visit_all!(visitor, [commit], replica),
            SignedStatement::Checkpoint(checkpoint) => visit_all!(visitor, [checkpoint], replica),
            SignedStatement::ViewChange(view_change) => visit_view_change!(visitor, &mut **view_change),
            SignedStatement::NewView(new_view) => visit_new_view!(visitor, &mut **new_view),
            SignedStatement::Certificate(prepared) => visit_certificate!(visitor, prepared),
        }
        let at = find(&bytes, &old).unwrap();
        bytes[at..at + old.len()].copy_from_slice(&statement.to_bytes());
    }
    bytes.into()
}

/// The script of the one run from which all evidence is taken. Mixing runs could convict honest nodes, because their
/// statements in different runs may conflict.
const RUN: &str = "0ppp 0s 1p 1s";

/// The fixture for fuzzing evidence: the cluster's trusted keys, the Byzantine replica's signer, and all signatures
/// made in [`RUN`].
static COURT: LazyLock<(TrustedCluster, Signer, BTreeSet<Signature>)> = LazyLock::new(|| {
    let mut seen = BTreeSet::new();
    record::<Pbft>(RUN).1.iter().for_each(|message| Pbft::observe(&mut seen, message));
    let cluster = SteppedCluster::<Pbft>::new(Pbft::NODES, &[], &Pbft::options()).unwrap();
    let (cluster_id, keys) = cluster.credentials(LIAR);
    let trusted = TrustedCluster { cluster_id, members: Pbft::NODES.to_vec(), keys: keys.clone() };
    (trusted, Signer::new(LIAR, cluster_id, keys), seen)
});

/// Fuzzes evidence. The parts of the input are a piece of evidence, and the chain of configurations. Nobody but the
/// liar is ever convicted.
pub(crate) fn evidence(input: &[u8]) -> bool {
    judge(input).is_some()
}

/// Whether the input convicts the liar; `None` if it is no evidence at all.
fn judge(input: &[u8]) -> Option<bool> {
    let (trusted, liar, seen) = &*COURT;
    let mut parts = split(input).into_iter().map(Bytes::copy_from_slice);
    let evidence = Evidence::from_bytes(parts.next()?).ok()?;
    let members = parts.next().unwrap_or_default();
    let piece = visit_evidence(&evidence, &mut as_liar(liar, seen));
    let judgement = Pbft::judge_evidence(trusted, &members, &piece);
    Some(judgement.inspect(|judgement| assert_eq!(judgement.accused, LIAR, "{judgement:?}")).is_ok())
}

/// The seeds for fuzzing evidence: pairs of statements from one run.
pub(crate) fn evidence_seeds() -> Vec<Vec<u8>> {
    let mut statements = Vec::new();
    for message in record::<Pbft>(RUN).1 {
        match message {
            Message::PrePrepare { pre_prepare, .. } => {
                let mut other = pre_prepare;
                other.body.digest.0[0] ^= u8::from(other.body.replica == LIAR);
                statements.extend([pre_prepare, other].map(SignedStatement::PrePrepare));
            }
            Message::Prepare(prepare) => statements.push(SignedStatement::Prepare(prepare)),
            Message::Commit(commit) => statements.push(SignedStatement::Commit(commit)),
            Message::Checkpoint(checkpoint) => statements.push(SignedStatement::Checkpoint(checkpoint)),
            Message::ViewChange(view_change) => {
                statements
                    .extend(view_change.body.prepared.iter().cloned().map(SignedStatement::Certificate));
                statements.push(SignedStatement::ViewChange(view_change.into()));
            }
            Message::NewView(new_view) => statements.push(SignedStatement::NewView(new_view.into())),
            _ => {}
        }
    }
    statements.dedup();
    let seed =
        |[one, other]: &[SignedStatement; 2]| Evidence::pair(one.clone(), other.clone()).to_bytes().to_vec();
    let seeds: Vec<_> = statements.array_windows().map(seed).collect();
    assert!(seeds.iter().any(|seed| judge(seed) == Some(true)), "no seed convicts the liar");
    seeds
}
