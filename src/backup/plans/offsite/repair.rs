//! Finds damage in a restic repository, and takes it out. restic never uploads what its index lists, so only then does
//! a backup replace the data.

use super::restic::{Restic, ResticError};
use crate::note;
use blixard_backup::manifest::ChunkId;
use blixard_backup::store::{Store, create_dir, file_error};
use blixard_command::failure::Failure;
use std::fs;
use std::path::Path;

/// Where the damaged files of a local repository go. Most of their data is still intact.
const SET_ASIDE: &str = "damaged";

/// Reads everything, and returns restic's report if the repository opens but is damaged.
pub(super) fn find_damage(restic: &Restic) -> Result<Option<String>, ResticError> {
    let Err(error) = restic.run("check", &["--read-data"]) else { return Ok(None) };
    restic.run("cat", &["--no-lock", "config"])?;
    note(error.stderr().trim());
    Ok(Some(error.stderr().to_owned()))
}

/// restic leaves copies of the packs that it repairs in `scratch`.
pub(super) fn drop_damaged_data(restic: &Restic, report: &str, scratch: &Path) -> Result<(), Failure> {
    let is_local = restic.repository.starts_with('/');
    let can_repair = restic.is_at_least([0, 17, 0])?;
    if can_repair && let Some(packs) = report.lines().find_map(|line| line.strip_prefix("restic repair packs ")) {
        create_dir(scratch)?;
        let arguments = Vec::from_iter(["packs"].into_iter().chain(packs.split_whitespace()));
        Restic { dir: scratch.to_owned(), ..restic.clone() }.run("repair", &arguments)?;
    }
    if is_local {
        set_aside_damaged_files(Path::new(&restic.repository))?;
    }
    if can_repair {
        restic.run("repair", &["index", "--no-cache"])?;
        return Ok(());
    }
    restic.run("rebuild-index", &["--no-cache"])?;
    let packs =
        Vec::from_iter(report.lines().filter_map(|line| line.split_once("Pack ID does not match, want ")?.1.get(..64)));
    if is_local || packs.is_empty() {
        return Ok(());
    }
    Err(Failure::Vm(format!(
        "only restic 0.17 or later repairs a remote repository; upgrade it, or remove these files from the \
         repository's data/: {}",
        packs.join(" ")
    )))
}

/// Each of these files is named by its SHA-256.
fn set_aside_damaged_files(repository: &Path) -> Result<(), Failure> {
    let files = Store::open(repository);
    let mut subdirectories = vec!["index".to_owned(), "snapshots".to_owned()];
    subdirectories.extend(files.names("data")?.iter().map(|prefix| format!("data/{prefix}")));
    for subdirectory in subdirectories {
        for id in files.names(&subdirectory)?.into_iter().flat_map(ChunkId::try_from) {
            let path = repository.join(&subdirectory).join(id.as_str());
            if ChunkId::of(&fs::read(&path).map_err(file_error(&path))?) != id {
                create_dir(&repository.join(SET_ASIDE))?;
                fs::rename(&path, repository.join(SET_ASIDE).join(id.as_str())).map_err(file_error(&path))?;
            }
        }
    }
    Ok(())
}
