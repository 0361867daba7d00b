//! Files in a VM's run directory. The VM's user owns the directory and can replace them with anything.

use blixard_engine_host::files::ignore_missing;
use rustix::fs::{FallocateFlags, fallocate};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

/// Opens a regular file. Rejects symbolic links, hard links and FIFOs.
pub(super) fn open(path: &Path, options: &mut std::fs::OpenOptions) -> io::Result<std::fs::File> {
    open_as(path, options, std::fs::FileType::is_file)
}

/// Like [`open`], for the file type that `has_type` accepts.
pub(super) fn open_as(
    path: &Path,
    options: &mut std::fs::OpenOptions,
    has_type: fn(&std::fs::FileType) -> bool,
) -> io::Result<std::fs::File> {
    let flags = rustix::fs::OFlags::NOFOLLOW | rustix::fs::OFlags::NONBLOCK;
    let flags = i32::try_from(flags.bits()).map_err(io::Error::other)?;
    let file = options.custom_flags(flags).open(path)?;
    let metadata = file.metadata()?;
    if has_type(&metadata.file_type()) && metadata.nlink() == 1 {
        return Ok(file);
    }
    Err(io::Error::other(format!("{} has the wrong file type or is hard-linked", path.display())))
}

/// Frees the blocks of all but the last `kept_bytes` of a file by punching a hole. The size is unchanged, so QEMU
/// keeps writing at its offset.
pub(super) fn trim(path: &Path, kept_bytes: u64) {
    let punch = || -> io::Result<()> {
        let file = open(path, std::fs::File::options().write(true))?;
        let excess = file.metadata()?.len().saturating_sub(kept_bytes);
        if excess > 0 {
            fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, excess)?;
        }
        Ok(())
    };
    if let Err(error) = ignore_missing(punch()) {
        blixard_util::warn!(file = %path.display(), %error, "cannot trim the file; it will keep growing");
    }
}

pub(super) const MONITOR: &str = "qmp";
/// The path given to `-chardev pipe`, from which QEMU derives the next two names.
pub(super) const CONSOLE: &str = "console";
pub(super) const CONSOLE_INPUT: &str = "console.in";
pub(super) const CONSOLE_LOG: &str = "console.out";
pub(super) const JOURNAL: &str = "console.journal";
pub(super) const OLDER_JOURNAL: &str = "console.journal.old";
/// The console's output in earlier starts, and on the nodes that a migrated guest has left.
pub(super) const EARLIER_CONSOLE_LOG: &str = "console.earlier";
pub(super) const EARLIER_TIMES: &str = "console.earlier.times";
pub(super) const CHANNEL: &str = "channel";
/// The socket of qemu-guest-agent's port, which QEMU creates. It is also the id of the port and of its chardev.
pub(super) const QEMU_GA: &str = "qemu-ga";
/// The prefix of the numbered sockets for jobs that exec in the VM.
pub(super) const EXEC_SOCKET: &str = "visit";
/// The NBD server of an incoming migration. The name exists only until the daemon has connected.
pub(super) const NBD: &str = "nbd";
pub(super) const SCREENSHOT: &str = "screen.png";
pub(super) const STDERR: &str = "errors";

/// A VM's writable files are beside its run directories. A path through `..` needs no rights on the directories above.
pub(super) fn from_run_dir(file: &Path, run_dir: &Path) -> String {
    let beside = run_dir.parent().and_then(|vm_dir| file.strip_prefix(vm_dir).ok());
    beside.map_or_else(|| file.to_owned(), |file| Path::new("..").join(file)).display().to_string()
}
