//! The implementations of [`Workload`](crate::world::Workload): `kv` for the store, and `simple` for any other state
//! machine.

pub(crate) mod kv;
pub(crate) mod simple;
