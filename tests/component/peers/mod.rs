//! What is between nodes, with real TLS on loopback.

mod lines;
mod wires;
