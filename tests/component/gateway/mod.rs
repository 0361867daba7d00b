//! The gateway in the test's process, with a fake daemon and local servers as its guests.

mod adoption;
mod caddy;
mod fixture;
mod lookups;
mod visitors;
mod wire;
