//! The machinery that all directories share. It names none of them: [`server::Server`] is given their tables.
//!
//! `Tree` is the interface that the frontends serve, and `dispatch` implements it with one module per operation:
//! `walk`, `stat`, `readdir`, `open` and `remove`. Each starts by turning a qid path into table rows (`resolve`). The
//! remaining modules are the handles of open files, and their parts.

pub(crate) mod answer;
mod call;
mod clone_file;
mod command_files;
pub(super) mod commit;
mod content_times;
mod dispatch;
pub(super) mod events;
pub(super) mod evicted;
pub(super) mod exclusive;
pub(crate) mod facts;
pub(super) mod handles;
pub(crate) mod json;
mod lines;
pub(super) mod listing;
pub(super) mod log_index;
mod on_close;
mod open;
pub(crate) mod permissions;
pub(super) mod qid;
mod read_only;
mod readdir;
mod recent_errors;
mod refused_unlinks;
mod remove;
pub(super) mod replaceable;
pub(super) mod reply_buffer;
mod reply_queue;
mod resolve;
pub(super) mod row;
pub(super) mod server;
mod stat;
pub(super) mod streams;
pub(super) mod table;
mod text_cache;
mod text_files;
pub(super) mod truncations;
pub(super) mod verbs;
pub(crate) mod views;
mod walk;
pub(super) mod warnings;
