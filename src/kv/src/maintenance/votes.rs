//! [`Votes`]: the members' opinions on what depends on a node's own settings or clock.
//!
//! A vote is a bound, such as "the history before revision 90 may go". The bound that takes effect is the highest one that
//! f + 1 members have voted for. So neither f lying replicas nor one odd configuration file decides for the cluster, and
//! f members that are down hold nothing up.

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};
use consensusctl_core::{Decode, DecodeError, Encode, NodeId, Reader};

use crate::codec::{ascending, i64};

/// The latest votes of one member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    /// The history before this revision may be compacted.
    pub compact: i64,
    /// The store has reached its quota. Withdrawn when the alarm is raised, and by a compaction.
    pub no_space: bool,
    /// It is at least this late, in seconds since 1970.
    pub time: u64,
}

/// The votes of the current members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Votes(pub(crate) BTreeMap<NodeId, Vote>);

impl Votes {
    /// Records a member's vote for `value` in one `field`. Returns the highest value that `needed` members have voted for.
    pub(crate) fn cast<T: Ord + Copy + Default>(
        &mut self,
        member: NodeId,
        field: fn(&mut Vote) -> &mut T,
        value: T,
        needed: usize,
    ) -> T {
        *field(self.0.entry(member).or_default()) = value;
        let mut values: Vec<T> = self.0.values_mut().map(|vote| *field(vote)).collect();
        values.sort_unstable();
        values.into_iter().nth_back(needed.saturating_sub(1)).unwrap_or_default()
    }

    /// Withdraws all votes in one `field`.
    pub(crate) fn withdraw<T: Default>(&mut self, field: fn(&mut Vote) -> &mut T) {
        self.0.values_mut().for_each(|vote| *field(vote) = T::default());
    }
}

impl Encode for Votes {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_u32_le(self.0.len() as u32);
        for (member, vote) in &self.0 {
            member.encode(buf);
            buf.put_i64_le(vote.compact);
            buf.put_u8(vote.no_space.into());
            buf.put_u64_le(vote.time);
        }
    }
}

impl Decode for Votes {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut votes = BTreeMap::<NodeId, Vote>::new();
        for _ in 0..reader.u32()? {
            let member = NodeId::decode(reader)?;
            ascending("the order of votes", member.0, votes.last_key_value().map(|(last, _)| last.0))?;
            votes.insert(
                member,
                Vote { compact: i64(reader)?, no_space: reader.bool()?, time: reader.u64()? },
            );
        }
        Ok(Self(votes))
    }
}
