//! Real clusters: several blixards, each in a network namespace of its own, with the real store between them.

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
