//! [`LessonCondition`]: something that a lesson waits for.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A comparison of two values, such as `/leader != null` or `node2/last > node3/last`.
///
/// A value is a JSON pointer into the output of `status`, a pointer into the part for one node, or a constant.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(super) struct LessonCondition {
    left: String,
    operator: String,
    right: String,
}

impl TryFrom<String> for LessonCondition {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.split_whitespace().collect::<Vec<_>>()[..] {
            [left, operator @ ("=" | "!=" | ">"), right] => {
                Ok(Self { left: left.to_owned(), operator: operator.to_owned(), right: right.to_owned() })
            }
            _ => Err(format!("invalid condition `{text}`: compare two values with =, != or >")),
        }
    }
}

impl From<LessonCondition> for String {
    fn from(LessonCondition { left, operator, right }: LessonCondition) -> Self {
        format!("{left} {operator} {right}")
    }
}

impl LessonCondition {
    /// Checks the condition against the output of `status`. The condition never holds for a missing field. It holds for
    /// a null field only in a comparison with `null`.
    pub(super) fn check(&self, status: &Value) -> Result<(), String> {
        let value = |text| value(text, status).ok_or_else(|| format!("the status has no {text}"));
        let left = value(&self.left)?;
        let right = value(&self.right)?;
        let holds = match self.operator.as_str() {
            // The fields of a node that does not answer are null.
            _ if (left.is_null() || right.is_null()) && self.left != "null" && self.right != "null" => false,
            "=" => left == right,
            "!=" => left != right,
            _ => left.as_u64().zip(right.as_u64()).is_some_and(|(left, right)| left > right),
        };
        if holds {
            return Ok(());
        }
        Err(format!("expected {}, but the values are {left} and {right}", String::from(self.clone())))
    }
}

fn value(text: &str, status: &Value) -> Option<Value> {
    let Some(slash) = text.find('/') else {
        return Some(text.parse().unwrap_or_else(|_| text.into()));
    };
    let part = match text.split_at(slash).0 {
        "" => status,
        name => status["nodes"].as_array()?.iter().find(|node| name == format!("node{}", node["id"]))?,
    };
    part.pointer(&text[slash..]).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_compared_with_constants_and_with_each_other() {
        let status = serde_json::json!({
            "leader": null,
            "nodes": [{"id": 2, "last": 10, "role": "follower"}, {"id": 5, "last": 9}, {"id": 6, "last": null}],
        });
        let holds = |text: &str| LessonCondition::try_from(text.to_owned()).unwrap().check(&status).is_ok();
        for text in ["/leader = null", "node2/last != 1", "node2/role = follower", "node2/last > node5/last"]
        {
            assert!(holds(text), "{text}");
        }
        for text in [
            "node5/last > 9",
            "node2/last > node6/last",
            "/laeder != 1",
            "node1/last != 0",
            "/leader = node6/last",
        ] {
            assert!(!holds(text), "{text}");
        }
        assert!(LessonCondition::try_from("/leader is 1".to_owned()).is_err());
    }
}
