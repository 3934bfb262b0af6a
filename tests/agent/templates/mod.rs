//! Files that are rendered from the member list, and the load balancers and autoscalers that use them.

mod autoscaler;
mod demos;
mod examples;
mod load_balancers;
mod rendering;
mod side_effects;
