//! Attacks that show a false history of the members.

use super::*;

/// An adversary whose replica was the only voter between slots 8 and 20, and the true history.
fn once_alone(signers: &Signers, attack: &Attack) -> (Adversary, Vec<ConfigurationCertificate>) {
    let chain = signers.configurations();
    chain.add(signers.config_certificate([1, 2, 3], &[1], Sequence(8)));
    chain.add(signers.config_certificate([1], &[1, 2, 3, 4], Sequence(20)));
    let history = chain.later_than(Sequence::ZERO);
    let byzantine = Adversary::new(attack, signers.signer(1), signers.quorum.clone(), Options::default());
    (byzantine.unwrap().knowing(chain), history)
}

#[test]
fn a_stale_history_ends_with_the_fewest_members() {
    let attack = Attack { from_epoch: 1, ..Attack::new("stale-members", 7) };
    let (mut byzantine, history) = once_alone(&Signers::new(4), &attack);
    assert_eq!(byzantine.history(), None, "the attack has not begun");
    byzantine.update(Time::ZERO, View(1));
    assert_eq!(byzantine.history().unwrap(), history[..1]);
    assert_eq!(adversary("silent", 4).history(), None);
}

#[test]
fn a_forged_history_convinces_anyone_without_a_trusted_checkpoint() {
    let signers = Signers::new(4);
    let (byzantine, _) = once_alone(&signers, &Attack::new("forge-members", 7));
    let proven = signers.configurations().check_chain(&byzantine.history().unwrap()).unwrap();
    assert_eq!((proven[1].after(), proven[1].quorum.members()), (Sequence(20), &[NodeId(1)][..]));
}

#[test]
fn a_client_gets_an_earlier_answer_once_for_each_configuration_that_it_may_know() {
    let signers = Signers::new(4);
    let (mut byzantine, history) = once_alone(&signers, &Attack::new("stale-members", 7));
    let earlier = Message::Reply(signers.reply(1, View(0), &[1]));
    assert_eq!(tampered(&mut byzantine, vec![to(CLIENT, earlier)]), []);

    let mut sent = observed(&mut byzantine, CLIENT, &Message::Request(signers.request([2])));
    assert_eq!(sent.remove(0).message, Message::Members(history[..1].to_vec()));
    assert_eq!(sent.len(), 2);
    let checker = Checker::new(byzantine.me.configurations.unwrap(), &Options::default());
    for (sent, after) in sent.into_iter().zip([8, 0]) {
        let Ok(Message::Reply(reply)) = checker.check(NodeId(1), sent.message) else {
            panic!("no valid REPLY")
        };
        assert_eq!(reply.body.view.config_index(), Sequence(after));
        assert_eq!(reply.body.results, [(2, Outcome::Answered("answer 1".into()))]);
    }
}
