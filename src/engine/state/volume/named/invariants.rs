//! Invariants of named volumes and their attachments.

use crate::State;
use crate::support::check::check_all;

pub(crate) fn check_volumes(state: &State) -> Result<(), String> {
    for volume in state.volumes.iter() {
        let holders = state.vms.iter().filter(|vm| vm.devices.plug_of(volume.id).is_some());
        let invariants = [
            (holders.map(|vm| vm.id).eq(volume.vm), "only its VM has it plugged"),
            (volume.nodes().all(|node| state.nodes.contains(node)), "its nodes exist"),
            (volume.target().is_none_or(|to| volume.is_local() && volume.node != Some(to)), "it moves to another node"),
            (volume.contents.search().is_none() || volume.work.is_none(), "a missing volume has no work"),
            (volume.layers.is_sorted_by(|older, newer| older.id < newer.id), "its layers are ordered by id"),
        ];
        check_all(&invariants, || format!("{volume:?}"))?;
    }
    let mut plugged = state.vms.iter().flat_map(|vm| &vm.devices.plugs).filter_map(|plug| plug.volume());
    let invariants = [
        (plugged.all(|id| state.volumes.get(id).is_some()), "plugged volumes exist"),
        (state.volumes.are_indexes_right(), "the indexes match"),
    ];
    check_all(&invariants, || "volumes".to_owned())
}
