//! Cluster tests: several real daemons, each in its own network namespace, replicating through Raft.

mod away;
mod clients;
mod clocks;
mod disks;
mod faults;
mod formation;
mod guest;
mod image_copies;
mod jobs;
mod lab;
mod members;
mod network;
mod restored;
mod rolling;
mod states;
mod workers;
