//! Attacks that a Byzantine replica can run, as the shared code sees them. Each protocol defines what the names mean.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Tells an attack whether an encoded command is [housekeeping](crate::machine::OperationPurpose::Housekeeping).
pub type IsHousekeeping = fn(&Bytes) -> bool;

/// Whether honest replicas can obtain signed evidence of an attack.
///
/// The classification assumes that the attacker misbehaves at every opportunity, that its messages arrive, and that
/// clients send requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Proof {
    /// The attack always produces evidence against the attacker.
    ///
    /// Whether it leads or follows, the attacker soon signs contradictory messages, and an honest replica notices.
    Due,
    /// The replica may or may not contradict itself, depending on chance and on what others do.
    Possible,
    /// The attack leaves no evidence, because an honest replica could have made each of the attacker's valid
    /// signatures.
    ///
    /// Others can at most suspect the attacker. A replica that claims to have evidence has a bug.
    Never,
}

impl Proof {
    /// The name, as printed in tables.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Due => "due",
            Self::Possible => "possible",
            Self::Never => "never",
        }
    }
}

/// A kind of attack that a protocol supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttackKind {
    /// The attack's name on the command line, such as `equivocate`.
    pub name: &'static str,
    /// Whether the attack leaves proof with the honest replicas.
    pub proof: Proof,
    /// What the attack does, in one line of help text.
    pub summary: &'static str,
    /// What the attack can be aimed at, such as `client=ID or key=PREFIX`, as help text; `None` if it cannot be aimed.
    pub aim: Option<&'static str>,
    /// The aims that the simulator, the benchmark and the web UI offer besides the attack's default, such as `by=10ms`.
    pub sample_aims: &'static [&'static str],
    /// Whether the attack itself takes much processor time, which honest nodes on the same machine then lack.
    pub is_processor_bound: bool,
}

impl AttackKind {
    /// An attack in which a node reports a false status to the operator.
    ///
    /// Any protocol can offer this attack. It is implemented by the node's runtime rather than by the protocol, because
    /// the protocol knows only part of the status.
    pub const FALSE_STATUS: Self = Self::new(
        "false-status",
        Proof::Never,
        "follows the protocol, but tells the operator that it is far ahead, leads a later view and has convicted the others",
    );

    /// Creates a kind of attack that takes no target.
    pub const fn new(name: &'static str, proof: Proof, summary: &'static str) -> Self {
        Self { name, proof, summary, aim: None, sample_aims: &[], is_processor_bound: false }
    }

    /// Lets this kind of attack be aimed. `aim` describes the possible targets, as help text.
    #[must_use]
    pub const fn aimed_at(self, aim: &'static str) -> Self {
        Self { aim: Some(aim), ..self }
    }

    /// Sets [`AttackKind::sample_aims`].
    #[must_use]
    pub const fn with_sample_aims(self, sample_aims: &'static [&'static str]) -> Self {
        Self { sample_aims, ..self }
    }

    /// Sets [`AttackKind::is_processor_bound`].
    #[must_use]
    pub const fn processor_bound(self) -> Self {
        Self { is_processor_bound: true, ..self }
    }

    /// The [labels](Attack::label) of this attack: first without an aim, and then with each sample aim.
    pub fn variants(&self) -> Vec<String> {
        let plain = Attack::new(self.name, 0);
        let aimed = self.sample_aims.iter().map(|aim| plain.clone().aimed_at(*aim).label());
        std::iter::once(plain.label()).chain(aimed).collect()
    }
}

/// The attack that a Byzantine replica runs, and how often.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Attack {
    /// The name of the [`AttackKind`].
    #[serde(rename = "kind")]
    pub attack_kind: String,
    /// What the attack is aimed at, if anything: see [`AttackKind::aim`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub aim: Option<String>,
    /// On how many of a thousand occasions the replica attacks; on the others it behaves honestly.
    #[serde(default = "always")]
    pub per_mille: u16,
    /// The first epoch in which the replica attacks. In earlier epochs, the replica is honest.
    #[serde(default)]
    pub from_epoch: u64,
    /// The seed for the adversary's random choices.
    pub seed: u64,
}

/// The default of [`Attack::per_mille`].
const fn always() -> u16 {
    Attack::ALWAYS
}

impl Attack {
    /// The value of `per_mille` with which the replica attacks on every occasion.
    pub const ALWAYS: u16 = 1000;

    /// Creates an attack of the given kind that has no specific target and is carried out at every opportunity, from
    /// the first epoch on.
    pub fn new(attack_kind: impl Into<String>, seed: u64) -> Self {
        Self { attack_kind: attack_kind.into(), aim: None, per_mille: Self::ALWAYS, from_epoch: 0, seed }
    }

    /// Creates the attack with this [label](Attack::label). The other settings are those of [`Attack::new`].
    pub fn from_label(label: &str, seed: u64) -> Self {
        match label.split_once(':') {
            Some((attack_kind, aim)) => Self::new(attack_kind, seed).aimed_at(aim),
            None => Self::new(label, seed),
        }
    }

    /// The attack's kind and aim in one word, `NAME` or `NAME:AIM`, such as `delay:by=10ms`.
    pub fn label(&self) -> String {
        match &self.aim {
            Some(aim) => format!("{}:{aim}", self.attack_kind),
            None => self.attack_kind.clone(),
        }
    }

    /// Aims this attack at a target.
    #[must_use]
    pub fn aimed_at(self, aim: impl Into<String>) -> Self {
        Self { aim: Some(aim.into()), ..self }
    }

    /// Refuses an attack that does not fit any of the known kinds.
    ///
    /// # Errors
    ///
    /// An unknown name, an aim for an attack that cannot be aimed, or `per_mille` out of range.
    pub fn check(&self, known: &[AttackKind]) -> Result<(), String> {
        let Self { attack_kind: name, aim, per_mille, .. } = self;
        let Some(attack_kind) = known.iter().find(|attack_kind| attack_kind.name == name) else {
            let names: Vec<_> = known.iter().map(|attack_kind| attack_kind.name).collect();
            let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            return Err(format!("there is no attack `{name}`; available: {names}"));
        };
        if let (Some(aim), None) = (aim, attack_kind.aim) {
            return Err(format!("`{name}` cannot be aimed: remove `{aim}`"));
        }
        if !(1..=Self::ALWAYS).contains(per_mille) {
            return Err(format!("per_mille is {per_mille}, but must be between 1 and {}", Self::ALWAYS));
        }
        Ok(())
    }
}

/// Describes the attack, for example as `censor client=1001, 50 % of the time, from view 3`. Says "view" for an epoch,
/// as BFT protocols do.
impl fmt::Display for Attack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.attack_kind)?;
        if let Some(aim) = &self.aim {
            write!(f, " {aim}")?;
        }
        if self.per_mille < Self::ALWAYS {
            write!(f, ", {} % of the time", f64::from(self.per_mille) / 10.0)?;
        }
        if self.from_epoch > 0 {
            write!(f, ", from view {}", self.from_epoch)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: [AttackKind; 2] = [
        AttackKind::new("silent", Proof::Never, "says nothing"),
        AttackKind::new("censor", Proof::Never, "ignores").aimed_at("client=ID"),
    ];

    #[test]
    fn only_unusual_settings_are_displayed() {
        assert_eq!(Attack::new("silent", 7).to_string(), "silent");
        let sometimes = Attack { per_mille: 500, from_epoch: 3, ..Attack::new("censor", 7) };
        let sometimes = sometimes.aimed_at("client=1001");
        assert_eq!(sometimes.to_string(), "censor client=1001, 50 % of the time, from view 3");
        let rarely = Attack { per_mille: 5, ..Attack::new("silent", 7) };
        assert_eq!(rarely.to_string(), "silent, 0.5 % of the time");
    }

    #[test]
    fn an_attack_that_does_not_fit_its_kind_is_refused() {
        let refused = |attack: Attack| attack.check(&KNOWN).unwrap_err();
        assert_eq!(Attack::new("censor", 1).aimed_at("client=1").check(&KNOWN), Ok(()));
        assert!(refused(Attack::new("rude", 1)).contains("no attack `rude`; available: silent, censor"));
        assert!(refused(Attack::new("silent", 1).aimed_at("x")).contains("cannot be aimed"));
        for per_mille in [0, 1001] {
            let attack = Attack { per_mille, ..Attack::new("silent", 1) };
            assert!(refused(attack).contains("between 1 and 1000"));
        }
    }

    #[test]
    fn a_label_holds_the_kind_and_the_aim() {
        assert_eq!(KNOWN[1].with_sample_aims(&["key=a:b"]).variants(), ["censor", "censor:key=a:b"]);
        assert_eq!(Attack::from_label("censor", 7), Attack::new("censor", 7));
        assert_eq!(Attack::from_label("censor:key=a:b", 7), Attack::new("censor", 7).aimed_at("key=a:b"));
    }

    #[test]
    fn missing_fields_mean_always() {
        let kept: Attack = serde_json::from_str(r#"{"kind":"silent","seed":7}"#).unwrap();
        assert_eq!(kept, Attack::new("silent", 7));
    }
}
