//! Brings a share up to date on a new connection, whose server knows neither its directories nor its open files.

use std::collections::HashSet;
use std::path::PathBuf;

use fuser::Errno;

use super::files::Files;
use super::replica::Inode;
use crate::protocol::{FileId, Handle, Place, ROOT, Request};

/// A file that the last server had open, or that lacks data.
struct UsedFile {
    id: FileId,
    /// Its name at the loss.
    name: Option<Place>,
    /// Each with whether it writes.
    opens: Vec<(Handle, bool)>,
    is_harmed: bool,
}

/// Returns the files that programs cannot go on using as they were. Requests wait until this has ended.
pub(super) fn resume(files: &Files) -> Result<Vec<PathBuf>, Errno> {
    let mut used = Vec::new();
    for inode in files.link.state().replica.inodes_mut() {
        inode.is_outdated = inode.entries.is_some();
        used.extend(take_opens(inode));
    }
    list_again(files)?;
    let mut harmed = Vec::new();
    for file in used {
        let are_all_open = open_again(files, &file)?;
        if (file.is_harmed || !are_all_open)
            && let Some(name) = &file.name
        {
            harmed.extend(files.link.state().replica.path(name));
        }
    }
    files.link.end_outage();
    files.link.wait_for_invalidations()?;
    Ok(harmed)
}

fn take_opens(inode: &mut Inode) -> Option<UsedFile> {
    let mut opens = Vec::new();
    let mut is_harmed = inode.has_lost_write;
    for (handle, open) in &mut inode.opens {
        if !open.is_held {
            continue;
        }
        if open.pinned.take().is_some() {
            open.is_held = false;
        } else if !open.lock_holders.is_empty() {
            // Another program may have had the lock meanwhile, so this one must not go on as its holder.
            open.is_held = false;
            open.is_lost = true;
            is_harmed = true;
        } else {
            opens.push((*handle, open.writes));
        }
    }
    let name = inode.names.last().cloned();
    (is_harmed || !opens.is_empty()).then_some(UsedFile { id: inode.attributes.id, name, opens, is_harmed })
}

/// Parents come first, because the server finds a directory through them. Each listing also has some below it.
fn list_again(files: &Files) -> Result<(), Errno> {
    let mut seen = HashSet::from([ROOT]);
    let mut directories = vec![ROOT];
    while let Some(dir) = directories.pop() {
        if files.inode(dir).is_ok_and(|inode| inode.is_outdated) {
            match files.target(dir, None).and_then(|target| files.link.call(Request::List(target))) {
                Ok(_) => {}
                Err(Errno::ENOTCONN) => return Err(Errno::ENOTCONN),
                // It has just gone, or has become unreadable. Its next use asks again.
                Err(_) => forget_listing(files, dir),
            }
        }
        let replica = &files.link.state().replica;
        let Ok(Inode { entries: Some(entries), .. }) = replica.get(dir) else { continue };
        for &child in entries.values() {
            let has_entries = replica.get(child).is_ok_and(|inode| inode.entries.is_some());
            if has_entries && seen.insert(child) {
                directories.push(child);
            }
        }
    }
    Ok(())
}

fn forget_listing(files: &Files, dir: FileId) {
    let replica = &mut files.link.state().replica;
    replica.add_listing(dir, Vec::new(), true);
    if let Ok(inode) = replica.get_mut(dir) {
        inode.entries = None;
        inode.is_listed = false;
    }
}

/// False if one of its opens is lost, because the file has been deleted or replaced.
fn open_again(files: &Files, file: &UsedFile) -> Result<bool, Errno> {
    let mut are_all_open = true;
    for &(handle, writes) in &file.opens {
        match files.open_on_server(file.id, handle, writes) {
            Ok(()) => {}
            Err(Errno::ENOTCONN) => return Err(Errno::ENOTCONN),
            Err(_) => {
                let Ok(mut inode) = files.inode(file.id) else { continue };
                let Some(open) = inode.opens.get_mut(&handle) else { continue };
                open.is_held = false;
                open.is_lost = true;
                are_all_open = false;
            }
        }
    }
    Ok(are_all_open)
}
