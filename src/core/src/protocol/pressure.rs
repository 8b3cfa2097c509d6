//! [`Pressure`]: whether the disk has room for more.

/// Whether the disk can take more writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Pressure {
    /// The disk keeps up.
    #[default]
    Ok,
    /// Too many bytes are waiting to become durable: accept no new proposals.
    Slow,
    /// No new segment can be created for now: accept no new proposals, but keep the existing data.
    Full(Shortage),
}

impl Pressure {
    /// Whether the write-ahead log currently cannot create a new segment file.
    pub const fn is_full(self) -> bool {
        matches!(self, Self::Full(_))
    }
}

/// A resource whose exhaustion prevents the creation of a file.
///
/// The shortage may be temporary, so callers should try again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// Disk space, possibly because of a quota or a file size limit.
    Disk,
    /// File descriptors, of the process or of the whole system.
    Descriptors,
    /// Kernel memory.
    Memory,
}

impl Shortage {
    /// The shortage as a message.
    pub const fn in_words(self) -> &'static str {
        match self {
            Self::Disk => "the disk is full",
            Self::Descriptors => "out of file descriptors",
            Self::Memory => "the system is out of memory",
        }
    }
}
