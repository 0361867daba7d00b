//! The commands of a reader: a VM that exists only to read the file systems of one snapshot or backup.
//!
//! `mount` runs first, and assembles the guest's own view of its files. The other commands read that view. The disks
//! are throw-away overlays, so journals are replayed and mount points can be created.

mod archive;
mod assemble;
pub(crate) mod container;
mod devices;
mod digest;
mod files;
mod fstab;
mod preparation;
mod view;

use blixard_api::dump::unescape;
use blixard_guest::session::READER_KERNEL_ARGUMENT;
use files::Selection;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use view::{ReadError, View};

/// Runs on a thread of the agent, because under emulation a new process costs more than most commands.
pub(super) fn run(command: &[String], output: File) -> Result<(), ReadError> {
    let kernel_arguments = std::fs::read_to_string("/proc/cmdline")?;
    if !kernel_arguments.split_whitespace().any(|word| word == READER_KERNEL_ARGUMENT) {
        return Err(io::Error::other("this VM is not a reader").into());
    }
    let path_of = |escaped: &str| PathBuf::from(OsString::from_vec(unescape(escaped)));
    let number = |text: &str| text.parse::<u64>().map_err(io::Error::other);
    match *Vec::from_iter(command.iter().map(String::as_str)) {
        ["prepare"] => Ok(preparation::prepare_template()?),
        ["mount", layout] => Ok(assemble::mount_all(&serde_json::from_str(layout).map_err(io::Error::other)?)?),
        ["stat", path] => files::stat(&View::load()?, &path_of(path), output),
        ["list", path] => files::list(&View::load()?, &path_of(path), Selection::NAMES, output),
        [kind @ ("list" | "files"), path, from, count] => {
            let selection = Selection { from, count: number(count)?, lists_all: kind == "list" };
            files::list(&View::load()?, &path_of(path), selection, output)
        }
        ["read", path, offset, length] => {
            files::read(&View::load()?, &path_of(path), number(offset)?, number(length)?, output)
        }
        ["tar", path, extent] => archive::plain(&View::load()?, &path_of(path), extent == "partial", output),
        ["tar", path, extent, "exact"] => archive::exact(&View::load()?, &path_of(path), extent == "partial", output),
        ["digests", path] => digest::print_tree(&View::load()?, &path_of(path), output),
        _ => Err(io::Error::other("this agent lacks the command; run 'blixard image import tiny' on the node").into()),
    }
}
