//! [`CrashVector`]: the newest incarnation of each server that a server has heard of.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use consensusctl_core::{Decode, DecodeError, Encode, NodeId, Reader};

/// The newest incarnation of each server that a server has heard of, including its own incarnation. Empty unless a
/// server of the cluster has [strict protection](crate::RollbackProtection::Strict).
///
/// Source: Michael, Ports, Sharma and Szekeres, "Recovering Shared Objects Without Stable Storage", DISC 2017.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CrashVector(Option<Arc<BTreeMap<NodeId, u64>>>);

impl CrashVector {
    /// Whether no incarnation is known.
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The newest known incarnation of a server, or zero if none is known.
    pub(crate) fn incarnation_of(&self, id: NodeId) -> u64 {
        self.0.as_ref().and_then(|incarnations| incarnations.get(&id)).copied().unwrap_or_default()
    }

    /// The incarnations, in ascending order of the servers' ids.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.0
            .iter()
            .flat_map(|incarnations| incarnations.iter())
            .map(|(id, incarnation)| (*id, *incarnation))
    }

    /// Notes an incarnation. Returns whether the incarnation is newer than all known incarnations of server `id`.
    pub(crate) fn note(&mut self, id: NodeId, incarnation: u64) -> bool {
        let is_newer = incarnation > self.incarnation_of(id);
        if is_newer {
            Arc::make_mut(self.0.get_or_insert_default()).insert(id, incarnation);
        }
        is_newer
    }
}

impl FromIterator<(NodeId, u64)> for CrashVector {
    fn from_iter<I: IntoIterator<Item = (NodeId, u64)>>(incarnations: I) -> Self {
        let incarnations: BTreeMap<_, _> = incarnations.into_iter().collect();
        Self((!incarnations.is_empty()).then(|| Arc::new(incarnations)))
    }
}

impl Encode for CrashVector {
    fn encode(&self, buf: &mut BytesMut) {
        self.iter().collect::<Vec<_>>().encode(buf);
    }
}

impl Decode for CrashVector {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        BTreeMap::decode(reader).map(Self::from_iter)
    }
}
