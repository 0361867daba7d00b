//! Recognizes the few standard programs whose system calls do not reveal what they need from the tree.
//!
//! A stream looks like a regular file, and `cat` and `less` open it in the same way. The first must block, and the
//! second cannot be quit while it is blocked. The name of the calling process tells them apart. It grants no rights.

/// The program behind a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    /// A pager or editor, which ignores the keyboard until it has filled the screen or reached the end of the file.
    Viewer,
    /// `head`, which seeks back to the end of its last line and complains if it cannot.
    Head,
    /// `tail -f`, which prints nothing before an end of file, and then watches the size.
    Follower,
    /// `cp -r`, which must not wait for the end of a live stream. With `-L` it opens files as `cat` does.
    RecursiveCopy,
    /// `rmdir`. The kernel rejects it on a symbolic link without asking the file system.
    Rmdir,
    /// It may read no more than the size of its open file.
    Archiver,
    /// It may read no more than the size that the file had before the open.
    EarlySizer,
    Other,
}

impl Program {
    /// `Other` if the process cannot be inspected, for example because it is in an outer pid namespace.
    pub(super) fn of(pid: u32) -> Program {
        let read = |file: &str| std::fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
        match read("comm").trim_ascii_end() {
            b"less" | b"more" | b"most" | b"pager" | b"view" | b"vi" | b"vim" | b"nvim" | b"nano" => Program::Viewer,
            b"head" => Program::Head,
            b"tail" if read("cmdline").split(|byte| *byte == 0).any(is_follow_option) => Program::Follower,
            b"cp" if read("cmdline").split(|byte| *byte == 0).any(is_recursive_option) => Program::RecursiveCopy,
            b"rmdir" => Program::Rmdir,
            b"tar" | b"rsync" | b"scp" => Program::Archiver,
            b"bsdtar" | b"cpio" | b"git" => Program::EarlySizer,
            // A script has its own name in `comm`.
            _ if std::fs::read_link(format!("/proc/{pid}/exe"))
                .is_ok_and(|path| path.to_string_lossy().contains("/python")) =>
            {
                Program::EarlySizer
            }
            _ => Program::Other,
        }
    }
}

/// True if the process is tar, which fails if the time of a file changes while it archives the file.
pub(super) fn is_tar(pid: u32) -> bool {
    std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim_ascii_end() == b"tar")
}

/// True if both threads belong to one process. FUSE identifies a caller by its thread.
pub(super) fn is_same_process(thread: u32, other: u32) -> bool {
    std::path::Path::new(&format!("/proc/{thread}/task/{other}")).exists()
}

/// True if the process is `rmdir` and is to remove `name`, rather than something below it.
pub(super) fn is_removing(pid: u32, name: &[u8]) -> bool {
    let arguments = || std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    Program::of(pid) == Program::Rmdir
        && !arguments().split(|byte| *byte == 0).skip(1).any(|path| leads_through(path, name))
}

/// True if the path ends in `name/snapshots/NAME`, the only directory below an object that can be removed.
fn leads_through(path: &[u8], name: &[u8]) -> bool {
    let mut upwards = path.rsplit(|byte| *byte == b'/').filter(|part| !part.is_empty()).skip(1);
    upwards.next().is_some_and(|directory| directory == b"snapshots") && upwards.next() == Some(name)
}

fn is_follow_option(argument: &[u8]) -> bool {
    match argument {
        [b'-', b'-', long @ ..] => long.starts_with(b"f"),
        [b'-', letters @ ..] => letters.contains(&b'f') || letters.contains(&b'F'),
        _ => false,
    }
}

fn is_recursive_option(argument: &[u8]) -> bool {
    match argument {
        [b'-', b'-', long @ ..] => long == b"recursive" || long == b"archive",
        [b'-', letters @ ..] => letters.iter().any(|letter| b"rRa".contains(letter)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_follow_options_of_tail_count() {
        for option in ["-f", "-F", "-fn5", "-20f", "--follow", "--follow=name"] {
            assert!(is_follow_option(option.as_bytes()), "{option}");
        }
        for other in ["-n5", "--lines=5", "file", "-", "--"] {
            assert!(!is_follow_option(other.as_bytes()), "{other}");
        }
    }
}
