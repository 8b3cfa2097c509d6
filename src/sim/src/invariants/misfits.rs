//! Checks that a handshake refuses a member that cannot work with the node.

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{NodeId, Time};
use consensusctl_engine::{Greeting, Handshake};
use consensusctl_telemetry::WireVersions;

/// Checks that `handshake` refuses flawed variants of the greeting that it has just `accepted` from `peer`.
///
/// `own` is the node's own greeting. The variants are first greetings, of which a handshake remembers nothing.
pub(crate) fn check_misfits(
    handshake: &mut Handshake,
    peer: NodeId,
    accepted: &Greeting,
    own: &Greeting,
    now: Time,
) -> CheckResult {
    let flawless = Greeting { is_first: true, remembered: None, ..accepted.clone() };
    if let Err(why) = handshake.verify(peer, "", &flawless, now) {
        let detail = format!("node {peer} is refused even without a flaw: {why:?}");
        return Err(Violation::new("misfits-are-refused", detail));
    }
    let mut offer = |flaw: &str, change: &dyn Fn(&mut Greeting)| {
        let mut variant = flawless.clone();
        change(&mut variant);
        if handshake.verify(peer, "", &variant, now).is_err() {
            return Ok(());
        }
        Err(Violation::new("misfits-are-refused", format!("node {peer} is accepted with {flaw}")))
    };
    let unsupported = [own.versions.oldest.checked_sub(1), own.versions.newest.checked_add(1)];
    for version in unsupported.into_iter().flatten() {
        offer("another wire version", &|it| it.versions = WireVersions { oldest: version, newest: version })?;
    }
    for (name, value) in &own.shared_options {
        offer("another shared option", &|it| it.shared_options.extend([(name.clone(), value ^ 1)]))?;
    }
    if own.first_state.is_some() {
        offer("another initial state", &|it| it.first_state = Some("bad".to_owned()))?;
    }
    if accepted.reached.is_some() {
        offer("a second process that is not younger", &|it| it.instance ^= 1)?;
    }
    Ok(())
}
