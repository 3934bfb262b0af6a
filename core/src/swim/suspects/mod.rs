//! Decides how long a suspect has to refute, and looks for evidence that its process has ended.

pub mod checkers;
pub mod evidence;
pub mod outages;
pub mod reminders;
pub mod suspicion;
