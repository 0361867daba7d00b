//! Node-to-node connections, with real TLS on loopback.

mod lines;
mod wires;
