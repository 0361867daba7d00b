//! Lists, selects and verifies the backups in a directory. None of this needs a node.

use super::manifest::Manifest;
use super::store::Store;
use crate::failure::Failure;
use crate::output::print;
use crate::progress::Spinner;
use blixard_text::columns::Table;
use blixard_text::{attrs::shown, size};

pub(super) fn list(store: &Store) -> Result<(), Failure> {
    let mut table = Table::new(&["backup", "disk", "spec"]);
    for backup in store.backups()? {
        table.row(match store.manifest(&backup) {
            Ok(Manifest { disk, spec, .. }) => {
                [backup, disk.map(|disk| size::print(disk.bytes)).unwrap_or_default(), spec]
            }
            Err(failure) => [backup, String::new(), failure.to_string()],
        });
    }
    print(table.print().as_bytes())
}

pub(super) fn check(store: &Store, which: Option<&str>) -> Result<(), Failure> {
    let backups = if which.is_some() { vec![select(store, which)?] } else { store.backups()? };
    let mut damaged = 0;
    for backup in &backups {
        match verify(store, backup) {
            Ok(_) => print(format!("{backup} ok\n").as_bytes())?,
            Err(failure) => {
                print(format!("{backup} damaged: {failure}\n").as_bytes())?;
                damaged += 1;
            }
        }
    }
    match damaged {
        0 => Ok(()),
        _ => Err(Failure::Vm(format!("{damaged} of {} backups cannot be restored", backups.len()))),
    }
}

pub(super) fn select(store: &Store, which: Option<&str>) -> Result<String, Failure> {
    let vm_of = |backup: &String| backup.split('@').next().unwrap_or_default().to_owned();
    let mut backups = store.backups()?;
    backups.retain(|backup| which.is_none_or(|which| backup == which || vm_of(backup) == which));
    let problem = match (backups.first(), backups.last()) {
        (Some(first), Some(newest)) if vm_of(first) == vm_of(newest) => return Ok(newest.clone()),
        (Some(_), _) => "the directory has backups of several VMs: choose one with --backup".to_owned(),
        (None, _) => format!("the backup '{}' was not found", shown(which.unwrap_or_default())),
    };
    Err(Failure::Vm(format!("{problem}; --list shows them")))
}

/// Reads a backup's manifest and every chunk that it needs.
pub(super) fn verify(store: &Store, backup: &str) -> Result<Manifest, Failure> {
    let (manifest, _spinner) = (store.manifest(backup)?, Spinner::new(&format!("verifying {backup}")));
    let read_chunks = || -> Result<(), Failure> {
        manifest
            .userdata
            .iter()
            .chain(&manifest.efivars)
            .chain(&manifest.tpm)
            .try_for_each(|id| store.chunk(id).map(drop))?;
        for (segment, index) in manifest.disks().flat_map(|disk| &disk.indexes) {
            store.index(*segment, index)?.values().try_for_each(|id| store.disk_chunk(id).map(drop))?;
        }
        Ok(())
    };
    let remedy = "a new backup into this directory repairs it if the VM still has that data";
    read_chunks().map_err(|failure| Failure::Vm(format!("{failure}; {remedy}")))?;
    Ok(manifest)
}
