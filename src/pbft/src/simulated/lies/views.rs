//! Invalid VIEW-CHANGEs and NEW-VIEWs, which a replica must refuse.

use super::{Forger, Lies, OTHER, nested};
use crate::message::{Batch, NewView, PrePrepare, Sequence, Signed, Stable, View, ViewChange};
use crate::state::views::Plan;

impl Forger<'_> {
    pub(super) fn view_change(&self, signed: &Signed<ViewChange>) -> Lies<Signed<ViewChange>> {
        let first = View::first_after(self.members.after());
        let to_first = self.changed(signed, |it| (it.view, it.prepared) = (first, Vec::new()));
        let to_first = vec![("a change to the first view", to_first)];
        [self.statement(signed, |it| &mut it.replica), self.proofs_in(signed), to_first].concat()
    }

    fn proofs_in(&self, signed: &Signed<ViewChange>) -> Lies<Signed<ViewChange>> {
        let ViewChange { view, ref stable, .. } = signed.body;
        let low = stable.sequence();
        let start = self.members.after();
        let at = |view, sequence| vec![self.certificate(view, sequence, OTHER)];
        let valid = self.certificate(view.prev(), low.next(), OTHER);
        let mut certificates = nested(self.prepared(&valid), |lie| vec![lie]);
        certificates.extend([
            ("a certificate of the new view", at(view, low.next())),
            ("a certificate at the checkpoint", at(view.prev(), low)),
            (
                "a certificate above the window",
                at(view.prev(), Sequence(low.0 + self.setup.options.window + 1)),
            ),
            ("a certificate twice", vec![valid; 2]),
        ]);
        // The proof with which a configuration begins is known already, so only what it names is compared.
        let mut proofs = if low > start { self.stable(stable) } else { Vec::new() };
        if start > Sequence::ZERO {
            certificates
                .push(("a certificate of earlier members", at(View::first_after(start).prev(), low.next())));
            proofs.push(("the empty state of earlier members", Stable::default()));
            proofs.push(("another first state", self.proof(start, self.members.digest)));
        }
        let proofs = nested(proofs, |stable| {
            self.changed(signed, |it| (it.stable, it.prepared) = (stable, Vec::new()))
        });
        [proofs, nested(certificates, |prepared| self.changed(signed, |it| it.prepared = prepared))].concat()
    }

    pub(super) fn new_view(&self, signed: &Signed<NewView>) -> Lies<Signed<NewView>> {
        let NewView { view, ref view_changes, replica, .. } = signed.body;
        let propose = |(sequence, digest)| self.sign(PrePrepare { view, sequence, digest, replica });
        let following = |view_changes: Vec<Signed<ViewChange>>| {
            let pre_prepares = Plan::of(&view_changes).pre_prepares.into_iter().map(propose).collect();
            self.sign(NewView { view, view_changes, pre_prepares, replica })
        };
        let Some((last, others)) = view_changes.split_last() else { return Vec::new() };
        let mut in_last = self.proofs_in(last);
        in_last.push(("a VIEW-CHANGE for another view", self.changed(last, |it| it.view = view.next())));
        let in_last = nested(in_last, |last| [others, &[last]].concat());
        let mut lies = nested([in_last, self.votes(view_changes, |it| &mut it.replica)].concat(), following);
        lies.extend(self.wrong_signatures(signed));
        let by = |backup| ("a NEW-VIEW of a backup", self.changed(signed, |it| it.replica = backup));
        lies.extend(self.voter_other_than(replica).map(by));

        // With a certificate after the latest checkpoint, O is not empty.
        let stable = Plan::of(view_changes).stable;
        let prepared = vec![self.certificate(view.prev(), stable.sequence().next(), OTHER)];
        let valid = following(
            [others, &[self.changed(last, |it| (it.stable, it.prepared) = (stable, prepared))]].concat(),
        );
        let Some((last, others)) = valid.body.pre_prepares.split_last() else { return lies };
        let null = Batch::default().digest();
        let earlier = (view.prev(), self.members.quorum.primary(view.prev()));
        let mut in_last = self.pre_prepare(last);
        in_last.extend([
            (
                "a null request in place of a prepared batch",
                self.changed(last, |it| it.digest = if it.digest == null { OTHER } else { null }),
            ),
            ("a batch in another slot", self.changed(last, |it| it.sequence = it.sequence.next())),
            ("a PRE-PREPARE of an earlier view", self.changed(last, |it| (it.view, it.replica) = earlier)),
        ]);
        let mut in_o = nested(in_last, |last| [others, &[last]].concat());
        in_o.push(("a prepared batch is left out", others.to_vec()));
        in_o.push((
            "a slot too many",
            [others, &[*last, propose((last.body.sequence.next(), null))]].concat(),
        ));
        lies.extend(nested(in_o, |pre_prepares| self.changed(&valid, |it| it.pre_prepares = pre_prepares)));
        lies
    }
}
