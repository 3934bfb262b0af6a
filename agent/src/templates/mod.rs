//! Generates files from templates when members change: renders a template, checks the result, replaces the old file,
//! and runs a command (docs/templates.md).

mod command;
mod engine;
mod file;
mod in_place;
mod member;
mod runner;
mod safe_name;
mod spec;
mod view;

pub use engine::{check, render};
pub use runner::{Report, Templates};
pub use spec::Spec;
pub use view::{Entry, View};
