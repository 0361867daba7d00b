//! The directory in which a reader shows a version, and the parts of it that could not be mounted.

use blixard_api::dump::{escape, status};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

pub(super) const ROOT: &str = "/dump/root";
const VIEW_FILE: &str = "/dump/view";
/// As in the kernel.
const LINKS_MAX: usize = 40;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Unreadable(String),
    #[error("{0}")]
    WrongType(String),
    #[error("{0}")]
    Io(#[from] io::Error),
}

impl ReadError {
    pub(crate) fn status(&self) -> u8 {
        match self {
            ReadError::NotFound(_) => status::NOT_FOUND,
            ReadError::Unreadable(_) => status::UNREADABLE,
            ReadError::WrongType(_) => status::WRONG_TYPE,
            ReadError::Io(_) => 1,
        }
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct View {
    problems: Vec<Problem>,
    /// Where else to look for a path that is missing or empty.
    pub(super) hint: Option<String>,
    /// The root may be on a file system that is not mounted, so a missing path proves nothing.
    pub(super) may_lack_root: bool,
    /// It concerns every path.
    pub(super) warning: Option<String>,
}

/// A directory that stands for a file system that is not mounted.
#[derive(Serialize, Deserialize)]
struct Problem {
    /// From [`shown`].
    path: String,
    reason: String,
}

impl Problem {
    fn message(&self) -> String {
        format!("{} cannot be read: {}", self.path, self.reason)
    }
}

impl View {
    pub(super) fn load() -> io::Result<View> {
        Ok(serde_json::from_slice(&fs::read(VIEW_FILE)?)?)
    }

    pub(super) fn save(&self) -> io::Result<()> {
        fs::write(VIEW_FILE, serde_json::to_vec(self)?)
    }

    /// `path` is one of the version.
    pub(super) fn add_problem(&mut self, path: &Path, reason: impl ToString) {
        let real = create_directory(path).unwrap_or_else(|_| path.to_owned());
        self.problems.push(Problem { path: shown(&real), reason: reason.to_string() });
    }

    /// Why nothing at or below this real path can be read.
    pub(super) fn problem_at(&self, real: &Path) -> Option<String> {
        let path = shown(real);
        self.problems.iter().find(|problem| Path::new(&path).starts_with(&problem.path)).map(Problem::message)
    }

    pub(super) fn problems_below(&self, real: &Path) -> Vec<String> {
        let path = shown(real);
        let below = self.problems.iter().filter(|problem| Path::new(&problem.path).starts_with(&path));
        below.map(Problem::message).collect()
    }

    /// Like [`resolve`], but it fails in a part that is not mounted.
    pub(super) fn find(&self, path: &Path) -> Result<PathBuf, ReadError> {
        if let Some(problem) = self.problem_at(&nearest(path)) {
            return Err(ReadError::Unreadable(problem));
        }
        let name = escape(path.as_os_str().as_bytes());
        resolve(path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
                let mut parts = vec![format!("{name}: no such file or directory")];
                parts.extend(self.hint.clone());
                if !self.may_lack_root {
                    return ReadError::NotFound(parts.join("; "));
                }
                parts.extend(self.problems.iter().map(Problem::message));
                ReadError::Unreadable(parts.join("; "))
            }
            _ => io::Error::other(format!("{name}: {error}")).into(),
        })
    }
}

/// The real path of the last thing that exists on the way to this path, also behind links that lead nowhere.
fn nearest(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        let Some((real, rest)) = split_existing(&path) else { break };
        let link = rest.components().next().and_then(|name| real.join(name).read_link().ok());
        let Some(target) = link else { return real };
        path = inside(&real).join(target);
    }
    ROOT.into()
}

fn split_existing(path: &Path) -> Option<(PathBuf, &Path)> {
    path.ancestors().find_map(|ancestor| Some((resolve(ancestor).ok()?, path.strip_prefix(ancestor).ok()?)))
}

/// The real path of a file of the version. Links are followed, and cannot lead out of it.
pub(super) fn resolve(path: &Path) -> io::Result<PathBuf> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let file = openat2(File::open(ROOT)?, Path::new("/").join(path), flags, Mode::empty(), ResolveFlags::IN_ROOT)?;
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

/// Like [`resolve`], and creates what is missing.
pub(super) fn create_directory(path: &Path) -> io::Result<PathBuf> {
    match (resolve(path), path.parent(), path.file_name()) {
        (Err(error), Some(parent), Some(name)) if error.kind() == io::ErrorKind::NotFound => {
            let real = create_directory(parent)?.join(name);
            fs::create_dir(&real)?;
            Ok(real)
        }
        (resolved, ..) => resolved,
    }
}

/// A real path as the version has it.
pub(super) fn inside(real: &Path) -> PathBuf {
    Path::new("/").join(real.strip_prefix(ROOT).unwrap_or(real))
}

/// The same, escaped.
pub(super) fn shown(real: &Path) -> String {
    escape(inside(real).as_os_str().as_bytes())
}

/// Adds the file's name to an error.
pub(super) fn at(real: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::other(format!("{}: {error}", shown(real)))
}
