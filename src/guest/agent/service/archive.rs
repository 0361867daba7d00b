//! The guest's side of an exact copy. Warnings and the reason of a failure go to standard error.

use crate::account::Account;
use blixard_api::dump::unescape;
use blixard_copy::pack::{Format, Source};
use blixard_copy::{Attributes, Staging, unpack};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use std::cell::Cell;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

const BUFFER_BYTES: usize = 128 << 10;
/// The host reads them only at the end, so more could fill the stream and block the copy.
const WARNINGS_MAX: usize = 16;

pub(super) fn pack(path: &str, is_shallow: bool) -> io::Result<()> {
    let path = local_path(path);
    if is_shallow && path.is_dir() && !path.is_symlink() {
        return Err(io::Error::other(format!("{} is a directory; use -r", path.display())));
    }
    let output = BufWriter::with_capacity(BUFFER_BYTES, File::from(io::stdout().as_fd().try_clone_to_owned()?));
    let count = Cell::new(0);
    Source::new(&path, Format::Exact, &|warning| warn(&count, &warning)).pack(output).map_err(at(&path))
}

pub(super) fn install(path: &str, name: &str, keep: &str) -> io::Result<()> {
    let attributes = match keep {
        "all" => Attributes::All,
        _ => Attributes::Ordinary { has_owners: keep == "owners" },
    };
    // A client that dies causes SIGHUP, which must not leave the staging directory behind.
    let hangup = SigSet::from(Signal::SIGHUP);
    hangup.thread_block()?;
    let hangups = SignalFd::with_flags(&hangup, SfdFlags::SFD_NONBLOCK)?;

    let (path, name) = (local_path(path), PathBuf::from(OsString::from_vec(unescape(name))));
    let target = target_of(&path, &name)?;
    let is_nested = path.is_dir() && path.file_name() == Some(name.as_os_str()) && !target.exists();
    let staging = Staging::create(target.clone()).map_err(at(target.parent().unwrap_or(&target)))?;
    let _lock = staging.remove_abandoned()?;
    fs::create_dir(staging.tree())?;
    let mut input = BufReader::with_capacity(BUFFER_BYTES, File::from(io::stdin().as_fd().try_clone_to_owned()?));
    let count = Cell::new(0);
    let unpacked = unpack(&mut input, &staging.tree(), attributes, &|warning| warn(&count, &warning))?;
    // The end of the input commits the copy.
    io::copy(&mut input, &mut io::sink())?;
    if hangups.read_signal()?.is_some() {
        return Err(io::Error::other("the copy was abandoned"));
    }
    staging.install(unpacked, attributes).map_err(at(&target))?;
    if is_nested {
        let advice = "to replace the files of a directory, give its parent as the target";
        warn(&count, &format!("the copy is the new {}; {advice}", target.display()));
    }
    // What the user has put back must survive a kill of the VM.
    Ok(rustix::fs::syncfs(File::open(if target.is_dir() { &target } else { target.parent().unwrap_or(&target) })?)?)
}

/// The copy replaces a link of its name. Writing through the link would destroy a file that the user has not named.
fn target_of(path: &Path, name: &Path) -> io::Result<PathBuf> {
    let is_contents = name == Path::new(".");
    let text = path.as_os_str().as_bytes();
    if path.is_dir() {
        let directory = fs::canonicalize(path)?;
        return if is_contents { Ok(directory) } else { check_replaceable(directory.join(name)) };
    }
    if text.ends_with(b"/.") || (text.ends_with(b"/") && !is_contents) {
        let directory = path.components().as_path().display();
        return Err(io::Error::other(format!("{directory} is not a directory; create it, or copy a parent directory")));
    }
    check_replaceable(path.to_owned())
}

fn check_replaceable(target: PathBuf) -> io::Result<PathBuf> {
    if fs::metadata(&target).is_ok_and(|existing| !existing.is_dir() && !existing.is_file()) {
        return Err(io::Error::other(format!("{} is not a regular file", target.display())));
    }
    Ok(target)
}

/// The path is escaped, and may start with `~USER`.
fn local_path(path: &str) -> PathBuf {
    let (first, rest) = path.split_at(path.find('/').unwrap_or(path.len()));
    let home = first.strip_prefix('~').and_then(|user| Account::of(user).ok()).map(|account| account.home);
    let bytes = [home.map_or_else(|| unescape(first), String::into_bytes), unescape(rest)].concat();
    Path::new(".").join(OsString::from_vec(bytes))
}

fn warn(count: &Cell<usize>, warning: &str) {
    let earlier = count.replace(count.get() + 1);
    if earlier <= WARNINGS_MAX {
        let warning = if earlier < WARNINGS_MAX { warning } else { "further warnings are left out" };
        let _nowhere_else = writeln!(io::stderr(), "{warning}");
    }
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
