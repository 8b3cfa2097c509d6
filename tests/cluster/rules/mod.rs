//! Steps that would cost data or availability are harmless, or the program refuses them.

mod founding;
mod settings;
mod small_disks;
mod unknown_commands;

use crate::support::shell::Shell;

#[test]
fn a_node_that_is_given_no_marker_notices_an_older_copy() {
    Shell::new().follow(include_str!("default_marker.txt"));
}

#[test]
fn a_member_gets_its_first_data_only_once() {
    Shell::new().follow(include_str!("first_starts.txt"));
}
