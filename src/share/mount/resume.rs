//! Brings a share up to date on a new connection, whose server knows neither its directories nor its open files.

use std::collections::HashSet;
use std::path::PathBuf;

use fuser::Errno;

use super::files::Files;
use super::link::Recipient;
use super::replica::{Inode, Replica};
use crate::protocol::{FileId, Handle, ROOT, Request, Time};

/// A file that the last server had open, or that has lost something, as it was before this connection.
struct UsedFile {
    id: FileId,
    /// Empty if it had no name.
    path: PathBuf,
    size_and_time: (u64, Time),
    /// The user must hear of it, even if it is gone by now.
    has_unreported_loss: bool,
    /// Each with whether it writes.
    opens: Vec<(Handle, bool)>,
}

/// Returns the files that programs cannot go on using as they were. Requests wait until this has ended.
pub(super) fn resume(files: &Files) -> Result<Vec<PathBuf>, Errno> {
    let used = forget_last_server(&mut files.link.state().replica);
    list_again(files)?;
    for file in &used {
        open_again(files, file)?;
    }
    files.link.end_outage();
    files.link.wait_for_invalidations()?;
    let mut harmed = Vec::new();
    for file in used {
        let has_new_loss = files.inode(file.id).is_ok_and(|mut inode| std::mem::take(&mut inode.has_unreported_loss));
        if file.has_unreported_loss || has_new_loss {
            harmed.push(file.path);
        }
    }
    Ok(harmed)
}

fn forget_last_server(replica: &mut Replica) -> Vec<UsedFile> {
    let mut used = Vec::new();
    for inode in replica.inodes_mut() {
        inode.is_outdated = inode.entries.is_some();
        let opens = sort_out_opens(inode);
        if inode.has_unreported_loss || !opens.is_empty() {
            used.push(UsedFile {
                id: inode.attributes.id,
                path: PathBuf::new(),
                size_and_time: size_and_time(inode),
                has_unreported_loss: inode.has_unreported_loss,
                opens,
            });
        }
    }
    for file in &mut used {
        let name = replica.get(file.id).ok().and_then(|inode| inode.names.last());
        file.path = name.and_then(|name| replica.path(name)).unwrap_or_default();
    }
    used
}

/// Returns those that the new server is to have.
fn sort_out_opens(inode: &mut Inode) -> Vec<(Handle, bool)> {
    let mut kept = Vec::new();
    let mut locked = Vec::new();
    for (handle, open) in inode.opens.iter_mut().filter(|(_, open)| open.is_held) {
        if open.pinned.take().is_some() {
            open.is_held = false;
        } else if open.lock_holders.is_empty() {
            kept.push((*handle, open.writes));
        } else {
            locked.push(*handle);
        }
    }
    // Another program may have had the lock meanwhile, so this one must not go on as its holder.
    locked.into_iter().for_each(|handle| inode.lose_open(handle));
    kept
}

/// Takes one round trip for each level, because the server finds a directory through its parent.
fn list_again(files: &Files) -> Result<(), Errno> {
    let mut seen = HashSet::from([ROOT]);
    let mut level = vec![ROOT];
    let is_outdated = |dir: &FileId| files.inode(*dir).is_ok_and(|inode| inode.is_outdated);
    while !level.is_empty() {
        // The listing of a parent may have had this directory too.
        let outdated = Vec::from_iter(level.iter().copied().filter(is_outdated));
        let requests = Vec::from_iter(outdated.iter().flat_map(|dir| files.target(*dir, None)).map(Request::List));
        let first = files.link.send(&requests, Recipient::Nobody)?;
        drop(files.link.wait_for(first + requests.len() as u64 - 1)?);
        if files.link.is_lost() {
            return Err(Errno::ENOTCONN);
        }
        let failed = Vec::from_iter(outdated.into_iter().filter(is_outdated));
        let replica = &mut files.link.state().replica;
        failed.into_iter().for_each(|dir| forget_listing(replica, dir));
        level = Vec::from_iter(level.iter().flat_map(|dir| entered_directories(replica, *dir)));
        level.retain(|dir| seen.insert(*dir));
    }
    Ok(())
}

fn entered_directories(replica: &Replica, parent: FileId) -> Vec<FileId> {
    let Ok(Inode { entries: Some(entries), .. }) = replica.get(parent) else { return Vec::new() };
    entries.values().copied().filter(|id| replica.get(*id).is_ok_and(|inode| inode.entries.is_some())).collect()
}

/// For a directory that has just gone, or has become unreadable. Its next use asks again.
fn forget_listing(replica: &mut Replica, dir: FileId) {
    replica.add_listing(dir, Vec::new(), true);
    if let Ok(inode) = replica.get_mut(dir) {
        inode.entries = None;
        inode.is_listed = false;
    }
}

fn open_again(files: &Files, file: &UsedFile) -> Result<(), Errno> {
    // A guest that has returned to saved memory would overwrite newer data from its old offset.
    let is_changed_by_another =
        files.inode(file.id).is_ok_and(|inode| !inode.has_lost_write && size_and_time(&inode) != file.size_and_time);
    for &(handle, writes) in &file.opens {
        let is_lost = if writes && is_changed_by_another {
            true
        } else {
            match files.open_on_server(file.id, handle, writes) {
                Err(Errno::ENOTCONN) => return Err(Errno::ENOTCONN),
                // It has been deleted or replaced.
                outcome => outcome.is_err(),
            }
        };
        if is_lost && let Ok(mut inode) = files.inode(file.id) {
            inode.lose_open(handle);
        }
    }
    Ok(())
}

fn size_and_time(inode: &Inode) -> (u64, Time) {
    (inode.attributes.size, inode.attributes.modified)
}
