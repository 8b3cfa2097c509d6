//! Commands for keys, certificates and users.

mod certificates;
pub(crate) mod keys;
mod rekey;
pub(crate) mod users;
