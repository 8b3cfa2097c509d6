//! A client that trusts no single replica: its calls, its incarnations, its reads of ranges and its watches.

pub(crate) mod calls;
pub(crate) mod incarnations;
#[cfg(feature = "kv")]
pub(crate) mod read;
#[cfg(test)]
mod tests;
#[cfg(feature = "kv")]
pub(crate) mod watch;
