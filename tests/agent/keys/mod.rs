//! Encryption, the keyring, rotations and host keys.

mod advice;
mod ciphers;
mod commands;
mod encryption;
mod host_keys;
mod interrupted_rotations;
mod key_files;
mod locked_out;
mod missed_switch;
mod offline;
mod plain_theft;
mod recover;
mod recovery_tokens;
mod refusals;
mod rotation;
mod secrets;
mod stored_keyring;
mod theft;
mod theft_on_bad_networks;
