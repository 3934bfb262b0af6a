//! Tests of the wire format: packets captured from Serf, and properties of all packets.

mod envelope;
mod properties;
mod vectors;
