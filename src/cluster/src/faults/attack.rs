//! Completes and checks an [`AttackSpec`].

use consensusctl_core::{Attack, NodeId};
use consensusctl_server::registry::{Entry, byzantine_protocols};
use sha2::{Digest, Sha256};

use crate::{AttackSpec, Error, Result};

/// Builds the attack for node `id`, using defaults for whatever `spec` omits. Fails if the protocol does not support
/// the attack.
///
/// The default random seed is derived from `cluster_id` and `id`, so it differs between nodes but is the same in every
/// run.
pub fn attack_for(spec: &AttackSpec, entry: &Entry, cluster_id: u64, id: NodeId) -> Result<Attack> {
    let default = entry.attacks.first().ok_or_else(|| only_crashes(entry))?.name;
    spec.check_single_aim().map_err(Error::usage)?;
    let attack = spec.complete(default, seed_of(cluster_id, id));
    check(&attack, entry)?;
    Ok(attack)
}

fn seed_of(cluster_id: u64, id: NodeId) -> u64 {
    let hash =
        Sha256::new().chain_update(cluster_id.to_le_bytes()).chain_update(id.0.to_le_bytes()).finalize();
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
        let aim = known.aim.map_or_default(|aim| format!(" (aim: {aim})"));
        format!("\n  {}: {}{aim}", known.name, known.summary)
    };
    format!("attacks of {}:{}", entry.name, entry.attacks.iter().map(line).collect::<String>())
}

/// Returns the error for an attempt to make nodes Byzantine in a protocol that tolerates only crashes.
pub(crate) fn only_crashes(entry: &Entry) -> Error {
    let error = format!("{} tolerates crashes only: its nodes cannot be made to lie", entry.name);
    match byzantine_protocols().as_slice() {
        [] => Error::usage(error),
        others => Error::usage(error).hint(format!("protocols whose nodes can lie: {}", others.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_has_its_own_seed_which_never_changes() {
        let seed = |cluster, id| {
            attack_for(&AttackSpec::always(None), consensusctl_protocols::pbft(), cluster, id).unwrap().seed
        };
        assert_eq!(seed(7, NodeId(4)), seed(7, NodeId(4)));
        assert!(seed(7, NodeId(4)) != seed(7, NodeId(3)) && seed(7, NodeId(4)) != seed(8, NodeId(4)));
        let attack = AttackSpec { seed: Some(5), ..AttackSpec::always(None) };
        assert_eq!(attack_for(&attack, consensusctl_protocols::pbft(), 7, NodeId(4)).unwrap().seed, 5);
    }

    #[test]
    fn an_unsupported_attack_is_refused_with_a_list_of_alternatives() {
        let rude = attack_for(
            &AttackSpec::always(Some("rude".to_owned())),
            consensusctl_protocols::pbft(),
            1,
            NodeId(1),
        )
        .unwrap_err();
        assert!(rude.hint.unwrap().contains(consensusctl_protocols::pbft().attacks[1].summary));
        let raft =
            attack_for(&AttackSpec::always(None), consensusctl_protocols::raft(), 1, NodeId(1)).unwrap_err();
        assert!(raft.message.contains("tolerates crashes only"), "{raft}");
        assert!(raft.hint.unwrap().contains(consensusctl_protocols::pbft().name));
    }
}
