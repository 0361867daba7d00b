//! Brings a share up to date on a new connection, whose server knows neither its directories nor its open files.

use std::collections::HashSet;
use std::path::PathBuf;

use fuser::Errno;

use super::files::Files;
use super::replica::{Inode, Replica};
use crate::protocol::{FileId, Handle, ROOT, Reply, Request, Time};

/// A file that the last server had open, or that has lost something, as it was before this connection.
struct UsedFile {
    id: FileId,
    /// Empty if it had no name.
    path: PathBuf,
    size_and_time: (u64, Time),
    size_being_set: Option<u64>,
    /// The user must hear of it, even if it is gone by now.
    has_unreported_loss: bool,
    unconfirmed: Vec<Request>,
    /// Each with whether it writes.
    opens: Vec<(Handle, bool)>,
}

/// Returns the files that programs cannot go on using as they were. Requests wait until this has ended.
pub(super) fn resume(files: &Files) -> Result<Vec<PathBuf>, Errno> {
    let mut used = forget_last_server(&mut files.link.state().replica);
    list_again(files)?;
    for file in &mut used {
        let found = read_back(files, file)?;
        let now = files.inode(file.id).map(|inode| size_and_time(&inode));
        let remaining = now.ok().and_then(|now| remaining_writes(file, now, &found));
        let is_changed_by_another = remaining.is_none();
        let is_complete = match remaining {
            Some(writes) => write_again(files, file.id, writes)?,
            None => file.unconfirmed.is_empty(),
        };
        if !is_complete {
            file.has_unreported_loss = true;
            files.link.state().replica.lose_unconfirmed_writes(file.id);
        }
        open_again(files, file, is_changed_by_another)?;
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
        if inode.has_unreported_loss || !inode.unconfirmed.is_empty() || !opens.is_empty() {
            used.push(UsedFile {
                id: inode.attributes.id,
                path: PathBuf::new(),
                size_and_time: size_and_time(inode),
                size_being_set: inode.size_being_set,
                has_unreported_loss: inode.has_unreported_loss,
                unconfirmed: inode.unconfirmed.clone().into(),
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
        files.link.call_all(&requests)?;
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

/// For each unconfirmed write, the data that the file has in its place.
fn read_back(files: &Files, file: &UsedFile) -> Result<Vec<Vec<u8>>, Errno> {
    let Ok(target) = files.target(file.id, None) else { return Ok(Vec::new()) };
    let mut reads = Vec::new();
    for (offset, data) in file.unconfirmed.iter().filter_map(extent) {
        reads.push(Request::Read { target: target.clone(), offset, count: data.len() as u32 });
    }
    let mut found = Vec::new();
    for reply in files.link.call_all(&reads)? {
        found.push(if let Ok(Reply::Data(data)) = reply { data.into_vec() } else { Vec::new() });
    }
    Ok(found)
}

/// Those of a file's unconfirmed writes that have not arrived. None if another program has changed the file, or this
/// guest has returned to saved memory: a write at an old offset would destroy newer data.
fn remaining_writes<'f>(file: &'f UsedFile, (size, time): (u64, Time), found: &[Vec<u8>]) -> Option<&'f [Request]> {
    let (old_size, old_time) = file.size_and_time;
    let writes = Vec::from_iter(file.unconfirmed.iter().filter_map(extent));
    // The server writes in order, so the writes that have arrived are the first ones.
    for count in (1..=writes.len()).rev() {
        let arrived = writes.get(..count)?;
        let ends = arrived.iter().map(|(offset, data)| offset + data.len() as u64);
        if ends.fold(old_size, u64::max) == size && is_result_of(arrived, found) {
            return file.unconfirmed.get(count..);
        }
    }
    let is_untouched = size == old_size && time == old_time;
    let has_own_attributes = file.size_being_set == Some(size);
    (is_untouched || has_own_attributes).then_some(&file.unconfirmed)
}

/// True if the file has the data of each write, except where a later one of them has replaced it.
fn is_result_of(writes: &[(u64, &[u8])], found: &[Vec<u8>]) -> bool {
    for (index, &(offset, data)) in writes.iter().enumerate() {
        let Some(found) = found.get(index).filter(|found| found.len() == data.len()) else { return false };
        if found == data {
            continue;
        }
        let later = writes.get(index + 1..).unwrap_or_default();
        for (position, (written, present)) in (offset..).zip(data.iter().zip(found)) {
            let covers = |&(start, data): &(u64, &[u8])| (start..start + data.len() as u64).contains(&position);
            if written != present && !later.iter().any(covers) {
                return false;
            }
        }
    }
    true
}

fn extent(request: &Request) -> Option<(u64, &[u8])> {
    let Request::Write { offset, data, .. } = request else { return None };
    Some((*offset, data))
}

/// False if one of them fails. Their own handles may have been closed since.
fn write_again(files: &Files, id: FileId, writes: &[Request]) -> Result<bool, Errno> {
    if !writes.is_empty() {
        let Ok(target) = files.target(id, None) else { return Ok(false) };
        let own = files.new_handle();
        let mut requests = vec![Request::Open { target, handle: own, writes: true }];
        for mut write in writes.iter().cloned() {
            if let Request::Write { handle, .. } = &mut write {
                *handle = own;
            }
            requests.push(write);
        }
        requests.push(Request::Close(own));
        if files.link.call_all(&requests)?.iter().any(Result::is_err) {
            return Ok(false);
        }
    }
    if let Ok(mut inode) = files.inode(id) {
        inode.unconfirmed.clear();
    }
    Ok(true)
}

fn open_again(files: &Files, file: &UsedFile, is_changed_by_another: bool) -> Result<(), Errno> {
    for &(handle, writes) in &file.opens {
        let mut is_open = false;
        // It has no target if it was deleted or replaced.
        if !(writes && is_changed_by_another)
            && let Ok(target) = files.target(file.id, None)
        {
            is_open = files.link.call_all(&[Request::Open { target, handle, writes }])?.iter().all(Result::is_ok);
        }
        let is_still_wanted = files.inode(file.id).is_ok_and(|inode| inode.opens.contains_key(&handle));
        if !is_still_wanted {
            files.close_on_server(handle);
        } else if !is_open && let Ok(mut inode) = files.inode(file.id) {
            inode.lose_open(handle);
        }
    }
    Ok(())
}

fn size_and_time(inode: &Inode) -> (u64, Time) {
    (inode.attributes.size, inode.attributes.modified)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_writes_that_have_not_arrived_are_repeated() {
        let time = |seconds| Time { seconds, nanoseconds: 0 };
        // A file of 10 bytes gets three writes of 2, of which so many are found in it.
        let remaining = |appends, first: u64, found, size, seconds| {
            let write = |offset| Request::Write { handle: 1, offset, appends, data: vec![0; 2].into() };
            let file = UsedFile {
                id: 2,
                path: PathBuf::new(),
                size_and_time: (10, time(0)),
                size_being_set: None,
                has_unreported_loss: false,
                unconfirmed: [first, first + 2, first + 4].map(write).into(),
                opens: Vec::new(),
            };
            let data = [0, 1, 2].map(|index| vec![u8::from(index >= found); 2]);
            remaining_writes(&file, (size, time(seconds)), &data).map(<[_]>::len)
        };
        for appends in [false, true] {
            assert_eq!(remaining(appends, 10, 0, 10, 0), Some(3));
            assert_eq!(remaining(appends, 10, 2, 14, 1), Some(1));
            assert_eq!(remaining(appends, 10, 3, 16, 1), Some(0));
            for foreign_size in [0, 10, 12, 100] {
                assert_eq!(remaining(appends, 10, 0, foreign_size, 1), None);
            }
            assert_eq!(remaining(appends, 10, 3, 100, 1), None, "it has grown since the guest's memory was saved");
        }
        assert_eq!([remaining(false, 8, 1, 10, 0), remaining(true, 8, 1, 10, 0)], [Some(2), Some(2)]);
        assert_eq!(remaining(false, 0, 1, 10, 1), Some(2), "the first has overwritten old data");
    }

    #[test]
    fn only_a_later_write_may_have_replaced_the_data_of_an_earlier_one() {
        let writes: [(u64, &[u8]); 2] = [(0, b"aa"), (1, b"bb")];
        assert!(is_result_of(&writes, &[b"ab".into(), b"bb".into()]));
        assert!(!is_result_of(&writes, &[b"Hb".into(), b"bb".into()]));
    }
}
