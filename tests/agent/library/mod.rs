//! Programs that are members by means of the crates.

mod cache_example;
mod core_example;
mod driver;
pub mod embedded;
