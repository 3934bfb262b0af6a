//! Encryption, key rotation and host keys.

mod encryption;
mod host_keys;
mod outsiders;
mod replay;
mod rotation;
