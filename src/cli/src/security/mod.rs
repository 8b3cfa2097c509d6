//! Commands for keys, certificates and users.

mod certificates;
pub(crate) mod keys;
pub(crate) mod password;
mod rekey;
pub(crate) mod users;
