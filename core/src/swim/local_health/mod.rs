//! Detects problems of this node itself: whether it is isolated, and whether it is slow. In both cases, missing acks
//! say nothing about other members.

pub mod accusations;
pub mod isolation;
pub mod round_trips;
pub mod slowness;
