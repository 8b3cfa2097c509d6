//! [`ReplyCache`]: the numbers of a client's most recently executed requests, with their replies.

use bytes::{BufMut, Bytes, BytesMut};
use imbl::OrdMap;

use crate::machine::hasher::{Domain, Hasher};
use crate::machine::snapshot::ascending;
use crate::{Decode, DecodeError, Digest, Encode, Reader, VecMap};

/// The number of consecutive request numbers whose replies are hashed as one block.
///
/// Block digests are cached. After a few new replies, only the oldest and the newest block must be hashed again,
/// instead of up to a megabyte of replies.
const REPLIES_PER_BLOCK: u64 = 32;

/// The limits on how much a reply cache keeps.
#[derive(Clone, Copy, Debug)]
pub struct ReplyLimits {
    /// How many request numbers the cache tracks, counting back from the highest executed number. Nothing is known
    /// about older requests.
    pub window: u64,
    /// The maximum size of a cached reply, in bytes.
    ///
    /// For a larger reply, the cache records only that the request was executed.
    pub reply_bytes: usize,
    /// The maximum total size of the kept replies. Above this size, the oldest replies are dropped first.
    pub total_bytes: usize,
}

/// A cache of the encoded replies to recently executed requests, by request number.
///
/// If a reply is not kept, for example because it is too large, the cache still records that the request was executed.
#[derive(Clone, Debug, Default)]
pub struct ReplyCache {
    kept: OrdMap<u64, Option<Bytes>>,
    bytes: usize,
    /// The digests of the blocks that have not changed since they were hashed.
    hashed: VecMap<u64, Digest>,
}

/// The result of looking up a request number in a reply cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The request was not executed.
    New,
    /// The request was executed, with this reply.
    Reply(Bytes),
    /// The request was executed, but the reply is not kept.
    Lost,
    /// The request is too old for the cache to know whether it was executed.
    TooOld,
}

impl ReplyCache {
    /// What the cache knows about the request with this number.
    pub fn find(&self, number: u64, limits: ReplyLimits) -> Lookup {
        match self.kept.get(&number) {
            Some(Some(reply)) => Lookup::Reply(reply.clone()),
            Some(None) => Lookup::Lost,
            None if self.is_too_old(number, limits) => Lookup::TooOld,
            None => Lookup::New,
        }
    }

    fn is_too_old(&self, number: u64, limits: ReplyLimits) -> bool {
        let newest = self.kept.get_max().map_or(0, |(newest, _)| *newest);
        number.checked_add(limits.window).is_some_and(|edge| edge <= newest)
    }

    /// Records that the request with this number was executed, and caches its reply, if any, within `limits`.
    pub fn executed(&mut self, number: u64, reply: Option<Bytes>, limits: ReplyLimits) {
        let reply = reply.filter(|reply| reply.len() <= limits.reply_bytes);
        self.bytes += reply.as_ref().map_or(0, Bytes::len);
        self.kept.insert(number, reply);
        self.hashed.remove(&(number / REPLIES_PER_BLOCK));
        while let Some((oldest, reply)) =
            self.kept.get_min().filter(|(oldest, _)| self.is_too_old(*oldest, limits)).cloned()
        {
            self.bytes -= reply.map_or(0, |reply| reply.len());
            self.kept.remove(&oldest);
            self.hashed.remove(&(oldest / REPLIES_PER_BLOCK));
        }
        while self.bytes > limits.total_bytes {
            self.forget_oldest_reply();
        }
    }

    fn forget_oldest_reply(&mut self) {
        let oldest = self.kept.iter().find(|(_, reply)| reply.is_some()).map(|(number, _)| *number);
        let oldest = oldest.expect("`bytes` is the total size of the kept replies");
        let reply = self.kept.insert(oldest, None).flatten();
        self.bytes -= reply.map_or(0, |reply| reply.len());
        self.hashed.remove(&(oldest / REPLIES_PER_BLOCK));
    }

    /// Returns the digest of the cached replies and their request numbers.
    ///
    /// Replies are hashed in blocks, and only the blocks that have changed since the last call are hashed again.
    pub fn digest(&mut self) -> Digest {
        let mut hasher = Hasher::new(Domain::ReplyCache);
        let mut next = self.kept.get_min().map(|(number, _)| number / REPLIES_PER_BLOCK);
        while let Some(block) = next {
            let numbers = block * REPLIES_PER_BLOCK..=block * REPLIES_PER_BLOCK + (REPLIES_PER_BLOCK - 1);
            let digest = self.hashed.entry(block).or_insert_with(|| {
                let mut buf = BytesMut::new();
                for (number, reply) in self.kept.range(numbers) {
                    number.encode(&mut buf);
                    reply.encode(&mut buf);
                }
                Hasher::new(Domain::ReplyBlock).bytes(&buf).finish()
            });
            hasher = hasher.u64(block).digest(digest);
            next = self.block_after(block);
        }
        hasher.finish()
    }

    /// The first block after `block` that has a request.
    fn block_after(&self, block: u64) -> Option<u64> {
        let next = block + 1;
        // Only blocks with requests have digests, and a digest is found faster.
        if self.hashed.contains_key(&next) {
            return Some(next);
        }
        let (number, _) = self.kept.range(next.checked_mul(REPLIES_PER_BLOCK)?..).next()?;
        Some(number / REPLIES_PER_BLOCK)
    }

    /// The approximate size in a snapshot, in bytes.
    pub fn weight(&self) -> usize {
        self.bytes + 16 * self.kept.len()
    }
}

impl Encode for ReplyCache {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_u32_le(self.kept.len() as u32);
        for (number, reply) in &self.kept {
            number.encode(buf);
            reply.encode(buf);
        }
    }
}

impl Decode for ReplyCache {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let mut replies = Self::default();
        for _ in 0..reader.u32()? {
            let number = reader.u64()?;
            ascending("the number of a reply", number, replies.kept.get_max().map(|(last, _)| *last))?;
            let reply = if reader.bool()? { Some(Bytes::copy_from_slice(&reader.bytes()?)) } else { None };
            replies.bytes += reply.as_ref().map_or(0, Bytes::len);
            replies.kept.insert(number, reply);
        }
        Ok(replies)
    }
}

/// Ignores the cached digests.
impl PartialEq for ReplyCache {
    fn eq(&self, other: &Self) -> bool {
        let Self { kept, bytes, hashed: _ } = self;
        *kept == other.kept && *bytes == other.bytes
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SMALL: ReplyLimits = ReplyLimits { window: 100, reply_bytes: 50, total_bytes: 1000 };

    proptest! {
        /// A replica that executed the requests and one that got the state in a snapshot compute the same digest.
        #[test]
        fn the_digest_depends_only_on_the_content(steps in prop::collection::vec((0_u64..400, 0_usize..80, any::<bool>()), 1..80)) {
            let mut replies = ReplyCache::default();
            for (number, length, hash) in steps {
                if matches!(replies.find(number, SMALL), Lookup::New) {
                    replies.executed(number, Some(vec![number as u8; length].into()), SMALL);
                }
                if hash {
                    replies.digest();
                }
            }
            let mut decoded = ReplyCache::from_bytes(replies.to_bytes()).unwrap();
            prop_assert_eq!(replies.digest(), decoded.digest());
            let blocks = replies.kept.keys().map(|number| number / REPLIES_PER_BLOCK).collect::<std::collections::BTreeSet<_>>();
            prop_assert_eq!(replies.hashed.len(), blocks.len(), "digests of blocks that are gone are dropped");

            let (number, reply) = replies.kept.get_max().cloned().unwrap();
            let changed = match reply {
                Some(_) => None,
                None => Some(Bytes::new()),
            };
            decoded.kept.insert(number, changed);
            let mut decoded = ReplyCache::from_bytes(decoded.to_bytes()).unwrap();
            prop_assert_ne!(replies.digest(), decoded.digest());
        }
    }

    /// Decoding fails unless the request numbers are strictly ascending.
    ///
    /// Otherwise, a duplicate number could overwrite an earlier reply, and the decoded cache would no longer match the
    /// bytes that were hashed.
    #[test]
    fn numbers_out_of_order_cannot_be_decoded() {
        let encoded = |numbers: &[u64]| {
            let mut buf = BytesMut::new();
            buf.put_u32_le(numbers.len() as u32);
            for number in numbers {
                buf.put_u64_le(*number);
                buf.put_u8(1);
                crate::put_bytes(&mut buf, b"reply");
            }
            buf.freeze()
        };
        assert_eq!(ReplyCache::from_bytes(encoded(&[3, 5])).unwrap().bytes, 10);
        for wrong in [[5, 5], [5, 3]] {
            assert_eq!(
                ReplyCache::from_bytes(encoded(&wrong)).unwrap_err(),
                DecodeError::Invalid { what: "the number of a reply", value: wrong[1] }
            );
        }
    }
}
