//! The machinery that all directories share: the `Tree` interface, file tables, qids, handles and streams.

mod directories;
pub(super) mod error_replay;
pub(super) mod events;
pub(super) mod exclusive;
pub(super) mod handles;
pub(super) mod listing;
mod on_close;
pub(super) mod qid;
pub(super) mod reply_buffer;
pub(super) mod server;
pub(super) mod stats;
pub(super) mod streams;
pub(super) mod subdirectories;
pub(super) mod table;
mod text_cache;
pub mod tree;
pub(super) mod verbs;
