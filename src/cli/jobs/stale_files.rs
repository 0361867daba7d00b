//! Prepares a job's results for a directory that has files already, so that those neither mislead nor get lost.

use blixard_copy::Staging;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

#[derive(Default)]
pub(super) struct StaleFiles {
    /// The copies of files that had been changed after the job made its own.
    backups: Examples,
    /// Files that are no result of this array, but lie among a member's results.
    foreign: Examples,
    /// The directories of indexes beyond its last.
    further_members: Examples,
}

#[derive(Default)]
struct Examples {
    count: usize,
    first: Option<PathBuf>,
}

impl Examples {
    fn add(&mut self, path: PathBuf) {
        self.count += 1;
        self.first.get_or_insert(path);
    }

    /// Such as `out/3/plot.png and 2 more`, with the directory as the user has written it.
    fn describe(&self, directory: &Path, as_given: &Path) -> Option<String> {
        let first = self.first.as_ref()?;
        // A job has chosen the name, which is quoted because it may contain terminal escapes.
        let first = format!("{:?}", as_given.join(first.strip_prefix(directory).unwrap_or(first)));
        Some(if self.count == 1 { first } else { format!("{first} and {} more", self.count - 1) })
    }
}

/// The results of one job on their way into a directory.
#[derive(Clone, Copy)]
struct Arrival {
    /// The directory is a member's, and so is meant for its results alone. A single job's may be its source.
    is_exclusive: bool,
    time: SystemTime,
}

impl StaleFiles {
    /// Compares unpacked results with their target, just before they are moved there.
    pub(super) fn prepare(&mut self, staging: &Staging, is_exclusive: bool) -> io::Result<()> {
        self.prepare_entry(&staging.tree(), &staging.target, Arrival { is_exclusive, time: SystemTime::now() })
    }

    fn prepare_entry(&mut self, new: &Path, old: &Path, arrival: Arrival) -> io::Result<()> {
        let Ok(existing) = old.symlink_metadata() else { return Ok(()) };
        let result = new.symlink_metadata()?;
        if existing.is_file() && result.is_file() {
            return self.prepare_file(new, old, arrival);
        }
        if !existing.is_dir() || !result.is_dir() {
            return Ok(());
        }
        for entry in fs::read_dir(new)? {
            let name = entry?.file_name();
            self.prepare_entry(&new.join(&name), &old.join(&name), arrival)?;
        }
        if !arrival.is_exclusive {
            return Ok(());
        }
        for entry in fs::read_dir(old)? {
            let entry = entry?;
            // The results are being assembled in a directory within the target.
            let is_staging = new.starts_with(entry.path());
            let is_backup = entry.file_name().as_encoded_bytes().ends_with(b"~");
            if !is_staging && !is_backup && new.join(entry.file_name()).symlink_metadata().is_err() {
                self.foreign.add(entry.path());
            }
        }
        Ok(())
    }

    /// make(1) compares times, and may have run since the job ended. So a file's time changes with its contents.
    fn prepare_file(&mut self, new: &Path, old: &Path, arrival: Arrival) -> io::Result<()> {
        let (result, existing) = (new.metadata()?, old.metadata()?);
        // A file that its owner may not read keeps the job's time.
        let Ok(file) = File::open(new) else { return Ok(()) };
        if result.len() == existing.len() && has_same_contents(&file, old).unwrap_or(false) {
            return file.set_modified(result.modified()?.max(existing.modified()?));
        }
        if existing.mtime() > result.mtime() {
            self.backups.add(back_up(old)?);
        }
        file.set_modified(arrival.time)
    }

    pub(super) fn look_for_further_members(&mut self, directory: &Path, count: u32) {
        let further = (count..u32::MAX).map(|index| directory.join(index.to_string()));
        further.take_while(|path| path.is_dir()).for_each(|path| self.further_members.add(path));
    }

    pub(super) fn warnings(&self, directory: &Path, as_given: &Path) -> Vec<String> {
        const REMEDY: &str = "remove what an earlier job has left, or use a new directory";
        let mut warnings = Vec::new();
        if let Some(files) = self.backups.describe(directory, as_given) {
            warnings.push(format!("the results have replaced newer files, which are kept as {files}"));
        }
        if let Some(members) = self.further_members.describe(directory, as_given) {
            warnings.push(format!("this array has no member for {members}; {REMEDY}"));
        }
        if let Some(files) = self.foreign.describe(directory, as_given) {
            warnings.push(format!("this job did not make {files}; {REMEDY}"));
        }
        warnings
    }
}

/// The files have the same length.
fn has_same_contents(new: &File, old: &Path) -> io::Result<bool> {
    let (mut new, mut old) = (BufReader::new(new), BufReader::new(File::open(old)?));
    loop {
        let (new_bytes, old_bytes) = (new.fill_buf()?, old.fill_buf()?);
        let count = new_bytes.len().min(old_bytes.len());
        if count == 0 || new_bytes.get(..count) != old_bytes.get(..count) {
            return Ok(new_bytes.is_empty() && old_bytes.is_empty());
        }
        new.consume(count);
        old.consume(count);
    }
}

/// Moves the file to the first free name of `cp --backup=numbered`.
fn back_up(file: &Path) -> io::Result<PathBuf> {
    for number in 1..u32::MAX {
        let mut name = file.as_os_str().to_owned();
        name.push(format!(".~{number}~"));
        if Path::new(&name).symlink_metadata().is_err() {
            return fs::rename(file, &name).map(|()| name.into());
        }
    }
    Err(io::ErrorKind::AlreadyExists.into())
}
