//! Programs that embed a member using the library crates.

mod cache_example;
mod core_example;
mod driver;
mod embedded;
