//! [`AttackSpec`]: an attack as requested by the user.

use consensusctl_core::Attack;
use serde::{Deserialize, Serialize};

/// An attack whose defaults are not filled in yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttackSpec {
    /// The name of the attack, or `None` for the protocol's default.
    #[serde(rename = "behaviour")]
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
        let attack_kind = attack_kind.unwrap_or_else(|| default.to_owned());
        Attack { attack_kind, aim, per_mille, from_epoch, seed: seed.unwrap_or(default_seed) }
    }
}
