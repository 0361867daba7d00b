//! Copies a file or a directory out of a guest. The guest is untrusted: it chooses neither the target's name nor any
//! mode bit beyond the permissions.

use super::Sink;
use super::paths::{Extent, GuestPath, VersionPath, copy_name, is_standard_stream, local};
use crate::dump::DumpClient;
use blixard_api::dump::{DIRECTORY, Entry, escape};
use blixard_client::Cluster;
use blixard_client::internal::{DOWNLOAD_SCRIPT, Session, SessionFile, attribute};
use blixard_command::failure::Failure;
use blixard_command::output::warn;
use blixard_copy::{Attributes, DOWNLOAD_BITS, SparseFile, Staging, merge, unpack};
use bytes::Bytes;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, BufReader, IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The longest first line of the script's output, in bytes.
const HEADER_BYTES_MAX: usize = 32;

/// The first line of the script's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Header {
    is_directory: bool,
    mode: u32,
}

/// What the received data is.
#[derive(Debug, Clone, Copy)]
enum Received {
    Plain(Header),
    ExactArchive,
}

/// Where the data goes as it arrives.
enum Target {
    /// Standard output, a device or a named pipe, with its name unless it is the first.
    Stream(Sink, Option<PathBuf>),
    Staged(SparseFile, Staging),
}

pub(super) async fn download(client: &Cluster, source: &GuestPath, to: &Path, extent: Extent) -> Result<(), Failure> {
    let mut target = Target::open(&source.name(), to)?;
    let session = if extent == Extent::Exact {
        Session::dial(client, &source.vm, &attribute("pack", &escape(source.path.as_bytes()))).await?
    } else {
        let recursive = (extent == Extent::Recursive).to_string();
        Session::start_script(client, &source.vm, DOWNLOAD_SCRIPT, &[&source.path, &recursive]).await?
    };
    let receive = async {
        let (received, mut data) = if extent == Extent::Exact {
            (Received::ExactArchive, Bytes::new())
        } else {
            let Some((header, rest)) = read_header(&session.out).await? else { return Ok(None) };
            if header.is_directory && extent == Extent::File {
                return Err(malformed());
            }
            (Received::Plain(header), rest)
        };
        check_printable(received, to)?;
        loop {
            target.write(&data).await?;
            data = session.out.read().await?;
            if data.is_empty() {
                return Ok(Some(received));
            }
        }
    };
    let outcome = session.run_script(async { Ok(()) }, receive).await;
    if outcome.is_err() && source.path.contains(['*', '?']) {
        warn("patterns are not expanded in a guest; copy the directory with -r, or name each file");
    }
    let (received, warning) = outcome?;
    warning.iter().for_each(warn);
    target.commit(received.ok_or_else(malformed)?)
}

/// The same from a snapshot or a backup. What cannot be read of a directory fails the command after the rest is copied.
pub(super) async fn download_version(
    dump: &DumpClient,
    source: &VersionPath,
    to: &Path,
    extent: Extent,
) -> Result<(), Failure> {
    let mut target = Target::open(copy_name(&source.path), to)?;
    let entry = describe(dump, source, extent != Extent::File).await?;
    let header = Header { is_directory: entry.file_type() == DIRECTORY, mode: entry.mode & DOWNLOAD_BITS };
    let (received, kind, more) = match extent {
        Extent::Exact => (Received::ExactArchive, "tar", "partial=yes exact=yes"),
        _ if header.is_directory => (Received::Plain(header), "tar", "partial=yes"),
        _ => (Received::Plain(header), "read", ""),
    };
    check_printable(received, to)?;
    let mut answer = dump.ask_about(kind, &source.version, &escape(source.path.as_os_str().as_bytes()), more).await?;
    while let Some(data) = answer.next().await? {
        target.write(&data).await?;
    }
    target.commit(received)?;
    check_complete(&entry)
}

/// Prints the source's warning, and refuses a directory unless the copy is recursive.
pub(super) async fn describe(dump: &DumpClient, source: &VersionPath, recursive: bool) -> Result<Entry, Failure> {
    let (version, path) = (&source.version, escape(source.path.as_os_str().as_bytes()));
    let entry = dump.stat(version, &path).await?;
    entry.warning.iter().for_each(warn);
    if entry.file_type() == DIRECTORY && !recursive {
        return Err(Failure::GuestAccess(format!("{version}:{path} is a directory; use -r")));
    }
    Ok(entry)
}

pub(super) fn check_complete(source: &Entry) -> Result<(), Failure> {
    if source.problems_below.is_empty() {
        return Ok(());
    }
    let problems = source.problems_below.join("; ");
    Err(Failure::GuestAccess(format!("the copy is incomplete: {}", blixard_text::one_line(&problems))))
}

fn check_printable(received: Received, to: &Path) -> Result<(), Failure> {
    let is_archive = !matches!(received, Received::Plain(Header { is_directory: false, .. }));
    if is_archive && is_standard_stream(to) && io::stdout().is_terminal() {
        return Err(Failure::InvalidArguments("this prints a tar archive; send it to a file or a pipe"));
    }
    Ok(())
}

fn malformed() -> Failure {
    Failure::GuestAccess("the guest sent a malformed reply; nothing was copied".to_owned())
}

impl Target {
    fn open(name: &OsStr, to: &Path) -> Result<Target, Failure> {
        if is_standard_stream(to) {
            return Ok(Target::Stream(Sink::new(io::stdout())?, None));
        }
        let path = if to.is_dir() {
            to.join(name)
        } else if to.is_symlink() && to.is_file() {
            // Follow only a link that the user has named. An earlier `cp -r` may have brought others from the guest.
            fs::canonicalize(to).map_err(local(to))?
        } else {
            to.to_owned()
        };
        let existing = if path == to { fs::metadata(&path) } else { fs::symlink_metadata(&path) };
        if existing.is_ok_and(|existing| !existing.is_file() && !existing.is_dir() && !existing.is_symlink()) {
            let file = File::options().write(true).open(&path).map_err(local(&path))?;
            return Ok(Target::Stream(Sink::new(file)?, Some(path)));
        }
        let staging = Staging::create(path.clone()).map_err(local(&path))?;
        let file = File::create_new(staging.received()).map_err(local(&path))?;
        Ok(Target::Staged(SparseFile::new(file), staging))
    }

    async fn write(&mut self, data: &[u8]) -> Result<(), Failure> {
        match self {
            Target::Staged(file, staging) => file.write_all(data).map_err(local(&staging.target)),
            Target::Stream(sink, name) => match (sink.write(data).await, name) {
                (Err(Failure::Output(error)), Some(name)) => Err(local(name)(error)),
                (written, _) => written,
            },
        }
    }

    /// Moves the complete copy into place.
    fn commit(self, received: Received) -> Result<(), Failure> {
        let Target::Staged(mut file, staging) = self else { return Ok(()) };
        let path = staging.target.clone();
        file.flush().and_then(|()| install(staging, received)).map_err(local(&path))
    }
}

/// Returns the header and the data that arrived with it; None if the script failed before it printed anything.
async fn read_header(out: &SessionFile) -> Result<Option<(Header, Bytes)>, Failure> {
    let mut line = Vec::new();
    while line.len() <= HEADER_BYTES_MAX {
        let mut data = out.read().await?;
        if data.is_empty() {
            return Ok(None);
        }
        let end = data.iter().position(|byte| *byte == b'\n');
        line.extend_from_slice(&data.split_to(end.map_or(data.len(), |end| end + 1)));
        if end.is_some() {
            return Ok(Some((Header::parse(&line).ok_or_else(malformed)?, data)));
        }
    }
    Err(malformed())
}

impl Header {
    fn parse(line: &[u8]) -> Option<Header> {
        let (kind, mode) = std::str::from_utf8(line).ok()?.trim_end().split_once(' ')?;
        let mode = u32::from_str_radix(mode, 8).ok()? & DOWNLOAD_BITS;
        matches!(kind, "file" | "directory").then_some(Header { is_directory: kind == "directory", mode })
    }
}

fn install(staging: Staging, received: Received) -> io::Result<()> {
    let tree = staging.tree();
    let unpack_with = |attributes| {
        fs::create_dir(&tree)?;
        unpack(BufReader::new(File::open(staging.received())?), &tree, attributes, &warn)
    };
    let Received::Plain(header) = received else {
        let attributes = Attributes::Ordinary { has_owners: rustix::process::geteuid().is_root() };
        let unpacked = unpack_with(attributes)?;
        return staging.install(unpacked, attributes);
    };
    if header.is_directory {
        unpack_with(Attributes::OfTarget)?;
        fs::set_permissions(&tree, Permissions::from_mode(header.mode | 0o700))?;
        return merge(&tree, &staging.target, Attributes::OfTarget);
    }
    if staging.target.as_os_str().as_bytes().ends_with(b"/") {
        return Err(io::Error::new(io::ErrorKind::NotFound, "no such directory"));
    }
    fs::set_permissions(staging.received(), Permissions::from_mode(header.mode))?;
    merge(&staging.received(), &staging.target, Attributes::OfTarget)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_carries_permission_bits_only() {
        assert_eq!(Header::parse(b"file 4755\n"), Some(Header { is_directory: false, mode: 0o755 }));
        assert_eq!(Header::parse(b"directory 1777\n"), Some(Header { is_directory: true, mode: 0o755 }));
        for line in [&b"\n"[..], b"file\n", b"file 9\n", b"link 777\n", b"\xff 644\n"] {
            assert_eq!(Header::parse(line), None);
        }
    }
}
