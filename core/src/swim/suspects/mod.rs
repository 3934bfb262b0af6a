//! Decides how long a suspect has to refute, and looks for evidence that its process has exited.
//!
//! | term | meaning |
//! | --- | --- |
//! | accusation | a suspect message |
//! | check | a member's own ping of a suspect, over UDP and TCP |
//! | refusal | a TCP connection that the suspect's host has refused |
//! | witness | another member that reports a refusal, or a nack for the suspect |
//! | control | another member that is pinged to test the network around the suspect |

pub mod checkers;
pub mod evidence;
pub mod outages;
pub mod reminders;
pub mod suspicion;
