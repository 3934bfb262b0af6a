//! Failure detection: dead hosts are noticed soon, and healthy ones are not declared failed.

mod hub_outages;
mod isolation;
mod local_faults;
mod minority;
mod refused_connections;
mod short_outages;
mod site_failure_detection;
mod stalls;
