//! The inodes of the mount of `blixard dump`.
//!
//! An inode belongs to a version's identity and not to its name, which can pass to other data. So an inode never
//! changes, and each directory of a version is listed once. Only a look inside a version starts a reader.

use super::blocks::{BLOCK_BYTES, Blocks};
use super::client::DumpClient;
use super::contents::{Contents, Fetched};
use super::links::confine;
use blixard_api::dump::{DIRECTORY, Entry, LATEST, LINK, REGULAR, SMALL_FILE_BYTES_MAX, Version, escape, unescape};
use blixard_command::failure::{Failure, explained};
use blixard_command::output::warn;
use blixard_command::warnings::warn_once;
use blixard_fs_fuse::{Attributes, LookupEntry, ROOT_INODE};
use blixard_fs_tree::gone;
use blixard_text::{Code, Refusal};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Nodes stay until the unmount, at about 200 bytes each.
const NODES_MAX: usize = 10_000_000;

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Place {
    Root,
    Snapshots,
    Backups,
    /// With an escaped path, which is empty for the version's root.
    File {
        version: Arc<str>,
        path: String,
    },
    Link(String),
}

/// The inode of each entry, by its name.
pub(super) type Children = Arc<Vec<(String, u64)>>;

#[derive(Clone)]
pub(super) struct Node {
    pub(super) place: Place,
    pub(super) parent: u64,
    pub(super) attributes: Attributes,
    pub(super) children: Option<Children>,
}

type Found = BTreeMap<String, (Place, Attributes)>;

pub(super) struct Nodes {
    contents: Contents,
    blocks: Blocks,
    subject: String,
    /// By inode, from 1.
    all: Mutex<Vec<Node>>,
    /// The inode of each link to a backup, by its target.
    links: Mutex<BTreeMap<String, u64>>,
}

fn own_attributes(file_type: u32, created_ms: u64) -> Attributes {
    let (uid, gid) = (rustix::process::getuid().as_raw(), rustix::process::getgid().as_raw());
    let modified = Duration::from_millis(created_ms);
    Attributes { inode: ROOT_INODE, mode: file_type | 0o755, links: 1, uid, gid, size: 0, modified }
}

/// A name that is not UTF-8 stays escaped.
fn local_name(escaped: &str) -> String {
    String::from_utf8(unescape(escaped)).unwrap_or_else(|_| escaped.to_owned())
}

impl Nodes {
    pub(super) fn new(client: DumpClient, subject: String) -> Nodes {
        let root =
            Node { place: Place::Root, parent: ROOT_INODE, attributes: own_attributes(DIRECTORY, 0), children: None };
        let (contents, all) = (Contents::new(client), Mutex::new(vec![root]));
        Nodes { contents, blocks: Blocks::default(), subject, all, links: Mutex::default() }
    }

    pub(super) fn get(&self, inode: u64) -> Result<Node, Refusal> {
        self.all.lock().get(inode.wrapping_sub(1) as usize).cloned().ok_or_else(gone)
    }

    /// Lists a directory, and returns true if its entries never change.
    pub(super) async fn open_directory(&self, inode: u64) -> Result<bool, Refusal> {
        let node = self.get(inode)?;
        let is_fixed = !matches!(node.place, Place::Snapshots | Place::Backups);
        if !is_fixed || node.children.is_none() {
            self.list(inode, None).await?;
        }
        Ok(is_fixed)
    }

    pub(super) async fn lookup(&self, directory: u64, name: &str) -> Result<LookupEntry, Refusal> {
        let Node { place, children, .. } = self.get(directory)?;
        let known = children.as_ref().and_then(|children| find(children, name));
        let is_fixed = !matches!(place, Place::Snapshots | Place::Backups);
        let inode = match place {
            _ if is_fixed && children.is_some() => known,
            Place::Backups if known.is_some() && name != LATEST => known,
            Place::Backups => self.find_backup(directory, name).await?,
            // A snapshot's name may have passed to other data.
            _ => find(&self.list(directory, Some(name)).await?, name),
        };
        Ok(LookupEntry { attributes: self.get(inode.ok_or_else(gone)?)?.attributes, cacheable: is_fixed })
    }

    /// `latest` and the start of a time are links to the backup that they mean now.
    async fn find_backup(&self, directory: u64, name: &str) -> Result<Option<u64>, Refusal> {
        // Shells and git look for names of their own.
        if name != LATEST && !name.starts_with(|first: char| first.is_ascii_digit()) {
            return Ok(None);
        }
        let version = match self.contents.client.resolve(&format!("{}@{name}", self.subject)).await {
            Ok(version) => version,
            Err(failure) if failure.is_refused_with(Code::NotFound) || matches!(failure, Failure::Vm(_)) => {
                warn_once(failure.to_string());
                return Ok(None);
            }
            Err(failure) => return self.reported(async { Err(failure) }).await,
        };
        version.warnings.iter().for_each(warn_once);
        if version.name == name {
            return Ok(find(&self.list(directory, None).await?, name));
        }
        let (place, attributes) = link_to(&version);
        let mut links = self.links.lock();
        let inode =
            links.entry(version.name).or_insert_with(|| add(&mut self.all.lock(), directory, place, attributes));
        Ok(Some(*inode))
    }

    /// `wanted` is the name that is being looked up.
    async fn list(&self, inode: u64, wanted: Option<&str>) -> Result<Children, Refusal> {
        let (client, mut found, mut fetched) = (&self.contents.client, Found::new(), Vec::new());
        match self.get(inode)?.place {
            Place::Root => {
                found.insert("snapshots".to_owned(), (Place::Snapshots, own_attributes(DIRECTORY, 0)));
                found.insert("backups".to_owned(), (Place::Backups, own_attributes(DIRECTORY, 0)));
            }
            Place::Snapshots => {
                found.extend(self.reported(client.snapshots(&self.subject)).await?.iter().map(of_version))
            }
            Place::Backups => {
                let (backups, is_complete) = self.reported(client.backups(&self.subject)).await?;
                found.extend(backups.iter().map(of_version));
                // This entry only lists the name. A lookup resolves it again.
                found.extend(backups.last().filter(|_| is_complete).map(|last| (LATEST.to_owned(), link_to(last))));
            }
            Place::File { version, path } => {
                let wanted = wanted.map(|name| escape(name.as_bytes()));
                fetched = self.reported(self.contents.list(&version, &path, wanted.as_deref())).await?;
                found.extend(fetched.iter().filter_map(|(entry, _)| of_entry(&version, &path, entry)));
            }
            Place::Link(_) => {}
        }
        let children = self.store(inode, found)?;
        self.keep_contents(&children, fetched);
        Ok(children)
    }

    /// An entry that was there before keeps its inode, and with that its own entries.
    fn store(&self, parent: u64, found: Found) -> Result<Children, Refusal> {
        let mut all = self.all.lock();
        if all.len() + found.len() > NODES_MAX {
            warn(format!("this mount has listed {NODES_MAX} files; mount it again for more"));
            return Err(Refusal::fault(""));
        }
        let before = all.get(parent as usize - 1).and_then(|node| node.children.clone()).unwrap_or_default();
        let mut children = Vec::new();
        for (name, (place, attributes)) in found {
            let is_same = |inode: &u64| all.get(*inode as usize - 1).is_some_and(|node| node.place == place);
            let inode = find(&before, &name).filter(is_same);
            children.push((name, inode.unwrap_or_else(|| add(&mut all, parent, place, attributes))));
        }
        let node = all.get_mut(parent as usize - 1).ok_or_else(gone)?;
        Ok(node.children.insert(Arc::new(children)).clone())
    }

    fn keep_contents(&self, children: &Children, fetched: Vec<Fetched>) {
        for (entry, contents) in fetched {
            let node = find(children, &local_name(&entry.name)).and_then(|inode| self.get(inode).ok());
            // A name that is not UTF-8 may look like another one.
            let is_same = |node: &Node| {
                let has_name =
                    matches!(&node.place, Place::File { path, .. } if path.rsplit('/').next() == Some(&entry.name));
                has_name && node.attributes.size == entry.size && entry.size <= SMALL_FILE_BYTES_MAX
            };
            if let (Some(node), Some(contents)) = (node.filter(is_same), contents) {
                let _is_being_read = self.blocks.cell(node.attributes.inode, 0, entry.size).set(contents);
            }
        }
    }

    pub(super) async fn read(&self, inode: u64, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        let node = self.get(inode)?;
        let Place::File { version, path } = &node.place else { return Err(gone()) };
        let size = node.attributes.size;
        if size <= SMALL_FILE_BYTES_MAX && offset == 0 {
            self.contents.count_small_file(version);
            if !self.blocks.cell(inode, 0, size).initialized() {
                let (directory, name) = path.rsplit_once('/').unwrap_or_default();
                let fetched = self.contents.read_ahead(version, directory, name).await;
                self.keep_contents(&self.get(node.parent)?.children.unwrap_or_default(), fetched);
            }
        }
        let end = size.min(offset.saturating_add(count as u64));
        let mut data = Vec::new();
        let mut position = offset;
        while position < end {
            let start = position - position % BLOCK_BYTES;
            let length = BLOCK_BYTES.min(size - start);
            let cell = self.blocks.cell(inode, start, length);
            let block =
                cell.get_or_try_init(|| self.reported(self.contents.read(version, path, start, length))).await?;
            let block_end = end.min(start + length);
            data.extend_from_slice(&block.slice((position - start) as usize..(block_end - start) as usize));
            position = block_end;
        }
        Ok(data.into())
    }

    /// A program gets only an errno, so the reason goes to this command's standard error.
    async fn reported<T>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Refusal> {
        explained(self.contents.client.cluster(), work).await.map_err(|failure| {
            warn(failure.to_string());
            // Programs take ENOENT for a file that was deleted meanwhile, and go on.
            let kept = [Code::Denied, Code::Unsupported, Code::OverQuota];
            Refusal::new(kept.into_iter().find(|code| failure.is_refused_with(*code)).unwrap_or(Code::Fault), "")
        })
    }
}

/// Returns the new inode.
fn add(all: &mut Vec<Node>, parent: u64, place: Place, attributes: Attributes) -> u64 {
    let inode = all.len() as u64 + 1;
    all.push(Node { place, parent, attributes: Attributes { inode, ..attributes }, children: None });
    inode
}

fn of_version(version: &Version) -> (String, (Place, Attributes)) {
    let place = Place::File { version: version.version.as_str().into(), path: String::new() };
    (version.name.clone(), (place, own_attributes(DIRECTORY, version.created_ms)))
}

fn link_to(backup: &Version) -> (Place, Attributes) {
    let attributes = Attributes { size: backup.name.len() as u64, ..own_attributes(LINK, backup.created_ms) };
    (Place::Link(backup.name.clone()), attributes)
}

fn find(children: &Children, name: &str) -> Option<u64> {
    let index = children.binary_search_by(|(other, _)| other.as_str().cmp(name)).ok()?;
    Some(children.get(index)?.1)
}

/// None for a device, a socket or a named pipe, and for a name that no file can have.
fn of_entry(version: &Arc<str>, directory: &str, entry: &Entry) -> Option<(String, (Place, Attributes))> {
    let name = local_name(&entry.name);
    if matches!(name.as_str(), "" | "." | "..") || name.contains(['/', '\0']) {
        return None;
    }
    let file = || Place::File { version: version.clone(), path: format!("{directory}/{}", entry.name) };
    let (place, size) = match (entry.file_type(), &entry.target) {
        (DIRECTORY | REGULAR, _) => (file(), entry.size),
        (LINK, Some(target)) => {
            let target = Vec::from_iter(target.split('/').map(local_name)).join("/");
            let target = confine(&target, directory.matches('/').count());
            let size = target.len() as u64;
            (Place::Link(target), size)
        }
        _ => return None,
    };
    let modified = Duration::from_secs(entry.mtime.try_into().unwrap_or_default());
    let Entry { mode, uid, gid, .. } = *entry;
    Some((name, (place, Attributes { inode: 0, mode, links: 1, uid, gid, size, modified })))
}
