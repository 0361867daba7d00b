//! Lists, selects and verifies the backups in a directory. None of this needs a node.

use super::manifest::{Manifest, subject_of};
use super::store::{ChunkSet, Store};
use blixard_client::failure::Failure;
use blixard_client::output::print;
use blixard_client::progress::Spinner;
use blixard_text::columns::Table;
use blixard_text::{attrs::shown, size};

pub(super) fn list(store: &Store) -> Result<(), Failure> {
    let mut table = Table::new(&["backup", "disk", "spec"]);
    for backup in store.backups()? {
        table.row(match store.manifest(&backup) {
            Ok(manifest) => {
                let disk = manifest.disks().next().map(|disk| size::print(disk.bytes));
                [backup, disk.unwrap_or_default(), manifest.spec]
            }
            Err(failure) => [backup, String::new(), failure.to_string()],
        });
    }
    print(table.print().as_bytes())
}

pub(super) fn check(store: &Store, which: Option<&str>) -> Result<(), Failure> {
    let backups = if which.is_some() { vec![select(store, which)?] } else { store.backups()? };
    let mut damaged = 0;
    let mut intact = ChunkSet::default();
    for backup in &backups {
        match verify(store, backup, &mut intact) {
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
    let mut backups = store.backups()?;
    backups.retain(|backup| which.is_none_or(|which| backup == which || subject_of(backup) == which));
    let problem = match (backups.first(), backups.last()) {
        (Some(first), Some(newest)) if subject_of(first) == subject_of(newest) => return Ok(newest.clone()),
        (Some(_), _) => "the directory has backups of several VMs: choose one with --backup".to_owned(),
        (None, _) => format!("the backup '{}' was not found", shown(which.unwrap_or_default())),
    };
    Err(Failure::Vm(format!("{problem}; --list shows them")))
}

/// Reads a backup's manifest, and every chunk of it that is not known to be intact.
pub(super) fn verify(store: &Store, backup: &str, intact: &mut ChunkSet) -> Result<Manifest, Failure> {
    let manifest = store.manifest(backup)?;
    let _spinner = Spinner::new(&format!("verifying {backup}"));
    let remedy = "a new backup into this directory repairs it if the VM still has that data";
    store.verify_chunks(&manifest, intact).map_err(|failure| Failure::Vm(format!("{failure}; {remedy}")))?;
    Ok(manifest)
}
