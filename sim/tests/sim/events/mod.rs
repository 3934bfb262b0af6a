//! User events and queries: delivery, order and catching up.

mod accepted;
mod before_join;
mod bursts;
mod coalescing;
mod delivery;
mod event_traffic;
mod expired_queries;
mod old_events;
mod once_jobs;
mod order;
mod order_after_restart;
mod queries;
mod query_responses;
mod quiet_outages;
mod reinstalls;
mod results;
mod wan_outages;
