//! Event handlers: when they run, and what their scripts see.

mod departures;
mod directory;
mod directory_changes;
mod examples;
mod late_events;
mod leaving;
mod once;
mod only_candidate;
mod outages;
mod restarts;
mod scripts;
mod stopped;
mod typical_uses;
