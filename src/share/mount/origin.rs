//! Which directory of which client a mount shows. A client names it `blixard@MACHINE:PATH`.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};

use blixard_util::mountinfo::{self, Mount};
use rustix::event::PollFlags;
use rustix::fs::{Mode, OFlags, openat};

use super::FS_TYPE;
use super::stream::EndSignal;
use crate::protocol::MountSpec;

#[derive(Clone, PartialEq)]
pub(super) struct Origin {
    /// `blixard@MACHINE`.
    pub(super) machine: String,
    path: PathBuf,
}

impl Origin {
    pub(super) fn of_share(spec: &MountSpec) -> io::Result<Origin> {
        let origin = spec.extras.origin.as_deref().and_then(Origin::parse);
        origin.ok_or_else(|| io::Error::other("the client has not named its directory"))
    }

    fn of_mount(mount: &Mount) -> Option<Origin> {
        let mut origin = Origin::parse(&mount.source)?;
        let mut names = mount.root.iter().skip(1);
        // The path follows the number of the share.
        names.next()?;
        origin.path.push("/");
        origin.path.extend(names);
        Some(origin)
    }

    fn parse(source: &str) -> Option<Origin> {
        let (machine, path) = source.split_once(':')?;
        Some(Origin { machine: machine.to_owned(), path: path.into() })
    }

    /// The source of the machine's [common file system](super::common).
    pub(super) fn common_source(&self) -> String {
        format!("{}:", self.machine)
    }

    /// The names in its path.
    pub(super) fn names(&self) -> impl Iterator<Item = &OsStr> {
        self.path.iter().skip(1)
    }

    pub(super) fn join(&self, below: &Path) -> Origin {
        Origin { machine: self.machine.clone(), path: self.path.join(below) }
    }

    /// The path from `base` to this one, if that contains it.
    pub(super) fn below(&self, base: &Origin) -> Option<&Path> {
        if self.machine != base.machine {
            return None;
        }
        self.path.strip_prefix(&base.path).ok()
    }
}

/// A mount of a share, or a bind mount of a part of one.
#[derive(Clone, PartialEq)]
pub(super) struct ShareMount {
    pub(super) point: PathBuf,
    pub(super) origin: Origin,
}

/// The mount table of a thread's namespace.
pub(super) struct MountTable(File);

impl MountTable {
    pub(super) fn open(proc: &File) -> io::Result<MountTable> {
        Ok(MountTable(openat(proc, "thread-self/mountinfo", OFlags::CLOEXEC, Mode::empty())?.into()))
    }

    pub(super) fn wait_for_change(&self, end: &EndSignal) -> io::Result<()> {
        end.wait_for(&self.0, PollFlags::PRI)
    }

    pub(super) fn shares(&mut self) -> io::Result<Vec<ShareMount>> {
        let mut text = Vec::new();
        self.0.rewind()?;
        self.0.read_to_end(&mut text)?;
        let mut shares = Vec::new();
        for mount in mountinfo::parse(&text) {
            if mount.fs_type == FS_TYPE
                && let Some(origin) = Origin::of_mount(&mount)
            {
                shares.push(ShareMount { point: mount.point, origin });
            }
        }
        Ok(shares)
    }
}
