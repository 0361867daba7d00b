//! The files that a blank volume starts with.
//!
//! A directory's first volume takes over its files. They also stay on the first disk, where they grow stale, so a
//! volume that follows another one gets only the image's files.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_guest::service::Settings;

use super::{BUSYBOX, systems};
use crate::reader::container::{SOURCES_FILE, Sources};
use crate::subprocess::say;

pub(super) struct FirstFiles {
    /// It has a line for each of `covered`, and is on the disk so that it follows a revert or a restore.
    record: PathBuf,
    /// The directories that had a volume at this system's last boot.
    covered: Vec<String>,
}

impl FirstFiles {
    pub(super) fn read(settings: &Settings) -> io::Result<FirstFiles> {
        let record = systems::booted()?.dir.join("mounted");
        let covered = match fs::read_to_string(&record) {
            Ok(text) => text.lines().map(str::to_owned).collect(),
            // An older agent kept no record.
            Err(_) => settings.last_mounted.clone(),
        };
        Ok(FirstFiles { record, covered })
    }

    /// Copies them into a new file system, which will hide this directory.
    pub(super) fn copy_to(&self, root: &Path, hidden: &Path) -> io::Result<()> {
        // Without links, no path below leads out of the new file system.
        let hidden = hidden.canonicalize()?;
        let covered = Vec::from_iter(self.covered.iter().flat_map(fs::canonicalize));
        if covered.iter().any(|dir| hidden.starts_with(dir)) {
            return copy_from_image(&hidden, root);
        }
        copy(&hidden, root)?;
        for dir in &covered {
            let Ok(below) = dir.strip_prefix(&hidden) else { continue };
            let stale = root.join(below);
            if stale.canonicalize().is_ok_and(|found| found == stale) {
                fs::remove_dir_all(&stale)?;
                copy_from_image(dir, &stale)?;
            }
        }
        Ok(())
    }

    /// Call it when all volumes have their files.
    pub(super) fn record(&self, settings: &Settings) {
        let text = String::from_iter(settings.mounts.iter().map(|mount| format!("{}\n", mount.path)));
        update_record(&self.record, &text);
        let sources = Sources {
            volumes: Vec::from_iter(settings.mounts.iter().map(|mount| (mount.serial.clone(), mount.path.clone()))),
            files: Vec::from_iter(settings.files.iter().map(|file| file.path.clone())),
        };
        update_record(&self.record.with_file_name(SOURCES_FILE), &serde_json::json!(sources).to_string());
    }
}

fn update_record(record: &Path, text: &str) {
    if fs::read_to_string(record).is_ok_and(|recorded| recorded == text) {
        return;
    }
    if systems::replace(record, |file| file.write_all(text.as_bytes())).is_err() {
        // A full disk must not keep the VM from booting. The host knows the mounts too.
        let _never_written = fs::remove_file(record);
    }
}

fn copy_from_image(dir: &Path, target: &Path) -> io::Result<()> {
    say(&format!("{} had another volume, so the new one gets only the image's files", dir.display()));
    let source = systems::mount_image()?.join(dir.strip_prefix("/").unwrap_or(dir));
    if source.is_dir() { copy(&source, target) } else { Ok(()) }
}

fn copy(source: &Path, target: &Path) -> io::Result<()> {
    let copy = Command::new(BUSYBOX).args(["cp", "-af"]).arg(source.join(".")).arg(target).output()?;
    if copy.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&copy.stderr);
    Err(io::Error::other(errors.lines().next().unwrap_or("cannot copy the image's files")))
}
