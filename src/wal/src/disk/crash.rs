//! What a crash leaves of unsynced writes.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng as _};

use super::change::FileChange;

/// The size of a sector, in bytes. Disks read and write whole sectors.
const SECTOR_BYTES: usize = 512;

/// Which unsynced changes survive a simulated crash. This applies to both file contents and directory entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// All unsynced changes are lost in the crash.
    Lose,
    /// All changes survive, as when a process is killed but the machine keeps running.
    Keep,
    /// The given number of unsynced bytes survive, counted across all files in order of name. All changes to directory
    /// entries survive.
    Cut(u64),
    /// The n-th unsynced change survives if bit n of this mask is set. Changes are numbered separately for each file,
    /// and for directory entries.
    Subset(u64),
    /// A random outcome, from this seed.
    ///
    /// Any subset of the changes to directory entries survives. Each sector of a file independently ends up in any of
    /// the states that it had since the last sync, or torn between two of them.
    Random(u64),
}

/// The random generator of a crash; only [`Crash::Random`] has one.
pub(super) type CrashRng = Option<ChaCha8Rng>;

impl Crash {
    pub(super) fn rng(&self) -> CrashRng {
        match self {
            Self::Random(seed) => Some(ChaCha8Rng::seed_from_u64(*seed)),
            _ => None,
        }
    }

    /// Returns how many bytes of unsynced writes survive a `Cut` crash; 0 for other kinds of crashes.
    pub(super) fn budget(&self) -> u64 {
        match self {
            Self::Cut(bytes) => *bytes,
            _ => 0,
        }
    }

    /// Decides whether the unsynced change at position `number` survives this simulated crash in full.
    pub(super) fn keeps(&self, number: usize, rng: &mut CrashRng) -> bool {
        match self {
            Self::Lose => false,
            Self::Keep | Self::Cut(_) => true,
            Self::Subset(mask) => number >= 64 || mask >> number & 1 == 1,
            Self::Random(_) => below(rng, 2) == 0,
        }
    }
}

/// A random number below `bound`.
fn below(rng: &mut CrashRng, bound: usize) -> usize {
    rng.as_mut().map_or(0, |rng| (rng.next_u64() % bound as u64) as usize)
}

/// The content of a file after a crash.
pub(super) fn survivors(
    durable: &[u8],
    pending: &[FileChange],
    crash: &Crash,
    budget: &mut u64,
    rng: &mut CrashRng,
) -> Vec<u8> {
    if matches!(crash, Crash::Random(_)) {
        return shuffled(durable, pending, rng);
    }
    let mut content = durable.to_vec();
    for (number, change) in pending.iter().enumerate() {
        if matches!(crash, Crash::Cut(_)) {
            cut(change, &mut content, budget);
        } else if crash.keeps(number, &mut None) {
            change.apply(&mut content);
        }
    }
    content
}

/// Simulates a torn write by applying at most `budget` bytes of `change` to `content`. Subtracts the bytes written from
/// `budget`.
fn cut(change: &FileChange, content: &mut Vec<u8>, budget: &mut u64) {
    match change {
        FileChange::SetLen(_) => change.apply(content),
        FileChange::Write(offset, data) => {
            let count = data.len().min(*budget as usize);
            *budget -= count as u64;
            if count > 0 {
                FileChange::Write(*offset, data[..count].to_vec()).apply(content);
            }
        }
    }
}

/// Returns a file's content after a random crash. Each sector gets its state after a random number of the `pending`
/// changes, or is torn between two such states.
///
/// This models a system that writes pages back in any order, and a disk that loses power in the middle of a sector.
fn shuffled(durable: &[u8], pending: &[FileChange], rng: &mut CrashRng) -> Vec<u8> {
    let lengths: Vec<usize> = std::iter::once(durable.len())
        .chain(pending.iter().scan(durable.len(), |length, change| {
            *length = change.length_after(*length);
            Some(*length)
        }))
        .collect();
    let length = lengths[below(rng, lengths.len())];
    let mut content = vec![0; length];
    for start in (0..length).step_by(SECTOR_BYTES) {
        let sector = &mut content[start..(start + SECTOR_BYTES).min(length)];
        let torn = if below(rng, 4) == 0 { below(rng, sector.len()) } else { sector.len() };
        let before = below(rng, pending.len() + 1);
        let after = below(rng, pending.len() + 1);
        let (head, tail) = sector.split_at_mut(torn);
        sector_after(durable, &pending[..before], start, head);
        sector_after(durable, &pending[..after], start + torn, tail);
    }
    content
}

/// Fills a part of a sector, which begins at `start`, with its content after these changes.
fn sector_after(durable: &[u8], changes: &[FileChange], start: usize, sector: &mut [u8]) {
    sector.fill(0);
    copy_overlap(durable, 0, start, sector);
    for change in changes {
        match change {
            FileChange::Write(offset, data) => copy_overlap(data, *offset as usize, start, sector),
            FileChange::SetLen(bytes) => {
                let kept = (*bytes as usize).saturating_sub(start).min(sector.len());
                sector[kept..].fill(0);
            }
        }
    }
}

/// Copies the overlapping bytes from `from` to `to`. Both are parts of one file: `from` begins at offset `at`, and `to`
/// at offset `start`.
fn copy_overlap(from: &[u8], at: usize, start: usize, to: &mut [u8]) {
    let low = at.max(start);
    let high = (at + from.len()).min(start + to.len());
    if low < high {
        to[low - start..high - start].copy_from_slice(&from[low - at..high - at]);
    }
}
