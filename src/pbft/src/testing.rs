//! Replicas and clients that sign messages for tests.

use std::collections::BTreeMap;
use std::error::Error;

use bytes::Bytes;
use consensusctl_core::{
    Configuration, Digest, Index, Keys, MemberSpec, MembershipChange, NodeId, Outcome, PublicKey, Scheme,
    SecretKey, WallTime,
};

use crate::message::*;
use crate::proof::{ConfigurationChain, Quorum, Signer, Verifier, digest_of};
use crate::state::views::Plan;

/// The cluster that the test keys sign for.
pub(crate) const CLUSTER: u64 = 7;
/// The id of the only client that has a signing key in tests.
pub(crate) const CLIENT: u64 = 1001;

/// The keys of n replicas and a client, with a scheme that is cheap to compute.
pub(crate) struct Signers {
    pub(crate) quorum: Quorum,
    pub(crate) public: BTreeMap<NodeId, PublicKey>,
}

impl Signers {
    pub(crate) fn new(n: u64) -> Self {
        let members: Vec<NodeId> = (1..=n).map(NodeId).collect();
        let ids = members.iter().copied().chain([NodeId(CLIENT)]);
        Self { quorum: Quorum::new(&members), public: ids.map(|id| (id, secret(id.0).public())).collect() }
    }

    pub(crate) fn keys(&self, id: u64) -> Keys {
        Keys::new(secret(id), self.public.clone())
    }

    pub(crate) fn signer(&self, id: u64) -> Signer {
        Signer::new(NodeId(id), CLUSTER, &self.keys(id))
    }

    pub(crate) fn verifier(&self) -> Verifier {
        Verifier::new(CLUSTER, Keys::public_only(self.public.clone()))
    }

    /// Creates a configuration chain that contains only the test cluster's initial configuration.
    pub(crate) fn configurations(&self) -> ConfigurationChain {
        let bootstrap = Configuration::without_addresses(self.quorum.members().iter().copied());
        ConfigurationChain::new(CLUSTER, bootstrap, Keys::public_only(self.public.clone()))
    }

    /// Creates a request signed by the test client, with one command for each of `counters`.
    pub(crate) fn request(&self, counters: impl IntoIterator<Item = u64>) -> Signed<Request> {
        let commands = counters.into_iter().map(|counter| (counter, Bytes::from_static(b"put"))).collect();
        let body = Request { client: NodeId(CLIENT), incarnation: 1, time: WallTime(1), commands };
        self.signer(CLIENT).sign(body)
    }

    pub(crate) fn pre_prepare(&self, view: View, sequence: Sequence, digest: Digest) -> Signed<PrePrepare> {
        let replica = self.quorum.primary(view);
        self.signer(replica.0).sign(PrePrepare { view, sequence, digest, replica })
    }

    pub(crate) fn prepare(
        &self,
        replica: u64,
        view: View,
        sequence: Sequence,
        digest: Digest,
    ) -> Signed<Prepare> {
        self.signer(replica).sign(Prepare { view, sequence, digest, replica: NodeId(replica) })
    }

    /// A certificate with PREPAREs from the first Q - 1 backups.
    pub(crate) fn prepared(&self, view: View, sequence: Sequence, digest: Digest) -> Prepared {
        let pre_prepare = self.pre_prepare(view, sequence, digest);
        let backups = self.quorum.members().iter().filter(|member| **member != pre_prepare.body.replica);
        let prepares: Vec<_> = backups.map(|backup| self.prepare(backup.0, view, sequence, digest)).collect();
        Prepared::of(&self.quorum, pre_prepare, &prepares).unwrap()
    }

    pub(crate) fn checkpoint(&self, replica: u64, sequence: Sequence, digest: Digest) -> Signed<Checkpoint> {
        self.signer(replica).sign(Checkpoint {
            sequence,
            digest,
            configuration: Digest::default(),
            replica: NodeId(replica),
        })
    }

    /// A proof with CHECKPOINTs from the first Q replicas.
    pub(crate) fn stable(&self, sequence: Sequence, digest: Digest) -> Stable {
        let members = self.quorum.members().iter();
        let checkpoints: Vec<_> = members.map(|member| self.checkpoint(member.0, sequence, digest)).collect();
        Stable::of(&self.quorum, &checkpoints).unwrap()
    }

    /// Creates a certificate for a change to the members `next` after slot `sequence`.
    ///
    /// The certificate is signed by the replicas in `by`.
    pub(crate) fn config_certificate<const N: usize>(
        &self,
        by: [u64; N],
        next: &[u64],
        sequence: Sequence,
    ) -> ConfigurationCertificate {
        self.config_certificate_after(0, by, next, sequence)
    }

    /// Like [`config_certificate`](Self::config_certificate), for a change to the configuration with the index `previous`.
    pub(crate) fn config_certificate_after<const N: usize>(
        &self,
        previous: u64,
        by: [u64; N],
        next: &[u64],
        sequence: Sequence,
    ) -> ConfigurationCertificate {
        let mut configuration = Configuration::default();
        configuration.index = Index(previous);
        self.config_certificate_of(&configuration, by, next, sequence)
    }

    /// Creates a certificate for a change from the configuration `previous` to the members `next`, after slot
    /// `sequence`.
    ///
    /// The certificate is signed by the replicas in `by`.
    pub(crate) fn config_certificate_of<const N: usize>(
        &self,
        previous: &Configuration,
        by: [u64; N],
        next: &[u64],
        sequence: Sequence,
    ) -> ConfigurationCertificate {
        let spec = |id: u64| {
            let key = self.public.get(&NodeId(id)).copied();
            (NodeId(id), MemberSpec { address: format!("host:{id}"), votes: true, key })
        };
        let change = MembershipChange::new(Index::ZERO, next.iter().copied().map(spec).collect());
        let configuration = previous.after(&change, Index(sequence.0));
        let checkpoint = |id| Checkpoint {
            sequence,
            digest: Digest([1; 32]),
            configuration: digest_of(&configuration),
            replica: NodeId(id),
        };
        let checkpoints = by.map(|id| self.signer(id).sign(checkpoint(id))).to_vec();
        ConfigurationCertificate { configuration: configuration.into(), stable: Stable { checkpoints } }
    }

    pub(crate) fn view_change(
        &self,
        replica: u64,
        view: View,
        stable: Stable,
        prepared: Vec<Prepared>,
    ) -> Signed<ViewChange> {
        self.signer(replica).sign(ViewChange { view, stable, prepared, replica: NodeId(replica) })
    }

    /// The NEW-VIEW that an honest primary makes from these VIEW-CHANGEs.
    pub(crate) fn new_view(&self, view: View, view_changes: Vec<Signed<ViewChange>>) -> Signed<NewView> {
        let plan = Plan::of(&view_changes);
        let again =
            plan.pre_prepares.iter().map(|(sequence, digest)| self.pre_prepare(view, *sequence, *digest));
        let replica = self.quorum.primary(view);
        let pre_prepares = again.collect();
        self.signer(replica.0).sign(NewView { view, view_changes, pre_prepares, replica })
    }

    /// A REPLY to the test client, with a different answer for each of `counters`.
    pub(crate) fn reply(&self, replica: u64, view: View, counters: &[u64]) -> Signed<Reply> {
        let answer = |counter: &u64| (*counter, Outcome::Answered(format!("answer {counter}").into()));
        self.signer(replica).sign(Reply {
            view,
            client: NodeId(CLIENT),
            incarnation: 1,
            results: counters.iter().map(answer).collect(),
            replica: NodeId(replica),
            history: Digest::default(),
        })
    }

    /// One message of each kind from replica `id`, about a slot above 4. The replica signs both as primary and as
    /// backup, so not all messages pass the check.
    pub(crate) fn one_of_each(&self, id: u64, view: View, sequence: Sequence) -> Vec<Message> {
        let signer = self.signer(id);
        let replica = NodeId(id);
        let counters = [0, 1, 2].map(|offset| 10 * sequence.0 + offset);
        let batch = Batch(counters.map(|counter| self.request([counter])).into());
        let digest = batch.digest();
        let state = Digest([8; 32]);
        let stable = self.stable(Sequence(sequence.0 - 4), state);
        let prepared = vec![
            self.prepared(View(0), Sequence(sequence.0 - 2), Digest([9; 32])),
            self.prepared(View(0), sequence, digest),
        ];
        let view_change = |id| self.view_change(id, view, stable.clone(), prepared.clone());
        let mut new_view = self.new_view(view, [1, 2, 3].map(view_change).into()).body;
        for pre_prepare in &mut new_view.pre_prepares {
            *pre_prepare = signer.sign(PrePrepare { replica, ..pre_prepare.body });
        }
        let commit = signer.sign(Commit { view, sequence, digest, replica });
        let status = Status {
            view,
            active: true,
            view_changes: 0,
            stable: stable.sequence(),
            committed: sequence,
            fetching: Sequence::ZERO,
            replica,
        };
        let certificate = SignedStatement::Certificate(self.prepared(view, sequence, Digest([9; 32])));
        let members = self.config_certificate([1, 2, 3], &[2, 3, 4], sequence);
        let round = ReadRound { incarnation: 1, number: 5 };
        vec![
            Message::Request(self.request(counters)),
            Message::PrePrepare {
                pre_prepare: signer.sign(PrePrepare { view, sequence, digest, replica }),
                batch: batch.clone(),
            },
            Message::Prepare(self.prepare(id, view, sequence, digest)),
            Message::Commit(commit),
            Message::Reply(self.reply(id, view, &counters)),
            Message::Disputed(self.reply(4, view, &counters)),
            Message::Checkpoint(self.checkpoint(id, sequence, state)),
            Message::Stable(stable.clone()),
            Message::ViewChange(view_change(id)),
            Message::NewView(signer.sign(NewView { replica, ..new_view })),
            Message::Status(signer.sign(status)),
            Message::FetchBatch(FetchBatch { sequence, digest }),
            Message::Batch { sequence, batch },
            Message::FetchState(FetchState { sequence, number: 1, shared: "parts".into() }),
            Message::State(State { sequence, pieces: 3, number: 1, data: Some(digest.0.repeat(3).into()) }),
            Message::Evidence(Evidence::pair(SignedStatement::Commit(commit), certificate)),
            Message::FetchMembers(FetchMembers { after: sequence }),
            Message::Members(vec![members.clone()]),
            Message::Successors(vec![members]),
            Message::Read(round),
            Message::ReadReport(ReadReport { round, configuration: Sequence::ZERO, prepared: sequence }),
        ]
    }
}

/// Compares `lines` with the golden file `testscripts/tables/NAME`. `UPDATE_GOLDENFILES=1` rewrites the file.
pub(crate) fn assert_golden(name: &str, lines: &[String]) {
    struct Table(String);

    impl goldenscript::Runner for Table {
        type Command = goldenscript::Command;

        fn run(&mut self, _: &Self::Command, _: &goldenscript::Context) -> Result<String, Box<dyn Error>> {
            Ok(self.0.clone())
        }
    }

    let path = format!("{}/testscripts/tables/{name}", env!("CARGO_MANIFEST_DIR"));
    goldenscript::run(&mut Table(lines.join("\n")), path).unwrap();
}

pub(crate) fn secret(id: u64) -> SecretKey {
    let mut seed = [0; 32];
    seed[..8].copy_from_slice(&id.to_le_bytes());
    SecretKey::from_seed(Scheme::Tag, seed)
}
