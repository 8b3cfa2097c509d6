//! [`EventKind`]: the categories by which views filter events.

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)+) => {
        /// What an event is about.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum EventKind {
            $($(#[$doc])* $kind,)+
        }

        impl EventKind {
            /// All kinds.
            pub const ALL: &'static [Self] = &[$(Self::$kind),+];

            /// The kind's name on the command line and in JSON.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)+
                }
            }
        }
    };
}

kinds! {
    /// A message leaves a node.
    Send = "send",
    /// A message arrives.
    Receive = "receive",
    /// A node accepts requests from its clients.
    Request = "request",
    /// A timer expires.
    Timer = "timer",
    /// A link reports a message that is still under way.
    Link = "link",
    /// Decisions of the protocol: role changes, and ignored messages.
    Protocol = "protocol",
    /// A record is written, or the disk reports something.
    Disk = "disk",
    /// The state machine executes slots.
    Store = "store",
    /// Checkpoints and snapshots.
    Snapshot = "snapshot",
    /// A node starts or stops.
    Lifecycle = "lifecycle",
    /// A fault begins.
    Fault = "fault",
    /// A fault ends.
    Heal = "heal",
    /// A client sends a request or gets an answer.
    Client = "client",
}
