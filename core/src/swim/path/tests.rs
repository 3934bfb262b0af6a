mod allocations;
mod failures;
mod gateway;
mod guest;
mod near_addresses;
mod network;
mod start;
mod timeline;
