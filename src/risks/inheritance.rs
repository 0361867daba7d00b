//! What a user has from a deleted user of the same name. Objects and history rows belong to a name.

use blixard_engine_state::State;
use blixard_util::clock::HybridTime;

/// Such as `2 VMs, 1 volume and the history`. None if no deleted user had the name.
pub fn describe(state: &State, user: &str) -> Option<String> {
    let deleted = state.users.access(user)?.issued_from;
    if deleted == HybridTime::default() {
        return None;
    }
    let is_inherited = |owner: &str, created: HybridTime| owner == user && created <= deleted;
    let vms = state.vms.iter().filter(|vm| is_inherited(&vm.owner, vm.created));
    let volumes = state.volumes.iter().filter(|volume| is_inherited(&volume.owner, volume.created));
    let images = state.images.iter().filter(|image| {
        // A kernel image has no owner.
        image.import.as_ref().is_some_and(|import| is_inherited(&import.owner, image.created))
    });
    let jobs = state.jobs.iter().filter(|job| is_inherited(&job.owner, job.created));

    let mut objects = Vec::new();
    let counts = [(vms.count(), "VM"), (volumes.count(), "volume"), (images.count(), "image"), (jobs.count(), "job")];
    for (count, kind) in counts {
        match count {
            0 => {}
            1 => objects.push(format!("1 {kind}")),
            _ => objects.push(format!("{count} {kind}s")),
        }
    }
    if objects.is_empty() {
        return Some("the history".to_owned());
    }
    Some(format!("{} and the history", objects.join(", ")))
}
