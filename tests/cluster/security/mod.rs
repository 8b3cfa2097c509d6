//! Authentication and authorization: certificates, keys, users and identities.

mod access;
mod certificates;
mod identity;
mod keys;
mod memory;
mod protections;
mod users;
