//! Tests links with a toy protocol over loopback, all in one runtime.

mod clients;
mod events;
mod faults;
mod links;
mod refusals;
mod rig;
mod transfers;
