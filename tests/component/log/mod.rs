//! The Raft log and its files.

mod durability;
mod members;
mod raft;
