//! What commands share to present their results: on a terminal, on a pipe or in a key file.

pub mod diff;
pub mod format;
pub mod key_file;
pub mod names;
pub mod plural;
pub mod progress;
pub mod table;
pub mod terminal;
