//! Job input that is too large for the state. It is kept in the content store, in parts of about 1 MiB.
//!
//! `append` adds a part, `store` reads one from any node that has it, and `copies` keeps two copies of each and removes
//! the ones that no job refers to.

mod append;
mod copies;
mod store;

pub use store::{InputRead, InputStore, read_input};
