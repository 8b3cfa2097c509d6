//! Steps that would cost data or availability are harmless, or the program refuses them.

mod settings;
mod unknown_commands;
