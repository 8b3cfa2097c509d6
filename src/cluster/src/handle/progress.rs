//! [`ChangeProgress`]: what a membership change tells the user while the change runs.

/// The progress of a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeProgress {
    /// A step is complete.
    Done(String),
    /// The change to the cluster is waiting for a condition, which the string describes.
    Waits(String),
    /// What the operator has to do on another host.
    Instruction(String),
}

/// Receives the progress of a change.
pub(crate) type OnProgress<'a> = &'a mut (dyn FnMut(ChangeProgress) + Send);
