//! Node-to-node connections, with real TLS on loopback.

mod leader_client;
mod raft_transport;
