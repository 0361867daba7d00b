//! The limits of the 9P server. Each bounds the resources that one client, or all clients together, can use.

use blixard_fs_tree::sessions::{NODES_CONNECTIONS_MAX, USERS_CONNECTIONS_MAX};
use std::time::Duration;

/// Concurrent connections per server, including those not yet authenticated. Each costs a file descriptor and a few
/// KiB; one node has no use for more.
pub const CONNECTIONS_MAX: usize = USERS_CONNECTIONS_MAX + NODES_CONNECTIONS_MAX;

/// Fids per connection. The kernel client holds one for each cached name and each open file.
pub const FIDS_MAX: usize = 16 * 1024;

/// Pending requests per connection, such as blocked reads.
pub const PENDING_REQUESTS_MAX: usize = 4096;

/// Total data of the pending writes of one connection: sixteen messages of the maximum size.
pub const PENDING_WRITE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// While this much output is unsent, further requests stay in the socket and completed replies are not collected. One
/// message may exceed it.
pub const UNSENT_BYTES_MAX: usize = 256 * 1024;

/// The time allowed for the first Tversion, so that a client cannot hold a slot without speaking 9P.
pub const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time allowed to send the remaining replies after a client has closed its sending side.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before retrying accept(2) when the host is out of descriptors or memory.
pub const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
