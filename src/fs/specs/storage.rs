//! The lines of storages, volumes and backup plans. They name secrets, and have no data.

use super::line::{Commands, Line, unexpected};
use crate::core::table::RequestContext;
use blixard_engine_state::backup::PlanSpec;
use blixard_engine_state::storage::{CephSpec, name_of};
use blixard_engine_state::{
    AccessTarget, Command, Conditions, Permission, PlanId, PlanVerb, State, StorageVerb, VolumeChanges, VolumeId,
    VolumeVerb,
};
use blixard_fs_tree::OpenMode;
use blixard_text::Refusal;

pub(super) fn print_storage(state: &State, number: u64) -> Option<String> {
    let mut text = String::new();
    CephSpec::ATTRIBUTES.print(&state.storages.get(number)?.spec, &mut text).ok()?;
    Some(text)
}

pub(super) fn storage(request: &RequestContext<'_>, line: &Line) -> Result<Commands, Refusal> {
    let new = crate::storage::new(request, &line.attrs, OpenMode::default())?;
    let Some(old) = request.state.storages.named(&line.name) else { return Ok(new.into()) };
    let Command::Storage { name, verb: StorageVerb::New(given) } = new else { return unexpected(&new) };
    let mut wanted = CephSpec::default();
    CephSpec::ATTRIBUTES.apply(&mut wanted, &given);
    let verb = StorageVerb::Set(CephSpec::ATTRIBUTES.changes_between(&old.spec, &wanted)?);
    Ok(Command::Storage { name, verb }.into())
}

pub(super) fn print_plan(state: &State, id: u64) -> Option<String> {
    Some(state.plans.get(PlanId(id))?.spec.to_string())
}

pub(super) fn plan(request: &RequestContext<'_>, line: &Line) -> Result<Commands, Refusal> {
    let new = crate::plans::new(request, &line.attrs, OpenMode::default())?;
    let Ok(old) = request.state.plans.named(&line.name) else { return Ok(new.into()) };
    let Command::Plan { name, verb: PlanVerb::New(given) } = new else { return unexpected(&new) };
    // The default is the node that the file is applied through, which must not move the plan.
    let mut wanted = PlanSpec { node: old.spec.node.clone(), ..PlanSpec::default() };
    PlanSpec::ATTRIBUTES.apply(&mut wanted, &given);
    let verb = PlanVerb::Set(PlanSpec::ATTRIBUTES.changes_between(&old.spec, &wanted)?.into());
    Ok(Command::Plan { name, verb }.into())
}

pub(super) fn print_volume(state: &State, id: u64) -> Option<String> {
    let volume = state.volumes.get(VolumeId(id))?;
    let attributes = VolumeChanges {
        bytes: Some(volume.settings.bytes),
        added_bytes: None,
        iops: Some(volume.settings.iops).filter(|limit| *limit > 0),
        bandwidth: Some(volume.settings.bandwidth).filter(|limit| *limit > 0),
        backup: volume.settings.skips_backups.then_some(false),
        protect: volume.is_protected.then_some(true),
        storage: Some(name_of(volume.shared_storage.as_deref()).to_owned()),
        owner: Some(volume.owner.to_string()),
    };
    Some(attributes.to_string().trim_start().to_owned())
}

/// `image=` and `from=` matter only for a volume that does not exist yet.
pub(super) fn volume(request: &RequestContext<'_>, line: &Line) -> Result<Commands, Refusal> {
    if line.value("data").is_some() || line.value("size").is_some_and(|size| size.starts_with('+')) {
        return Err(Refusal::invalid("invalid volume: a spec file takes neither data= nor size=+SIZE"));
    }
    let Some(old) = request.state.volumes.named(&line.name) else {
        return Ok(crate::volumes::attrs::new(request, &line.attrs, OpenMode::default())?.into());
    };
    let given = crate::volumes::attrs::changes(&crate::volumes::attrs::checked(&line.attrs)?)?;
    let is_of_admin = request.state.may(&old.owner, AccessTarget::Cluster, Permission::Administer);
    if given.owner.is_none() && *old.owner != request.caller.user && !is_of_admin {
        return Err(Refusal::exists(format!(
            "volume '{}' exists, and is another user's; add owner={} to change it",
            old.name, old.owner
        )));
    }
    let current = name_of(old.shared_storage.as_deref());
    if let Some(wanted) = given.storage.as_ref().filter(|wanted| *wanted != current) {
        return Err(Refusal::invalid(format!(
            "invalid storage={wanted}: the volume is on '{current}'; use 'move' first"
        )));
    }
    let changes = VolumeChanges {
        iops: given.iops.or(Some(0)),
        bandwidth: given.bandwidth.or(Some(0)),
        backup: given.backup.or(Some(true)),
        storage: None,
        ..given
    };
    Ok(Command::Volume { volume: old.id, verb: VolumeVerb::Set(changes), conditions: Conditions::default() }.into())
}
