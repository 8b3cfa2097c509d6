//! Steps that would cost data or availability are harmless, or the program refuses them.

mod founding;
mod settings;
mod small_disks;
mod unknown_commands;

use crate::support::shell::Shell;

#[test]
fn a_member_gets_its_first_data_only_once() {
    Shell::new().follow(include_str!("first_starts.txt"));
}
