//! The limits of process jobs, each with its reason.

use rustix::process::Resource;
use std::time::Duration;

/// Processes and threads per job: enough for a build, and far below the host's limit.
pub const TASKS_MAX: u64 = 512;
/// Enough for a shell and its children.
pub const MEMORY_BYTES_MIN: u64 = 4 << 20;
/// The largest working directory. It is held in memory while the job runs, in addition to the job's memory limit.
pub const DISK_BYTES_MAX: u64 = 4 << 30;
/// Inodes in the working directory, and separately in /tmp. Each uses kernel memory.
pub const FILES_MAX: u64 = 65_536;
/// The deepest nesting that is saved from the working directory. Deeper trees are assumed to be hostile.
pub const FILES_DEPTH_MAX: usize = 64;
/// The total size of arguments and variables: below the kernel's limit (execve(2): a quarter of the 8 MiB stack).
pub const ARGUMENT_BYTES_MAX: usize = 1 << 20;
/// The size of one argument or variable: the kernel's limit (execve(2): 32 pages).
pub const ONE_ARGUMENT_BYTES_MAX: usize = 131_071;

/// The size of the job's root file system without its mounts. It holds a few small files in /etc.
pub(super) const ROOT_BYTES: u64 = 1 << 20;
/// Inodes in the job's root file system: enough for the parents of all configured paths.
pub(super) const ROOT_FILES: u64 = 4_096;
/// Concurrent connections to a shim.
pub(super) const CONNECTIONS_MAX: usize = 64;
/// Connections that wait for output. The rest stay available for input, cancellation and queries.
pub(super) const FOLLOWERS_MAX: usize = 48;
/// Disk space that jobs may not use, because the Raft log may share the disk and fails when it is full. At most half of
/// a small disk is reserved.
pub(super) const RESERVE_BYTES: u64 = 512 << 20;
/// Inodes reserved likewise, if the file system limits them.
pub(super) const RESERVE_FILES: u64 = 10_000;
/// Bytes of a file copied between two checks of free space.
pub(super) const SPACE_CHECK_BYTES: u64 = 16 << 20;
/// The I/O buffer size.
pub(super) const CHUNK_BYTES: usize = 64 << 10;
/// The longest error message about a failed start.
pub(super) const ERROR_BYTES_MAX: usize = 4 << 10;
/// Memory for remembering the paths of files with hard links.
pub(super) const HARD_LINK_BYTES_MAX: usize = 1 << 20;
/// The number of messages about files that could not be saved.
pub(super) const COPY_ERRORS_MAX: usize = 8;

/// Long enough for a start on a busy host.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of a shim request that does not wait for the job.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that killed processes may take to exit.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a live shim may close our connection before that counts as an error.
pub(super) const RECONNECTS_MAX: u32 = 3;

/// The job's soft and hard setrlimit(2) limits, in place of the daemon's own.
pub(super) const RLIMITS: &[(Resource, u64, u64)] = &[
    // No core dumps: they would land in the working directory. A limit of 0 applies only to files; 1 also disables
    // piping to the host's handler (core(5)), which runs as root.
    (Resource::Core, 1, 1),
    // The usual limits of a login session.
    (Resource::Nofile, 1_024, 65_536),
    (Resource::Memlock, 8 << 20, 8 << 20),
    (Resource::Stack, 8 << 20, 8 << 20),
];
