//! The guest agent protocol: 9P over a virtio-serial port. The guest serves a small file tree. The host is the client
//! and treats every response as untrusted.
//!
//! ```text
//!   /ctl           poweroff; clock MS: set the time, in milliseconds since 1970;
//!                  slew MS: let a container's clock gain or lose this much, gradually;
//!                  reseed TEXT: rekey the kernel's random generator with this seed;
//!                  has FEATURE: fails with EINVAL if the agent is too old for it;
//!                  mount-tree, unmount-tree: the mount at /n/blixard
//!   /freeze        freeze MS: freeze the file systems, for at most that long and until the connection closes;
//!                  thaw: fails with ESTALE if they have not stayed frozen until now
//!   /usage         the clock, and how full the file systems are
//!   /service       in a container's VM, a connection to the supervisor of its entry point
//!   /output        likewise, for the output of that entry point
//!   /exec/new      write a command, then read its number from the same open file
//!   /exec/session  the same for an exec session, which lasts until this file is closed
//!   /exec/N/ctl    signal NUMBER: signal all its processes; end: close stdin; resize COLUMNSxROWS
//!   /exec/N/in     stdin, by offset; bytes that were already accepted are skipped
//!   /exec/N/out    stdout, by offset; a read acknowledges all earlier bytes. The command blocks
//!                  while its output is not read
//!   /exec/N/err    the same for stderr
//!   /exec/N/wait   blocks until the command exits, then returns its exit status as one line
//! ```
//!
//! - [`handshake`]: the exchange that starts a connection on a connectionless channel
//! - [`exec_protocol`]: the line formats of a command and its exit status
//! - [`session`]: the line format of an exec session's command
//! - [`service`]: the messages of `/service` and `/output`
//! - [`ssh_keys`]: changes to the default user's SSH keys
//! - [`tree`]: connects the guest's mount of the tree to its server
//! - [`usage`]: the format of `/usage`
//! - [`client`]: the host's side
//! - [`qemu_ga`]: the client for guests that have only qemu-guest-agent; [`any_agent`] has what both agents can do
//! - the crate in `agent/`: the guest's side, the program `blixard-guest`

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod any_agent;
pub mod client;
pub mod cloud_init;
pub mod container;
pub mod exec_protocol;
pub mod handshake;
pub mod qemu_ga;
pub mod script;
pub mod service;
pub mod session;
pub mod ssh_keys;
pub mod tree;
pub mod trust;
pub mod usage;

/// The prefix of the virtio-serial port names in the guest; a number follows. The first port is the host's own, the
/// others are for jobs that share the VM. A job started over a channel is killed when that channel's connection closes.
pub const CHANNEL_NAME_PREFIX: &str = "org.blixard.agent.";
/// The maximum 9P message size on a channel, in bytes. A client's largest write fits with its header, because a
/// remainder would cost another round trip.
pub const MSIZE: u32 = 128 * 1024 + 24;
/// The TCP connections that the host may have through one channel.
pub const CONNECTIONS_MAX: usize = 256;

/// What older agents lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// Connections need no process, and do not count as commands.
    Connections,
    /// It can mount shares and the tree.
    Mounts,
    /// Shares speak version 2 of their protocol, and sessions take `umask=`.
    ShareLocks,
    /// A container's supervisor mounts the files of its settings.
    Files,
    /// Those files can have an owner, and be writable.
    FileOptions,
    /// It packs and unpacks exact archives.
    Archives,
}

impl Feature {
    pub const ALL: &[Feature] = &[
        Feature::Connections,
        Feature::Mounts,
        Feature::ShareLocks,
        Feature::Files,
        Feature::FileOptions,
        Feature::Archives,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Feature::Connections => "connections",
            Feature::Mounts => "mounts",
            Feature::ShareLocks => "share-locks",
            Feature::Files => "files",
            Feature::FileOptions => "file-options",
            Feature::Archives => "archives",
        }
    }
}
