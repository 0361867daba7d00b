//! Copies a file or a directory out of a guest. The guest is untrusted: it chooses neither the target's name nor any
//! mode bit beyond the permissions.

use super::Sink;
use super::merge::merge;
use super::paths::{Attributes, DOWNLOAD_BITS, GuestPath, VersionPath, copy_name, is_standard_stream, local};
use super::staging::Staging;
use super::unpack::unpack;
use crate::dump::DumpClient;
use blixard_api::dump::{DIRECTORY, escape};
use blixard_client::Cluster;
use blixard_client::internal::{DOWNLOAD_SCRIPT, Session, SessionFile};
use blixard_command::failure::Failure;
use blixard_command::output::warn;
use bytes::Bytes;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The longest first line of the script's output, in bytes.
const HEADER_BYTES_MAX: usize = 32;

/// The first line of the script's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Header {
    is_directory: bool,
    mode: u32,
}

pub(super) async fn download(client: &Cluster, source: &GuestPath, to: &Path, recursive: bool) -> Result<(), Failure> {
    let (sink, staging) = open_target(&source.name(), to)?;
    let recursive = recursive && staging.is_some();
    let session =
        Session::start_script(client, &source.vm, DOWNLOAD_SCRIPT, &[&source.path, &recursive.to_string()]).await?;
    let receive = async {
        let Some((header, rest)) = read_header(&session.out).await? else { return Ok(None) };
        if header.is_directory && !recursive {
            return Err(malformed());
        }
        let mut sink = sink;
        sink.write(&rest).await?;
        sink.copy_from(&session.out).await.map(|()| Some(header))
    };
    let (header, warning) = session.run_script(async { Ok(()) }, receive).await.map_err(|failure| match failure {
        Failure::Output(error) if !is_standard_stream(to) => local(to)(error),
        other => other,
    })?;
    warning.iter().for_each(warn);
    let header = header.ok_or_else(malformed)?;
    staging.map_or(Ok(()), |staging| commit(&staging, header).map_err(local(&staging.target)))
}

/// The same from a snapshot or a backup. What cannot be read of a directory fails the command after the rest is copied.
pub(super) async fn download_version(
    dump: &DumpClient,
    source: &VersionPath,
    to: &Path,
    recursive: bool,
) -> Result<(), Failure> {
    let (version, path) = (&source.version, escape(source.path.as_os_str().as_bytes()));
    let (mut sink, staging) = open_target(copy_name(&source.path), to)?;
    let entry = dump.stat(version, &path).await?;
    if let Some(warning) = &entry.warning {
        warn(blixard_text::one_line(warning));
    }
    let header = Header { is_directory: entry.file_type() == DIRECTORY, mode: entry.mode & DOWNLOAD_BITS };
    let mut answer = match header.is_directory {
        false => dump.ask_about("read", version, &path, "").await?,
        true if recursive && staging.is_some() => dump.ask_about("tar", version, &path, "partial=yes").await?,
        true => return Err(Failure::GuestAccess(format!("{version}:{path} is a directory; use -r and a local name"))),
    };
    while let Some(data) = answer.next().await? {
        sink.write(&data).await.map_err(|failure| match failure {
            Failure::Output(error) if !is_standard_stream(to) => local(to)(error),
            other => other,
        })?;
    }
    staging.map_or(Ok(()), |staging| commit(&staging, header).map_err(local(&staging.target)))?;
    if entry.problems_below.is_empty() {
        return Ok(());
    }
    let problems = entry.problems_below.join("; ");
    Err(Failure::GuestAccess(format!("the copy is incomplete: {}", blixard_text::one_line(&problems))))
}

fn malformed() -> Failure {
    Failure::GuestAccess("the guest sent a malformed reply; nothing was copied".to_owned())
}

/// Opens the file that receives the data. Standard output, devices and named pipes are written directly.
fn open_target(name: &OsStr, to: &Path) -> Result<(Sink, Option<Staging>), Failure> {
    if is_standard_stream(to) {
        return Ok((Sink::new(io::stdout())?, None));
    }
    let target = if to.is_dir() {
        to.join(name)
    } else if to.is_symlink() && to.is_file() {
        // Follow only a link that the user has named. An earlier `cp -r` may have brought others from the guest.
        fs::canonicalize(to).map_err(local(to))?
    } else {
        to.to_owned()
    };
    let existing = if target == to { fs::metadata(&target) } else { fs::symlink_metadata(&target) };
    let open = || match existing {
        Ok(existing) if !existing.is_file() && !existing.is_dir() && !existing.is_symlink() => {
            Ok((File::options().write(true).open(&target)?, None))
        }
        _ => {
            let staging = Staging::create(target.clone())?;
            Ok((File::create_new(staging.received())?, Some(staging)))
        }
    };
    let (file, staging) = open().map_err(local(&target))?;
    Ok((Sink::new(file)?, staging))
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

/// Moves the complete copy into place.
fn commit(staging: &Staging, header: Header) -> io::Result<()> {
    if header.is_directory {
        let tree = staging.tree();
        fs::create_dir(&tree)?;
        unpack(BufReader::new(File::open(staging.received())?), &tree, Attributes::OfTarget)?;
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
