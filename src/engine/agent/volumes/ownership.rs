//! Decides whose volume a copy is, and whether the log allows its deletion. Pure.

use super::ready_snapshots;
use blixard_engine_state::{ActualState, Contents, NodeId, State, Vm, VmId, VmIdentity};
use blixard_engine_volumes::{Data, LABEL_FILE, Label, Labelled, Layout, VolumeRef};

/// What this node finds in the place of a VM's volume.
#[derive(Debug)]
pub(crate) struct LocalCopy {
    pub(crate) label: Labelled,
    /// The creation marker exists.
    pub(crate) was_created: bool,
    pub(crate) data: Data,
}

/// What that means for the VM. The texts are for its user.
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

impl LocalCopy {
    pub(crate) fn is_of(&self, vm: &Vm) -> bool {
        match (&vm.volume.contents, self.label) {
            (Contents::Missing(_), _) => false,
            (Contents::Blank, Labelled::No | Labelled::Malformed) => false,
            // A start has created it, and has failed or not reported yet.
            (Contents::Blank, Labelled::As(label)) => Label { is_incoming: false, ..label } == Label::of(vm),
            // A shared volume has one copy, and its name identifies the VM.
            _ if vm.volume.shared_storage.is_some() => true,
            (_, Labelled::No) => true,
            (_, Labelled::Malformed) => false,
            (_, Labelled::As(label)) => label.matches(Label::of(vm), vm.volume.found_as),
        }
    }

    pub(crate) fn holding(&self, vm: &Vm, volume: &VolumeRef) -> Holding {
        let is_own = self.is_of(vm);
        let must_exist = match &vm.volume.contents {
            Contents::Present => true,
            Contents::Unconfirmed => is_own && self.was_created || ready_snapshots(vm).next().is_some(),
            Contents::Blank => false,
            Contents::Missing(_) if vm.volume.is_lost() => return Holding::Gone("its disk is missing".to_owned()),
            Contents::Missing(_) => false,
        };
        let directory = volume.location();
        let foreign = || format!("the disk in {directory} is not its own, according to {LABEL_FILE}");
        match &self.data {
            Data::Whole(layout) if is_own => Holding::Own(layout.clone()),
            Data::Incomplete(reason) if is_own => Holding::Gone(reason.clone()),
            Data::Absent if must_exist => {
                Holding::Gone(format!("its disk in {directory} is gone: is its file system mounted?"))
            }
            _ if must_exist => Holding::Gone(foreign()),
            Data::Whole(_) | Data::Incomplete(_) if vm.volume.contents == Contents::Unconfirmed => {
                Holding::Foreign(foreign())
            }
            _ => Holding::NotCreated,
        }
    }
}

/// True if the log says that the local copy with this label was deleted or replaced, or was never completed.
pub(super) fn is_obsolete(state: &State, node: NodeId, id: VmId, label: Labelled) -> bool {
    let vm = state.vms.get(id).filter(|vm| vm.has_local_disk());
    let is_deleted_here = |vm: &Vm| vm.actual == ActualState::Deleting && vm.disk_node() == Some(node);
    let label = match label {
        Labelled::As(label) => label,
        // A search has adopted it, and nothing has used it since.
        Labelled::No => return vm.is_some_and(|vm| is_deleted_here(vm) && vm.volume.contents == Contents::Present),
        Labelled::Malformed => return false,
    };
    let Some(vm) = vm.filter(|vm| vm.created.0 == label.vm_created) else {
        return state.deleted_volumes.contains(VmIdentity { id, created: label.vm_created }, label.disk);
    };
    let current = vm.volume.id;
    if label.disk.since != current.since {
        return is_deleted_here(vm) && Some(label.disk) == vm.volume.found_as;
    }
    let is_elsewhere = vm.disk_node().is_some_and(|holder| holder != node);
    vm.actual == ActualState::Deleting || is_elsewhere && label.is_superseded(current, state.seq())
}
