//! False accusations: evidence with exactly one defect, which must not convict anyone.

use consensusctl_core::{Decode as _, Encode as _};

use super::{Forger, Lies, OTHER, nested};
use crate::message::{Commit, Evidence, Message, Prepared, Signed, SignedStatement as Part, ViewChange};

impl Forger<'_> {
    pub(super) fn accusations(&self, message: &Message) -> Lies<Message> {
        let lies = match message {
            Message::Commit(commit) => self.against_commit(commit),
            Message::Checkpoint(signed) => {
                let others = vec![
                    (
                        "CHECKPOINTs for two slots",
                        self.changed(signed, |it| (it.sequence, it.digest) = (it.sequence.prev(), OTHER)),
                    ),
                    ("CHECKPOINTs for one state", self.changed(signed, |it| it.configuration = OTHER)),
                ];
                nested(others, |other| Evidence::pair(Part::Checkpoint(*signed), Part::Checkpoint(other)))
            }
            Message::ViewChange(view_change) => self.against_view_change(view_change),
            Message::NewView(signed) => {
                let part = |signed| Part::NewView(Box::new(signed));
                let next = self.changed(signed, |it| it.view = it.view.next());
                vec![
                    ("a valid NEW-VIEW as evidence", Evidence::single(part(signed.clone()))),
                    ("NEW-VIEWs for two views", Evidence::pair(part(signed.clone()), part(next))),
                ]
            }
            _ => Vec::new(),
        };
        nested(lies, Message::Evidence)
    }

    fn against_commit(&self, commit: &Signed<Commit>) -> Lies<Evidence> {
        let Commit { view, sequence, digest, replica } = commit.body;
        let contrary = self.changed(commit, |it| it.digest = OTHER);
        let mut votes = self.wrong_signatures(&contrary);
        votes.extend([
            ("one vote as a contradiction", *commit),
            ("votes in two views", self.changed(&contrary, |it| it.view = view.next())),
            ("votes for two slots", self.changed(&contrary, |it| it.sequence = sequence.next())),
        ]);
        let by = |signed, id| self.changed(signed, |it: &mut Commit| it.replica = id);
        votes.extend(
            self.voter_other_than(replica).map(|other| ("votes of two replicas", by(&contrary, other))),
        );
        let mut certificates = self.prepared(&self.certificate(view, sequence, OTHER));
        certificates.extend([
            ("a certificate for the same batch", self.certificate(view, sequence, digest)),
            ("a certificate of another view", self.certificate(view.next(), sequence, OTHER)),
            ("a certificate for another slot", self.certificate(view, sequence.next(), OTHER)),
        ]);
        let mut others = [nested(votes, Part::Commit), nested(certificates, Part::Certificate)].concat();
        if self.members.quorum.primary(view) == replica {
            others.push((
                "votes for the same batch",
                Part::PrePrepare(self.certificate(view, sequence, digest).pre_prepare),
            ));
        }
        let mut lies = nested(others, |other| Evidence::pair(Part::Commit(*commit), other));
        let against = |id| Evidence::pair(Part::Commit(by(commit, id)), Part::Commit(by(&contrary, id)));
        lies.extend(self.outsiders().map(|id| ("an accused without a vote", against(id))));
        let valid = against(replica);
        let [lower, higher] = [0, 1].map(|at| valid.statements()[at].to_bytes());
        let descending = Evidence::from_bytes([&[2][..], &higher, &lower].concat().into());
        lies.push(("statements in descending order", descending.expect("their order is not checked yet")));
        lies.push(("a single vote as evidence", Evidence::single(Part::Commit(*commit))));
        lies
    }

    fn against_view_change(&self, signed: &Signed<ViewChange>) -> Lies<Evidence> {
        let ViewChange { view, ref stable, ref prepared, replica } = signed.body;
        let part = |signed| Part::ViewChange(Box::new(signed));
        let commit =
            |view, sequence| Part::Commit(self.sign(Commit { view, sequence, digest: OTHER, replica }));
        let unreported = prepared.last().map_or(stable.sequence(), Prepared::sequence).next();
        let mut others = vec![
            ("VIEW-CHANGEs for two views", part(self.changed(signed, |it| it.view = view.next()))),
            ("a hidden COMMIT of the new view", commit(view, unreported)),
            ("a hidden COMMIT at the checkpoint", commit(view.prev(), stable.sequence())),
        ];
        others.extend(
            prepared.first().map(|it| ("a hidden COMMIT that is reported", commit(it.view(), it.sequence()))),
        );
        let mut lies = nested(others, |other| Evidence::pair(part(signed.clone()), other));
        lies.push(("a valid VIEW-CHANGE as evidence", Evidence::single(part(signed.clone()))));
        lies
    }
}
