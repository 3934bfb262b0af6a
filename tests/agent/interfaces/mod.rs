//! RPC, HTTP, the web UI and DNS, with good and hostile clients.

mod dns;
mod dns_hostile;
mod http;
mod http_hostile;
mod http_proxies;
mod other_users;
mod owner_access;
mod raw_client;
mod rpc_against_serf;
mod rpc_clients;
mod rpc_costs;
mod rpc_floods;
mod rpc_hostile;
mod rpc_permissions;
mod rpc_stream;
mod untrusted_clients;
mod web_ui;
