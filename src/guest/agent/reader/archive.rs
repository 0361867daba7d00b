//! The commands that print a part of a version as a tar archive.

use super::files::{buffered, children, find_directory};
use super::view::{ReadError, View, at};
use blixard_copy::pack::{Format, Source};
use std::cell::Cell;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// With `may_be_partial`, a directory that has a problem is left out. Its attributes are those of a mount point, which
/// a put back must not give to the real directory.
pub(super) fn exact(view: &View, path: &Path, may_be_partial: bool, output: File) -> Result<(), ReadError> {
    let real = find_without_following(view, path)?;
    check_whole(view, &real, may_be_partial)?;
    let has_problems = !view.problems_below(&real).is_empty();
    let has_problem = |path: &Path, _| has_problems && view.problem_at(&real.join(path)).is_some();
    // Nothing changes in a version, so any warning is a sign of damage.
    let damage = Cell::new(None);
    let record = |warning| damage.set(Some(warning));
    Source::new(&real, Format::Exact, &record).excluding(&has_problem).pack(buffered(output)).map_err(at(&real))?;
    damage.take().map_or(Ok(()), |warning| Err(io::Error::other(warning).into()))
}

/// A link at the end of the path is not followed, unless a slash comes after it.
fn find_without_following(view: &View, path: &Path) -> Result<PathBuf, ReadError> {
    let text = path.as_os_str().as_bytes();
    let names_directory = text.ends_with(b"/") || text.ends_with(b"/.");
    if !names_directory
        && let (Some(parent), Some(name)) = (path.parent(), path.file_name())
        && let Ok(link) = view.find(parent).map(|parent| parent.join(name))
        && link.is_symlink()
    {
        return Ok(link);
    }
    view.find(path)
}

fn check_whole(view: &View, real: &Path, may_be_partial: bool) -> Result<(), ReadError> {
    let problems = view.problems_below(real);
    if problems.is_empty() || may_be_partial {
        return Ok(());
    }
    Err(ReadError::Unreadable(format!("{}; partial=yes gives the rest", problems.join("; "))))
}

/// With `may_be_partial`, a directory that has a problem is archived as the mount point that it is.
pub(super) fn plain(view: &View, path: &Path, may_be_partial: bool, output: File) -> Result<(), ReadError> {
    let real = find_directory(view, path)?;
    check_whole(view, &real, may_be_partial)?;
    let mut tar = Command::new("tar")
        .args(["-c", "-f", "-", "."])
        .current_dir(&real)
        .stdout(output)
        .stderr(Stdio::piped())
        .spawn()?;
    // This tar takes a directory that it cannot read to its end for a shorter one.
    if let Err(error) = check_directories(&real) {
        tar.kill()?;
        tar.wait()?;
        return Err(error.into());
    }
    let tar = tar.wait_with_output()?;
    if tar.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&tar.stderr);
    let first_error = errors.lines().find(|line| !line.ends_with("socket ignored")).unwrap_or("tar has failed");
    Err(at(&real)(io::Error::other(first_error)).into())
}

fn check_directories(real: &Path) -> io::Result<()> {
    for (_, child) in children(real)? {
        if child.symlink_metadata().map_err(at(&child))?.is_dir() {
            check_directories(&child)?;
        }
    }
    Ok(())
}
