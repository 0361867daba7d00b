//! The types that the tree's server and its clients share.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod behaviour;
pub mod call;
pub mod document;
pub mod dump;
pub mod lines;
pub mod report;
pub mod view;
