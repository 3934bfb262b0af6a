//! Messages and formats of the Go runtime, which scripts written for Serf depend on.

mod json;
mod number;
pub(crate) mod printable;
mod quote;
mod time;

pub use fyrd_runtime::go::*;
pub use json::json;
pub use number::{NumberError, parse_boolean, parse_integer};
pub use quote::{bytes, quote};
pub use time::time;
