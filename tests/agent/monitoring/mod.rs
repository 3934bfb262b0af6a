//! Metrics, alerts, and the explanations that an agent gives.

mod alerts;
mod explanations;
mod prometheus;
mod telemetry;
