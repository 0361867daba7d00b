//! The node's services that need no hypervisor: the stores of images, job input and cluster keys, and the sender of
//! webhooks.
//!
//! The daemon runs each service as a supervised task. The tree and the agent both use them, so this crate lies below
//! both.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod hooks;
pub mod images;
pub mod inputs;
pub mod secrets;
