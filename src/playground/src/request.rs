//! [`UiRequest`]: what the web UI asks a cluster to do.

use consensusctl_core::text::shell_word;
use consensusctl_core::{Attack, NodeId};
use consensusctl_scenario::{AttackSpec, Fault, Invalid};
use serde::Deserialize;
use serde_json::Value;

/// A request of the web UI, in the JSON that the web UI also sends to a real cluster.
#[derive(Clone, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub(crate) enum UiRequest {
    Heal,
    Lead {
        id: NodeId,
    },
    Put {
        node: NodeId,
        key: String,
        value: String,
    },
    Get {
        node: NodeId,
        key: String,
    },
    Delete {
        node: NodeId,
        key: String,
    },
    #[serde(skip)]
    Fault(Fault),
}

impl UiRequest {
    pub(crate) fn parse(json: &Value) -> Result<Self, Invalid> {
        let request = match json["do"].as_str() {
            Some("heal" | "lead" | "put" | "get" | "delete") => Self::deserialize(json),
            _ => Fault::deserialize(json).map(Self::Fault),
        };
        request.map_err(|error| Invalid::new(format!("the playground cannot do this: {error}")))
    }

    /// Converts the request to the equivalent command-line arguments.
    ///
    /// A session's URL stores its actions in this form. Both go through the same parser, so replaying the URL has the
    /// same effect as the original request.
    pub(crate) fn words(&self) -> Vec<String> {
        let owned = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        let fault = match self.clone() {
            Self::Fault(fault) => fault,
            Self::Heal => return owned(&["heal"]),
            Self::Lead { id } => return owned(&["lead", &id.to_string()]),
            Self::Put { node, key, value } => {
                return owned(&["kv", "put", &key, &value, "--node", &node.to_string()]);
            }
            Self::Get { node, key } => return owned(&["kv", "get", &key, "--node", &node.to_string()]),
            Self::Delete { node, key } => return owned(&["kv", "del", &key, "--node", &node.to_string()]),
        };
        let mut words: Vec<String> = fault.to_string().split_whitespace().map(str::to_owned).collect();
        if let Fault::SetAttack { attack: Some(attack), .. } = fault {
            words.extend(options_of(attack));
        }
        words
    }

    /// Returns the equivalent command line for a real cluster, such as `kv put a 1`.
    ///
    /// Returns `None` unless this request is a put, a get or a delete.
    pub(crate) fn kv_command(&self) -> Option<String> {
        let (verb, operands) = match self {
            Self::Put { key, value, .. } => ("put", vec![key, value]),
            Self::Get { key, .. } => ("get", vec![key]),
            Self::Delete { key, .. } => ("del", vec![key]),
            _ => return None,
        };
        // What begins with a dash is not an option, if it follows two dashes.
        let dashes = if operands.iter().any(|word| word.starts_with('-')) { " --" } else { "" };
        let operands: Vec<String> = operands.into_iter().map(|word| shell_word(word)).collect();
        Some(format!("kv {verb}{dashes} {}", operands.join(" ")))
    }
}

/// The options of an attack that differ from their defaults.
fn options_of(
    AttackSpec { aim, per_mille, from_epoch, seed, .. }: AttackSpec,
) -> impl Iterator<Item = String> {
    let probability = f64::from(per_mille) / f64::from(Attack::ALWAYS);
    let options = [
        aim.map(|aim| format!("--aim={aim}")),
        (per_mille != Attack::ALWAYS).then(|| format!("--probability={probability}")),
        (from_epoch > 0).then(|| format!("--from-view={from_epoch}")),
        seed.map(|seed| format!("--seed={seed}")),
    ];
    options.into_iter().flatten()
}
