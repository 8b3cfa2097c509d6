//! [`Limits`]: how long the search for a verdict may take.

/// How much work may be spent on a verdict.
#[derive(Clone, Copy)]
pub struct Limits<'a> {
    /// The maximum number of steps of a search: revisions replayed and choices reverted. A step takes some microseconds.
    pub steps: u64,
    /// A callback that returns `true` once the checker's time limit has passed. The checker polls it periodically.
    pub expired: &'a dyn Fn() -> bool,
}

impl Limits<'_> {
    /// Limits only the number of steps, so that the verdict is the same on every machine.
    pub fn steps(steps: u64) -> Limits<'static> {
        Limits { steps, expired: &|| false }
    }
}
