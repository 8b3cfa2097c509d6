//! A client that trusts no single replica: its calls and its incarnations.

pub(crate) mod calls;
pub(crate) mod incarnations;
#[cfg(test)]
mod tests;
