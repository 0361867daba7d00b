//! Job adapter tests with real processes and guests, run as root: isolation, I/O, exit status and cleanup.

mod daemon_restart;
mod fixture;
mod guest;
mod lifecycle;
mod sandbox;
mod streams;
