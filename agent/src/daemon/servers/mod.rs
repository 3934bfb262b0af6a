//! Connects the RPC, HTTP and DNS servers to the agent: their options, their listeners, and the data that they serve.

pub(super) mod admin_socket;
pub(super) mod dns;
pub(super) mod http;
mod member_view;
mod rpc;
