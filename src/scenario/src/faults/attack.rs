//! [`AttackSpec`]: an attack as requested by the user.

use consensusctl_core::Attack;
use serde::{Deserialize, Serialize};

/// An attack whose defaults are not filled in yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttackSpec {
    /// The [label](Attack::label) of the attack, or `None` for the protocol's default.
    #[serde(rename = "kind")]
    pub attack_kind: Option<String>,
    /// The target, for attacks that have one.
    pub aim: Option<String>,
    /// The probability of attacking at each opportunity, in thousandths.
    pub per_mille: u16,
    /// The first epoch of the attack.
    pub from_epoch: u64,
    /// The seed of the attack's random choices. `None` gives each node its own seed.
    pub seed: Option<u64>,
}

impl AttackSpec {
    /// Attacks at every opportunity, from the first epoch on, without a particular target.
    pub const fn always(attack_kind: Option<String>) -> Self {
        Self { attack_kind, aim: None, per_mille: Attack::ALWAYS, from_epoch: 0, seed: None }
    }

    /// Builds the attack, with `default` as its kind and `default_seed` as its seed unless the user has named others.
    pub fn complete(&self, default: &str, default_seed: u64) -> Attack {
        let Self { attack_kind, aim, per_mille, from_epoch, seed } = self.clone();
        let named =
            Attack::from_label(attack_kind.as_deref().unwrap_or(default), seed.unwrap_or(default_seed));
        Attack { aim: aim.or(named.aim), per_mille, from_epoch, ..named }
    }

    /// Refuses an attack that has one aim in its label and another one beside the label.
    pub fn check_single_aim(&self) -> Result<(), String> {
        match (&self.attack_kind, &self.aim) {
            (Some(label), Some(aim)) if Attack::from_label(label, 0).aim.is_some() => {
                Err(format!("`{label}` already has an aim: remove `{aim}`"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_aim_is_given_in_the_label_or_beside_it_but_not_twice() {
        let aim = Some("by=1ms".to_owned());
        let inside = AttackSpec::always(Some("delay:by=1ms".to_owned()));
        let beside = AttackSpec { aim: aim.clone(), ..AttackSpec::always(Some("delay".to_owned())) };
        for spec in [&inside, &beside] {
            assert_eq!(spec.check_single_aim(), Ok(()));
            assert_eq!(spec.complete("any", 7), Attack::new("delay", 7).aimed_at("by=1ms"));
        }
        assert!(AttackSpec { aim, ..inside }.check_single_aim().is_err());
    }
}
