//! Restores the VM or volume that has been chosen, in its place or as a copy.

use super::arguments::RestoreVm;
use super::replace;
use super::write_vm::restore_vm;
use crate::catalog::{Catalog, SavedDisk};
use crate::source::{Source, Wanted};
use crate::store::{ChunkSet, Store};
use crate::verify::verify_chunks;
use crate::{detached, explained, vms, volumes};
use blixard_client::{Cluster, view};
use blixard_command::failure::Failure;
use blixard_command::output::print;
use blixard_command::progress::with_spinner;
use blixard_command::text::parse_name;

pub(super) async fn restore(
    client: &Cluster,
    store: &Store,
    catalog: &Catalog,
    arguments: &RestoreVm,
    chosen: &SavedDisk,
    wanted: Wanted,
) -> Result<(), Failure> {
    let cluster = &catalog.cluster;
    let is_copy = arguments.trial || arguments.name.as_ref().is_some_and(|name| *name != chosen.subject);
    let lacks_data = |vm: &&view::Vm| vms::lacks_disk(vm) || cluster.missing_volumes_of(vm).next().is_some();
    let filled = if is_copy || arguments.replace { None } else { cluster.vms.get(&chosen.identity).filter(lacks_data) };
    let mut source = Source::new(store, catalog, chosen, wanted, filled)?;
    if chosen.volume.is_some() {
        return restore_volume(client, store, arguments, &source).await;
    }
    if let Some(vm) = filled
        && !vms::lacks_disk(vm)
        && source.volumes.is_empty()
    {
        return check_has_volumes(client, &vm.id.to_string()).await;
    }
    if wanted == Wanted::Newest
        && let Ok(name) = parse_name(&chosen.subject)
    {
        source.manifest.name = Some(name);
    }
    let id = restore_vm(client, store, arguments, &source).await?;
    print(format!("{id}\n").as_bytes())?;
    if arguments.missing { Ok(()) } else { check_has_volumes(client, &id).await }
}

async fn check_has_volumes(client: &Cluster, id: &str) -> Result<(), Failure> {
    let mut names = Vec::new();
    let vm = client.vm(id).view().await?;
    let label = vm.label();
    for attachment in vm.volumes {
        if let Ok(Some(volume)) = volumes::find(client, &attachment.name).await
            && (volumes::is_missing(&volume) || volumes::is_blank(&volume))
        {
            names.push(volume.name);
        }
    }
    if names.is_empty() {
        return Ok(());
    }
    Err(Failure::Vm(format!(
        "VM {label} still lacks these volumes: {}; try each with --backup volume_NAME",
        names.join(", ")
    )))
}

async fn restore_volume(
    client: &Cluster,
    store: &Store,
    arguments: &RestoreVm,
    source: &Source<'_>,
) -> Result<(), Failure> {
    if arguments.trial {
        return Err(Failure::InvalidArguments("--trial needs the backup of a VM; --name restores a copy of a volume"));
    }
    if !arguments.attrs.is_empty() {
        return Err(Failure::InvalidArguments("the backup of a volume takes no ATTR=VALUE"));
    }
    let Source { manifest, chosen: SavedDisk { backup, .. }, .. } = source;
    let saved_name = manifest.detached_volume().map(|volume| &*volume.settings.name);
    let name = parse_name(arguments.name.as_deref().or(saved_name).unwrap_or_default());
    let name = name.map_err(|refusal| Failure::Vm(refusal.message))?;
    if arguments.replace && !arguments.is_confirmed {
        replace::confirm_for_volume(client, &name).await?;
    }
    verify_chunks(store, backup, manifest, &mut ChunkSet::default())?;
    let restoring = explained(client, detached::restore(client, store, manifest, &name, arguments.replace));
    with_spinner(&format!("restoring {backup}"), restoring).await?;
    source.report(false);
    print(format!("{name}\n").as_bytes())
}
