//! A client that trusts no single replica: its calls, its incarnations and its watches.

pub(crate) mod calls;
pub(crate) mod incarnations;
pub(crate) mod watch;
