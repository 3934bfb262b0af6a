//! The command line: its output, errors and hints.

mod against_serf;
mod bad_input;
mod help;
mod hints;
mod job_owner;
mod join_hints;
mod many_hosts;
mod misplaced_keys;
mod output;
mod setup_errors;
mod simulate;
mod stray_arguments;
