//! The archive under an engine, on real SQLite unless a test needs a paused clock.

mod durability;
mod fixture;
mod repair;
