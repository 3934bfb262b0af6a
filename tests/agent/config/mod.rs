//! Flags, config files and variables, and reloading them.

mod against_serf;
mod environment;
mod reload;
mod removed_seeds;
mod saved_files;
mod tags_file;
mod validate;
mod values;
