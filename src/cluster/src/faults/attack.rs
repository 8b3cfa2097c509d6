//! [`AttackSpec`]: an attack as requested by the user.

use consensusctl_core::Attack;
use consensusctl_server::registry::{Entry, byzantine_protocols};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{Error, Result};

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
    /// The seed of its random choices. `None` gives each node its own seed.
    pub seed: Option<u64>,
}

impl AttackSpec {
    /// Attacks at every opportunity, from the first epoch on, without a particular target.
    pub const fn always(attack_kind: Option<String>) -> Self {
        Self { attack_kind, aim: None, per_mille: Attack::ALWAYS, from_epoch: 0, seed: None }
    }

    /// The complete settings for one node. Fails if the protocol does not support them. Without a seed, a node makes
    /// the same choices in every run of the cluster, but different ones from other nodes.
    pub fn for_node(&self, entry: &Entry, cluster_id: u64, id: u64) -> Result<Attack> {
        let Self { attack_kind, aim, per_mille, from_epoch, seed } = self.clone();
        let default = entry.attacks.first().ok_or_else(|| only_crashes(entry))?.name;
        let attack_kind = attack_kind.unwrap_or_else(|| default.to_owned());
        let seed = seed.unwrap_or_else(|| seed_of(cluster_id, id));
        let attack = Attack { attack_kind, aim, per_mille, from_epoch, seed };
        check(&attack, entry)?;
        Ok(attack)
    }
}

fn seed_of(cluster_id: u64, id: u64) -> u64 {
    let hash = Sha256::new().chain_update(cluster_id.to_le_bytes()).chain_update(id.to_le_bytes()).finalize();
    let mut seed = [0; 8];
    seed.copy_from_slice(&hash[..8]);
    // Small enough to stay a number in JSON.
    u64::from_le_bytes(seed) >> 16
}

/// Checks that nodes of the protocol support this attack and its settings.
pub(crate) fn check(attack: &Attack, entry: &Entry) -> Result<()> {
    if entry.attacks.is_empty() {
        return Err(only_crashes(entry));
    }
    (entry.check_attack)(attack).map_err(|why| Error::usage(why).hint(known(entry)))
}

/// Lists the attacks of a protocol, for hints.
fn known(entry: &Entry) -> String {
    let line = |known: &consensusctl_core::AttackKind| {
        let aim = known.aim.map(|aim| format!(" (target: {aim})")).unwrap_or_default();
        format!("\n  {}: {}{aim}", known.name, known.summary)
    };
    format!("attacks of {}:{}", entry.name, entry.attacks.iter().map(line).collect::<String>())
}

/// The error for a protocol that tolerates only crashes.
pub(crate) fn only_crashes(entry: &Entry) -> Error {
    let error = format!("{} tolerates crashes only: its nodes cannot be made to lie", entry.name);
    match byzantine_protocols().as_slice() {
        [] => Error::usage(error),
        others => Error::usage(error).hint(format!("protocols whose nodes can lie: {}", others.join(", "))),
    }
}

/// Parses a probability above 0 and up to 1, and rounds it to thousandths.
pub fn per_mille(text: &str) -> std::result::Result<u16, String> {
    let invalid = || "must be between 0.001 and 1".to_owned();
    let probability: f64 = text.parse().map_err(|_| invalid())?;
    let scaled = (probability * f64::from(Attack::ALWAYS)).round() as u16;
    if (0.0..=1.0).contains(&probability) && scaled > 0 { Ok(scaled) } else { Err(invalid()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_has_its_own_seed_which_never_changes() {
        let seed = |cluster, id| {
            AttackSpec::always(None).for_node(consensusctl_protocols::pbft(), cluster, id).unwrap().seed
        };
        assert_eq!(seed(7, 4), seed(7, 4));
        assert!(seed(7, 4) != seed(7, 3) && seed(7, 4) != seed(8, 4));
        let attack = AttackSpec { seed: Some(5), ..AttackSpec::always(None) };
        assert_eq!(attack.for_node(consensusctl_protocols::pbft(), 7, 4).unwrap().seed, 5);
    }

    #[test]
    fn a_probability_is_above_0_and_at_most_1() {
        assert_eq!((per_mille("0.5"), per_mille("1"), per_mille("0.001")), (Ok(500), Ok(1000), Ok(1)));
        for wrong in ["1.5", "-0.1", "0", "0.0001", "NaN", "often"] {
            assert!(per_mille(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_unsupported_attack_is_refused_with_a_list_of_alternatives() {
        let rude = AttackSpec::always(Some("rude".to_owned()))
            .for_node(consensusctl_protocols::pbft(), 1, 1)
            .unwrap_err();
        assert!(rude.hint.unwrap().contains(consensusctl_protocols::pbft().attacks[1].summary));
        let raft = AttackSpec::always(None).for_node(consensusctl_protocols::raft(), 1, 1).unwrap_err();
        assert!(raft.message.contains("tolerates crashes only"), "{raft}");
        assert!(raft.hint.unwrap().contains(consensusctl_protocols::pbft().name));
    }
}
