//! The limits of a job that is a process, in one place, each with its reason.

use rustix::process::Resource;
use std::time::Duration;

/// Processes and threads of a job: what a build uses, and far from what a host has.
pub const TASKS_MAX: u64 = 512;
/// The least memory of a job, in bytes: a shell and what it starts.
pub const MEMORY_BYTES_MIN: u64 = 4 << 20;
/// The most that a job may keep in its work folder, in bytes. The folder lies in memory while the job runs, beside what the job itself may
/// have: as much is taken from the host.
pub const DISK_BYTES_MAX: u64 = 4 << 30;
/// Files and folders in the work folder, and as many in /tmp: each takes memory of the kernel's.
pub const FILES_MAX: u64 = 65_536;
/// Folders in each other that are kept of the work folder: whoever makes more wants to see us fall.
pub const FILES_DEPTH_MAX: usize = 64;
/// Bytes of arguments and variables together: below what the kernel takes for a new program (execve(2): a quarter of the stack's 8 MiB).
pub const ARGUMENT_BYTES_MAX: usize = 1 << 20;
/// Bytes of one argument or variable: the kernel's own limit (execve(2): 32 pages).
pub const ONE_ARGUMENT_BYTES_MAX: usize = 131_071;

/// Bytes in the job's root beside its mounts: some small files of /etc.
pub(super) const ROOT_BYTES: u64 = 1 << 20;
/// Files and folders there.
pub(super) const ROOT_FILES: u64 = 256;
/// Connections to a shim at once.
pub(super) const CONNECTIONS_MAX: usize = 64;
/// Those that wait for output: some are always left to feed, cancel and look.
pub(super) const FOLLOWERS_MAX: usize = 48;
/// Bytes on the host's disk that no job gets: the cluster's log may lie there, and ends without room. Of a small disk it is the half.
pub(super) const RESERVE_BYTES: u64 = 512 << 20;
/// And so many files, if it has a number of them.
pub(super) const RESERVE_FILES: u64 = 10_000;
/// Bytes of a kept file between two looks at the room on the disk.
pub(super) const SPACE_CHECK_BYTES: u64 = 16 << 20;
/// Bytes that are moved at once.
pub(super) const CHUNK_BYTES: usize = 64 << 10;
/// The longest sentence about what went wrong at a start, in bytes.
pub(super) const ERROR_BYTES_MAX: usize = 4 << 10;
/// So much is remembered of the names of files that have several, in bytes.
pub(super) const HARD_LINK_BYTES_MAX: usize = 1 << 20;
/// Sentences about files that could not be kept.
pub(super) const COPY_ERRORS_MAX: usize = 8;

/// How long a start may take on a busy host.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a shim may take to answer what it knows.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long what was killed may take to be gone.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a connection to a shim may end before its end is believed to be something else.
pub(super) const RECONNECTS_MAX: u32 = 3;

/// What else a job may take of the kernel, by setrlimit(2): what it begins with, and how far it may raise it. Whatever the daemon has.
pub(super) const RLIMITS: &[(Resource, u64, u64)] = &[
    // No dump: it would lie in the work folder. And not 0, which counts for files only: 1 says that none goes to a program of the host
    // either (core(5)), which would be root there.
    (Resource::Core, 1, 1),
    // As a login has them.
    (Resource::Nofile, 1_024, 65_536),
    (Resource::Memlock, 8 << 20, 8 << 20),
    (Resource::Stack, 8 << 20, 8 << 20),
];
