//! The 9P protocol: the messages of its three dialects, their framing, and a client. It depends only on `text`, and on
//! `util::clock` for certificate validity.
//!
//! - [`dialect`]: 9P2000, 9P2000.u and 9P2000.L
//! - [`message`]: all messages, as one table of requests and one of replies
//! - [`field`]: bounds-checked, zero-copy codecs for numbers, strings, qids and lists
//! - [`frame`]: message framing, with read and write buffers
//! - [`sockets`]: TCP socket options
//! - [`stat`]: the stat structure of 9P2000 and 9P2000.u
//! - [`print`]: messages formatted as text
//! - [`linux`]: the Linux constants that 9P2000.L uses: open flags, attribute masks and modes
//! - [`client`]: the client
//! - [`relay`]: TLS and failover for other clients
//! - [`tls`], with [`identity`]: certificate authentication
//!
//! References: intro(5) and the rest of section 5 of the Plan 9 manual; E. Van Hensbergen's draft for 9P2000.u; diod's
//! `protocol.md` and Linux's `net/9p/client.c` for 9P2000.L.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

// tests/madsim runs this crate on simulated tasks, timers and sockets.
#[cfg(madsim)]
extern crate blixard_madsim_tokio as tokio;

pub mod client;
pub mod dialect;
pub mod field;
pub mod frame;
pub mod identity;
pub mod linux;
pub mod message;
pub mod print;
pub mod relay;
pub mod sockets;
pub mod stat;
pub mod tls;
mod watchdog;

pub use dialect::Dialect;
pub use field::{Data, DirEntry, Extended, List, Malformed, NumericId, Qid};
pub use message::{Header, Reply, Request};
pub use stat::Stat;

/// The version string of 9P2000.L.
pub const VERSION_L: &str = Dialect::L.name();
/// The version in Rversion when the requested dialect is not supported.
pub const VERSION_UNKNOWN: &str = "unknown";

/// The tag reserved for Tversion.
pub const NOTAG: u16 = u16::MAX;
/// The afid of a Tattach without authentication.
pub const NOFID: u32 = u32::MAX;
/// The n_uname of a client that sends no numeric uid.
pub const NONUNAME: NumericId = NumericId::NONE;

/// The header space to allow for in Twrite and Rread (IOHDRSZ of fcall(3)).
pub const IO_HEADER_BYTES: u32 = 24;
/// The maximum number of names in one Twalk (MAXWELEM of fcall(3)).
pub const WALK_NAMES_MAX: usize = 16;

/// The smallest accepted msize, in bytes: the default of Plan 9 and of older Linux kernels.
pub const MSIZE_MIN: u32 = 8 * 1024;
/// The largest msize, in bytes: Linux's own limit on TCP. It bounds the memory that one message can use.
pub const MSIZE_MAX: u32 = 1024 * 1024;
