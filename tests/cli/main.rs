//! The command line: what each command prints and returns, also for wrong input.

mod bench;
mod check;
mod first_steps;
mod goals;
mod hints;
mod layers;
mod learn;
mod machine;
mod mistakes;
mod planted;
mod rules;
mod scenarios;
mod shared_code;
mod signals;
mod sim;
mod stable;
#[path = "../support/mod.rs"]
mod support;
mod terminal;
mod trace;
mod unsimulated;
mod upgrade;
mod web_ui_commands;
