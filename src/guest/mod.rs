//! What a host and the agent in a guest have to do with each other: 9P over a virtio-serial port. The guest serves a small tree; the host
//! is its client, and believes nothing of what it says.
//!
//! ```text
//!   /ctl           poweroff; clock MS: what time it is, in milliseconds since 1970
//!   /exec/new      write a command (ask.rs), read its number back on the same open file
//!   /exec/session  the same for an exec session (session.rs), which lasts until this file is closed
//!   /exec/N/ctl    signal NUMBER: to all of it; end: its input is complete; resize COLUMNSxROWS
//!   /exec/N/in     what it reads, by offset: what it has taken before is passed over
//!   /exec/N/out    what it prints, by offset; whoever reads from an offset has all that came before. A command whose output nobody takes waits
//!   /exec/N/err    the same of its standard error
//!   /exec/N/wait   one line, when it has ended: how
//! ```
//!
//! - [`greeting`]: how a conversation begins on a channel that knows no connections
//! - [`ask`]: a command and its end, as lines
//! - [`session`]: the command of an exec session, as a line
//! - [`client`]: the host's side
//! - [`agent`]: the guest's side, the program `blixard-guest`

pub mod agent;
pub mod client;
pub mod cloud_init;
pub mod exec_protocol;
pub mod handshake;
pub mod session;

/// What the names of the guest's ends of channels begin with; a number follows. The first is the host's own, the others are for jobs that run in a
/// machine beside others. Whatever was started over a channel ends with the conversation on it.
pub const CHANNEL_NAME_PREFIX: &str = "org.blixard.agent.";
/// The longest 9P message on it, in bytes.
pub const MSIZE: u32 = 64 * 1024;
