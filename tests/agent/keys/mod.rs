//! Encryption, the keyring, rotations and host keys.

mod ciphers;
mod commands;
mod encryption;
pub mod host_keys;
pub mod interrupted_rotations;
mod missed_switch;
mod offline;
pub mod recovery_tokens;
mod rotation;
mod secrets;
mod stored_keyring;
mod theft;
mod theft_on_bad_networks;
