//! The attacks by name.

use consensusctl_core::{Attack, AttackKind, Proof};

use super::accomplice::Accomplice;
use super::any::Any;
use super::attack::AttackStrategy;
use super::forgery::corrupt_signature::CorruptSignature;
use super::forgery::false_members::FalseMembers;
use super::forgery::false_status::FalseStatus;
use super::forgery::lying_state::LyingState;
use super::forgery::mutate::Mutate;
use super::forgery::recombine::Recombine;
use super::forgery::usurp::Usurp;
use super::forgery::wrong_reply::WrongReply;
use super::ordering::bad_view_change::{BadNewView, BadViewChange};
use super::ordering::equivocate::Equivocate;
use super::ordering::skip_ahead::SkipAhead;
use super::ordering::wrong_digest::WrongDigest;
use super::timing::censor::Censor;
use super::timing::delay::Delay;
use super::timing::drag;
use super::timing::flood::Flood;
use super::timing::replay::Replay;
use super::timing::silent::Silent;
use super::timing::starve::Starve;

/// The constructors, in the order of [`ATTACKS`].
const CONSTRUCTORS: [Constructor; ATTACKS.len()] = [
    |_| Ok(Box::new(Any::new(TOLERATED, create_attack))),
    |_| Ok(Box::new(WrongDigest)),
    |_| Ok(Box::new(Equivocate::default())),
    |_| Ok(Box::new(Silent)),
    |_| Ok(Box::new(CorruptSignature)),
    |_| Ok(Box::new(Replay::default())),
    |_| Ok(Box::new(BadViewChange::default())),
    |_| Ok(Box::new(BadNewView)),
    |_| Ok(Box::new(SkipAhead)),
    |_| Ok(Box::new(LyingState::default())),
    |_| Ok(Box::new(WrongReply)),
    |_| Ok(Box::new(Mutate::default())),
    |_| Ok(Box::new(Recombine::default())),
    |aim| Ok(Box::new(Delay::new(aim)?)),
    drag::create,
    |aim| Ok(Box::new(Starve::new(aim)?)),
    |aim| Ok(Box::new(Censor::new(aim)?)),
    |_| Ok(Box::new(Flood::default())),
    |_| Ok(Box::new(FalseMembers::forged())),
    |_| Ok(Box::new(FalseMembers::stale())),
    |_| Ok(Box::new(FalseStatus)),
    |_| Ok(Box::new(Usurp::default())),
    |_| Ok(Box::new(Accomplice::default())),
];

/// A function that creates an attack from its optional target, such as `client=ID`. Fails if the target is invalid.
type Constructor = fn(Option<&str>) -> Result<Box<dyn AttackStrategy>, String>;

/// The supported attacks, and whether each leaves proof. `docs/reference/faults.md` has the same summaries.
///
/// Proof is due for:
///
/// - `wrong-digest`, because its COMMITs contradict the certificates of the replicas that receive them. If it is the
///   primary, nothing prepares, so it is convicted as a backup after the view change.
/// - `equivocate`, because the replicas that it lies to as primary see the truth in certificates and in relayed
///   COMMITs. As a backup, it sends some replicas wrong COMMITs, as above.
/// - `bad-view-change`, because the VIEW-CHANGEs that it sends with each STATUS lack the certificates for its latest
///   COMMITs.
/// - `mutate`, because a vote whose sequence number is off by one contradicts its own vote for that number.
///
/// Proof is possible for:
///
/// - `bad-new-view`, when it leads a view after the first one.
/// - `skip-ahead`, when it reaches a number to which it skipped before.
/// - `recombine`, when it leaves the certificate for one of its latest COMMITs out of a VIEW-CHANGE.
/// - `flood`, when its made-up votes are for numbers that are in use.
/// - `accomplice`, when it has voted for a batch that its replica never prepared.
pub(crate) const ATTACKS: &[AttackKind] = &[
    AttackKind::new(
        "any",
        Proof::Possible,
        "switches between the tolerated attacks, each for eight request timers, in an order that depends on its \
         seed",
    ),
    AttackKind::new(
        "wrong-digest",
        Proof::Due,
        "votes for digests that match no batch, and proposes batches with wrong digests",
    ),
    AttackKind::new(
        "equivocate",
        Proof::Due,
        "as primary, proposes different batches to different backups; sends different votes to different replicas",
    ),
    AttackKind::new("silent", Proof::Never, "receives everything and sends nothing"),
    AttackKind::new(
        "corrupt-signature",
        Proof::Never,
        "sends invalid signatures, on all messages or on some kinds",
    ),
    AttackKind::new("replay", Proof::Never, "resends old messages of any replica, unchanged"),
    AttackKind::new(
        "bad-view-change",
        Proof::Due,
        "sends VIEW-CHANGEs with forged, weak, stale or no certificates, and for higher and higher views; sends \
         NEW-VIEWs without enough VIEW-CHANGEs, or with requests that do not follow from these",
    ),
    AttackKind::new(
        "bad-new-view",
        Proof::Possible,
        "as primary, starts its views with the invalid NEW-VIEWs of `bad-view-change`; otherwise it is honest",
    ),
    AttackKind::new("skip-ahead", Proof::Possible, "as primary, skips sequence numbers"),
    AttackKind::new(
        "lying-state",
        Proof::Never,
        "sends a wrong, endless or late state, or none, to replicas that fetch it",
    ),
    AttackKind::new("wrong-reply", Proof::Never, "gives clients wrong results"),
    AttackKind::new(
        "mutate",
        Proof::Due,
        "sends almost correct messages, with a different view, number, digest or replica id",
    ),
    AttackKind::new(
        "recombine",
        Proof::Possible,
        "uses the signatures of other replicas for votes, certificates and states that it has changed",
    ),
    AttackKind::new("delay", Proof::Never, "as primary, proposes late; as backup, votes equally late")
        .aimed_at("by=TIME, such as by=100ms; by default until just before the backups' timers expire")
        .with_sample_aims(&["by=1ms", "by=10ms", "by=100ms", "by=1000ms"]),
    AttackKind::new(
        "drag",
        Proof::Never,
        "as primary, slows the cluster down, but stays below the limits at which backups call a primary slow",
    )
    .aimed_at("on=proposals (the default), on=batches or on=agreement")
    .with_sample_aims(&["on=batches", "on=agreement"]),
    AttackKind::new(
        "starve",
        Proof::Never,
        "as primary, drops the requests of one client, and orders them only when a backup relays them",
    )
    .aimed_at("client=ID; by default the first client that sends a request"),
    AttackKind::new(
        "censor",
        Proof::Never,
        "ignores the requests of one client, or those for one key, and does not answer them",
    )
    .aimed_at("client=ID or key=TEXT; by default the first client that sends a request"),
    AttackKind::new(
        "flood",
        Proof::Possible,
        "sends all replicas requests, votes, queries and garbage without end",
    )
    .processor_bound(),
    AttackKind::new(
        "forge-members",
        Proof::Never,
        "shows clients, new replicas and the operator made-up members of which it is the only voter, and answers alone",
    ),
    AttackKind::new(
        "stale-members",
        Proof::Never,
        "shows the true members only up to the time when there were the fewest, and answers as one of those",
    ),
    AttackKind::FALSE_STATUS,
    AttackKind::new(
        "usurp",
        Proof::Never,
        "claims to be the user root and disables auth; asks to compact the history, raise alarms and expire all tokens",
    ),
    AttackKind::new(
        "accomplice",
        Proof::Possible,
        "agrees with every replica, even if they contradict each other; harmless on its own, but together with an \
         equivocating primary it breaks the agreement of four replicas",
    ),
];

/// The attacks from which the simulator and the `any` attack choose. A cluster tolerates each of them on up to f
/// replicas.
///
/// Some tolerated attacks are not listed. `accomplice` does nothing without another Byzantine replica. The attacks on
/// the membership need earlier membership changes. The simulator performs `false-status` and `usurp` itself.
pub(crate) const TOLERATED: &[&str] = &[
    "wrong-digest",
    "equivocate",
    "silent",
    "corrupt-signature",
    "replay",
    "bad-view-change",
    "bad-new-view",
    "skip-ahead",
    "lying-state",
    "wrong-reply",
    "mutate",
    "recombine",
    "delay",
    "drag",
    "starve",
    "censor",
    "flood",
];

/// Creates the strategy of an attack. Refuses an attack that is not supported.
pub(super) fn create_attack(attack: &Attack) -> Result<Box<dyn AttackStrategy>, String> {
    attack.check(ATTACKS)?;
    let mut constructors = ATTACKS.iter().zip(CONSTRUCTORS);
    let found = constructors.find(|(attack_kind, _)| attack_kind.name == attack.attack_kind);
    let (_, create) = found.ok_or("the protocol does not support this attack")?;
    create(attack.aim.as_deref())
}
