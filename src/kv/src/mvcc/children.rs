//! [`Children`]: the children of an inner node of the Merkle tree.

/// The number of children of the root and of each group. With a million keys, a bucket holds 250 keys. This is few
/// enough to rehash the bucket for a single write (8 KB of digests), and to copy it for the first write after a
/// snapshot.
pub(super) const FANOUT: usize = u64::BITS as usize;

/// A sparse array with [`FANOUT`] positions. Vacant positions cost nothing to clone, drop or iterate over.
#[derive(Clone, Debug)]
pub(super) struct Children<T> {
    /// A bit for each position, set if the position has a child.
    occupied: u64,
    /// The children, in the order of their positions.
    nodes: Vec<T>,
}

impl<T> Default for Children<T> {
    fn default() -> Self {
        Self { occupied: 0, nodes: Vec::new() }
    }
}

impl<T> Children<T> {
    fn has(&self, position: usize) -> bool {
        (self.occupied >> position) & 1 == 1
    }

    /// The number of children before `position`.
    fn rank(&self, position: usize) -> usize {
        (self.occupied & !(u64::MAX << position)).count_ones() as usize
    }

    pub(super) fn get(&self, position: usize) -> Option<&T> {
        self.has(position).then(|| &self.nodes[self.rank(position)])
    }

    pub(super) fn get_or_insert_with(&mut self, position: usize, create: impl FnOnce() -> T) -> &mut T {
        let rank = self.rank(position);
        if !self.has(position) {
            self.occupied |= 1 << position;
            self.nodes.insert(rank, create());
        }
        &mut self.nodes[rank]
    }

    /// The number of consecutive vacant positions from `position` on.
    pub(super) fn vacant_from(&self, position: usize) -> usize {
        let until_next_child = (self.occupied >> position).trailing_zeros() as usize;
        until_next_child.min(FANOUT - position)
    }

    /// The children with their positions, in ascending order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, &T)> {
        let mut next = 0;
        self.nodes.iter().map(move |node| {
            let position = next + self.vacant_from(next);
            next = position + 1;
            (position, node)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_keep_their_positions() {
        let mut children = Children::<char>::default();
        assert_eq!(children.vacant_from(4), 60);
        for (position, name) in [(63, 'c'), (0, 'a'), (7, 'b'), (7, 'x')] {
            children.get_or_insert_with(position, || name);
        }
        assert!(children.iter().eq([(0, &'a'), (7, &'b'), (63, &'c')]));
        assert_eq!([7, 8, 63].map(|position| children.get(position)), [Some(&'b'), None, Some(&'c')]);
        assert_eq!([0, 1, 8, 63].map(|position| children.vacant_from(position)), [0, 6, 55, 0]);
    }
}
