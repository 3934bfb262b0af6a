//! Decides how long a suspect has to refute, and looks for evidence that its process has ended.

pub mod evidence;
pub mod observers;
pub mod outages;
pub mod suspicion;
