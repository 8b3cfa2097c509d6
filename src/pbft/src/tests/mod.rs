//! Scenarios in a small cluster that the test controls step by step.

mod chaos;
mod checkpoints;
mod cluster;
mod durability;
mod evidence;
mod golden;
mod interface;
mod normal;
mod notation;
mod pace;
mod patience;
mod promises;
mod reads;
mod requests;
mod salvage;
mod store;
mod surplus;
mod transfer;
mod view_change;
