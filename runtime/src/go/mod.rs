//! Formats errors and durations like the Go runtime, because scripts written for Serf depend on the wording.

mod duration;
mod error;

pub use duration::Duration;
pub use error::{
    dial_error, dial_timeout, lookup_error, open_error, os_error, os_error_kind, transfer_error,
    transfer_timeout,
};
