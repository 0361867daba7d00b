//! Decides whether a copy is a disk's own. Pure.

use blixard_engine_state::{Contents, Disk};
use blixard_engine_volumes::{Data, LABEL_FILE, Label, Labelled, Layout, VolumeRef};

/// What this node finds in the place of a disk.
#[derive(Debug)]
pub(crate) struct LocalCopy {
    pub(crate) label: Labelled,
    /// The creation marker exists.
    pub(crate) was_created: bool,
    pub(crate) data: Data,
}

/// What that means for the disk. The texts are for its user.
#[derive(Debug)]
pub(crate) enum Holding {
    Own(Layout),
    /// The next start creates it.
    NotCreated,
    /// The same, but another volume is in its place.
    Foreign(String),
    /// It was created, and is not here or not whole.
    Gone(String),
}

pub(super) fn is_own(disk: &Disk, label: Labelled) -> bool {
    match (&disk.contents, label) {
        (Contents::Missing(_), _) => false,
        (Contents::Blank, Labelled::No | Labelled::Malformed) => false,
        // A start has created it, and has failed or not reported yet.
        (Contents::Blank, Labelled::As(label)) => Label { is_incoming: false, ..label } == Label::of(disk),
        // A shared disk has one copy, and its name identifies it.
        _ if disk.storage.is_some() => true,
        (_, Labelled::No) => true,
        (_, Labelled::Malformed) => false,
        (_, Labelled::As(label)) => label.matches(Label::of(disk), disk.found_as),
    }
}

impl LocalCopy {
    pub(crate) fn holding(&self, disk: &Disk, volume: &VolumeRef) -> Holding {
        let is_own = is_own(disk, self.label);
        let subject = if disk.key.is_root() { "its disk" } else { &disk.name };
        let must_exist = match &disk.contents {
            Contents::Present => true,
            Contents::Unconfirmed => is_own && self.was_created || !disk.layers.is_empty(),
            Contents::Blank => false,
            Contents::Missing(search) if search.may_be_blank => false,
            Contents::Missing(_) => return Holding::Gone(format!("{subject} is missing")),
        };
        let directory = volume.location();
        let foreign = format!("the disk in {directory} is not its own, according to {LABEL_FILE}");
        match &self.data {
            Data::Whole(layout) if is_own => Holding::Own(layout.clone()),
            Data::Incomplete(reason) if is_own => Holding::Gone(reason.clone()),
            Data::Absent if must_exist => {
                Holding::Gone(format!("{subject} in {directory} is gone: is its file system mounted?"))
            }
            _ if must_exist => Holding::Gone(foreign),
            Data::Whole(_) | Data::Incomplete(_) if disk.contents == Contents::Unconfirmed => Holding::Foreign(foreign),
            _ => Holding::NotCreated,
        }
    }
}
