//! Which nodes are adversaries, and their attacks: `--malicious 4=equivocate`, `byzantine set 4 equivocate`.
//!
//! This is stored in the cluster's directory, but not in its configuration. The configuration describes the cluster and
//! is the same on every host, while adversaries are a local experiment.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::{fmt, fs};

use consensusctl_core::text::counted;
use consensusctl_core::{Attack, NodeId};
use consensusctl_server::registry::Entry;
use serde::{Deserialize, Serialize};

use crate::config::ClusterConfig;
use crate::os::files::{remove_if_there, replace};
use crate::{AttackSpec, ClusterDir, Error, Result};
use consensusctl_scenario::Invalid;

/// A value of `--malicious`: an adversary, as in `4` or `4=equivocate`, or `none`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum AdversaryChoice {
    /// All nodes are honest.
    None,
    /// The node `id` runs an attack: `attack_kind`, or the protocol's default if that is `None`.
    Node {
        id: NodeId,
        #[serde(rename = "kind")]
        attack_kind: Option<String>,
    },
}

impl AdversaryChoice {
    fn node(&self) -> Option<(NodeId, Option<&str>)> {
        match self {
            Self::None => None,
            Self::Node { id, attack_kind } => Some((*id, attack_kind.as_deref())),
        }
    }
}

impl FromStr for AdversaryChoice {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        if text == "none" {
            return Ok(Self::None);
        }
        let (id, attack_kind) = text.split_once('=').map_or((text, None), |(id, name)| (id, Some(name)));
        let id = id
            .trim()
            .parse()
            .map_err(|_| "use ID or ID=ATTACK, for example 4 or 4=equivocate, or `none`".to_owned())?;
        Ok(Self::Node { id, attack_kind: attack_kind.map(|name| name.trim().to_owned()) })
    }
}

impl fmt::Display for AdversaryChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Node { id, attack_kind: None } => write!(f, "{id}"),
            Self::Node { id, attack_kind: Some(name) } => write!(f, "{id}={name}"),
        }
    }
}

/// The Byzantine nodes, each with its attack.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Adversaries(BTreeMap<NodeId, Attack>);

impl Adversaries {
    /// The nodes chosen by the user. Fails if a node does not exist, or if the protocol does not support an attack.
    pub fn choose(wanted: &[AdversaryChoice], entry: &Entry, config: &ClusterConfig) -> Result<Self> {
        let nodes: Vec<_> = wanted.iter().filter_map(AdversaryChoice::node).collect();
        if nodes.is_empty() {
            return Ok(Self::default());
        }
        if nodes.len() < wanted.len() {
            return Err(Error::usage("--malicious none cannot be combined with Byzantine nodes"));
        }
        let mut adversaries = BTreeMap::new();
        for (id, attack_kind) in nodes {
            let attack = AttackSpec::always(attack_kind.map(str::to_owned));
            let attack = crate::attack_for(&attack, entry, config.cluster_id, id)?;
            if config.member(id).is_none() {
                return Err(Invalid::no_such_node(id, config.members.iter().map(|member| member.id)).into());
            }
            if adversaries.insert(id, attack.clone()).is_some_and(|other| other != attack) {
                return Err(Error::usage(format!("node {id} can only run one attack at a time")));
            }
        }
        Ok(Self(adversaries))
    }

    /// Loads the adversaries saved in a cluster's directory, if any.
    pub fn load(dir: &ClusterDir) -> Result<Self> {
        let path = dir.malicious();
        let failed = |why: String| Error::failed(format!("cannot read {}: {why}", path.display()));
        match fs::read_to_string(&path) {
            Ok(text) => serde_json::from_str(&text).map_err(|error| failed(error.to_string())),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(failed(error.to_string())),
        }
    }

    /// Saves the adversaries for the next `up`.
    pub(crate) fn save(&self, dir: &ClusterDir) -> Result<()> {
        if self.0.is_empty() {
            return remove_if_there(&dir.malicious());
        }
        replace(&dir.malicious(), &serde_json::to_string(self).unwrap_or_default())
    }

    /// The attack of a node, or `None` if it is honest.
    pub fn attack(&self, id: NodeId) -> Option<&Attack> {
        self.0.get(&id)
    }

    /// Sets the attack of a node, or makes it honest if `attack` is `None`.
    pub(crate) fn set(&mut self, id: NodeId, attack: Option<Attack>) {
        match attack {
            Some(attack) => self.0.insert(id, attack),
            None => self.0.remove(&id),
        };
    }

    /// The name of each node's attack.
    pub fn attacks(&self) -> BTreeMap<NodeId, String> {
        self.0.iter().map(|(id, how)| (*id, how.attack_kind.clone())).collect()
    }

    /// The number of adversaries.
    pub fn count(&self) -> usize {
        self.0.len()
    }
}

/// A warning if there are more adversaries than the protocol tolerates with this number of nodes.
pub fn outside_fault_model(entry: &Entry, nodes: usize, adversaries: usize) -> Option<String> {
    let tolerated = entry.max_faults(nodes as u64);
    let verb = if adversaries == 1 { "lies" } else { "lie" };
    let replicas = counted(nodes as u64, "replica", "replicas");
    (adversaries as u64 > tolerated).then(|| {
        format!("{adversaries} of {replicas} {verb}: outside the fault model, which tolerates {tolerated}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(words: &str) -> Result<Adversaries> {
        let wanted: Vec<AdversaryChoice> = words.split(',').map(|word| word.parse().unwrap()).collect();
        let mut config = ClusterConfig::defaults(consensusctl_protocols::pbft());
        config.set_local_members(6001, 4);
        Adversaries::choose(&wanted, consensusctl_protocols::pbft(), &config)
    }

    #[test]
    fn adversaries_are_named_with_or_without_an_attack() {
        let adversaries = choose("4,1=silent").unwrap();
        let first = consensusctl_protocols::pbft().attacks[0].name;
        assert_eq!(
            adversaries.attacks(),
            [(NodeId(1), "silent".to_owned()), (NodeId(4), first.to_owned())].into()
        );
        let attack_kind = |id| adversaries.attack(id).map(|how| how.attack_kind.as_str());
        assert_eq!((attack_kind(NodeId(1)), attack_kind(NodeId(2))), (Some("silent"), None));
        assert_eq!(choose("none").unwrap().count(), 0);
        for text in ["4", "4=silent", "none"] {
            assert_eq!(text.parse::<AdversaryChoice>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn unknown_nodes_and_attacks_are_refused_with_the_valid_ones() {
        assert!(choose("9").unwrap_err().hint.unwrap().contains("1, 2, 3, 4"));
        let attack_kind = choose("4=rude").unwrap_err();
        assert!(attack_kind.hint.unwrap().contains("silent: "));
        assert!(choose("4=silent,4").unwrap_err().message.contains("one attack at a time"));
        assert!(choose("none,4").unwrap_err().message.contains("cannot be combined"));
        assert!("x=silent".parse::<AdversaryChoice>().unwrap_err().contains("ID=ATTACK"));
        let raft = consensusctl_protocols::raft();
        let error =
            Adversaries::choose(&["4".parse().unwrap()], raft, &ClusterConfig::defaults(raft)).unwrap_err();
        assert!(error.message.contains("raft tolerates crashes only"), "{error}");
    }

    #[test]
    fn adversaries_are_saved_until_no_node_lies() {
        let temp = tempfile::tempdir().unwrap();
        let dir = crate::StateDir::new(Some(temp.path().to_owned())).unwrap().cluster("lab").unwrap();
        dir.create().unwrap();
        assert_eq!(Adversaries::load(&dir).unwrap().count(), 0);
        let adversaries = choose("4").unwrap();
        adversaries.save(&dir).unwrap();
        assert_eq!(Adversaries::load(&dir).unwrap(), adversaries);
        Adversaries::default().save(&dir).unwrap();
        assert!(!dir.malicious().exists());
    }

    #[test]
    fn more_adversaries_than_are_tolerated_are_outside_the_model() {
        assert_eq!(outside_fault_model(consensusctl_protocols::pbft(), 4, 1), None);
        assert_eq!(
            outside_fault_model(consensusctl_protocols::pbft(), 4, 2).unwrap(),
            "2 of 4 replicas lie: outside the fault model, which tolerates 1"
        );
        assert!(
            outside_fault_model(consensusctl_protocols::pbft(), 3, 1)
                .unwrap()
                .starts_with("1 of 3 replicas lies")
        );
    }
}
