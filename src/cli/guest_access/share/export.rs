//! What a guest gets of this machine: a directory, less what the options withhold.

use blixard_command::failure::Failure;
use blixard_share::protocol::MountSpec;
use blixard_share::server::{CreationLog, Options, Pattern, PatternError, Server};
use clap::Args;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

#[derive(Debug, Clone, Args)]
pub(crate) struct ShareOptions {
    /// Refuse all changes by the guest
    #[arg(long)]
    read_only: bool,
    /// Hide files from the guest, such as .env, '*.key' or config/secrets; may be repeated
    #[arg(long, value_name = "PATTERN")]
    hide: Vec<String>,
    /// Keep a directory such as target or node_modules in the guest; may be repeated
    #[arg(long, value_name = "PATH")]
    local: Vec<PathBuf>,
    /// Share the directory even if it is your home directory, or contains it
    #[arg(long)]
    allow_home: bool,
}

/// Commands use one mount only if their exports are equal, so this has everything that limits the guest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Export {
    /// A canonical path.
    pub(super) dir: PathBuf,
    pub(super) mount: MountSpec,
    pub(super) hidden: Vec<Pattern>,
    identities: BTreeSet<PathBuf>,
    /// The git directories of the worktrees whose files the guest cannot see.
    pub(super) locked_worktrees: Vec<PathBuf>,
    #[serde(skip)]
    creations: CreationLog,
}

impl ShareOptions {
    pub(crate) fn new(read_only: bool, allow_home: bool) -> ShareOptions {
        ShareOptions { read_only, hide: Vec::new(), local: Vec::new(), allow_home }
    }

    /// The paths in the options start from `current`.
    pub(crate) fn export(
        &self,
        dir: &Path,
        current: &Path,
        mut mount: MountSpec,
        identities: &[PathBuf],
    ) -> Result<Export, Failure> {
        if contains_home(dir) && !self.allow_home {
            return Err(refusal(
                dir,
                "the guest would get your whole home directory; use a subdirectory, or --allow-home",
            ));
        }
        mount.is_read_only = self.read_only;
        if current.starts_with(dir) {
            mount.local = self.local_directories(dir, current, mount.is_private)?;
        }
        let mut hidden = Vec::new();
        for text in BTreeSet::from_iter(&self.hide) {
            let invalid = |error| refusal(dir, format_args!("invalid --hide '{text}': {error}"));
            hidden.extend(patterns(text, dir, current).map_err(invalid)?);
        }
        let identities = identities.iter().flat_map(std::path::absolute).collect();
        let (locked_worktrees, creations) = (Vec::new(), CreationLog::default());
        let export = Export { dir: dir.to_owned(), mount, hidden, identities, locked_worktrees, creations };
        // A mistake should show before a VM is created for it.
        export.server()?;
        Ok(export)
    }

    /// A command sees the paths of this machine, so for it they may lie beside the directory.
    fn local_directories(&self, dir: &Path, current: &Path, is_for_command: bool) -> Result<Vec<PathBuf>, Failure> {
        let mut all = BTreeSet::new();
        for given in &self.local {
            let invalid = |rule: &str| refusal(dir, format_args!("--local {} must {rule}", given.display()));
            let Some(path) = resolve_parent(&current.join(given)) else {
                return Err(invalid("be a name in a directory that exists"));
            };
            match path.strip_prefix(dir) {
                _ if dir.starts_with(&path) => return Err(invalid("not contain the shared directory")),
                Ok(inside) => all.insert(inside.to_owned()),
                Err(_) if is_for_command => all.insert(path),
                Err(_) => return Err(invalid("be below the shared directory")),
            };
        }
        Ok(all.into_iter().collect())
    }
}

impl Export {
    /// The device and the inode of the directory that has the path now.
    pub(super) fn inode(&self) -> io::Result<(u64, u64)> {
        self.dir.metadata().map(|found| (found.dev(), found.ino()))
    }

    pub(super) fn server(&self) -> Result<Server, Failure> {
        let files = getrlimit(Resource::Nofile);
        let _fewer_files = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
        let private = self.identities.iter().cloned().collect();
        // Without its `.git`, the next `--repo` would share the surrounding repository.
        let is_nested = self.dir.ancestors().skip(1).any(|dir| dir.join(".git").exists() && !contains_home(dir));
        let pinned = (is_nested && self.dir.join(".git").symlink_metadata().is_ok()).then(|| ".git".into());
        let options = Options {
            mount: self.mount.clone(),
            hidden: self.hidden.clone(),
            private,
            pinned,
            locked_worktrees: self.locked_worktrees.clone(),
            watches_max: None,
            creations: self.creations.clone(),
        };
        let server = Server::new(&self.dir, options).map_err(|error| refusal(&self.dir, error))?;
        // A guest that has a share of a parent could have put a link there.
        if server.directory().ok().as_ref() != Some(&self.dir) {
            return Err(refusal(&self.dir, "it has become a link to another directory"));
        }
        Ok(server)
    }
}

/// What one `--hide` means in `dir`.
fn patterns(text: &str, dir: &Path, current: &Path) -> Result<Vec<Pattern>, PatternError> {
    let mut all = Vec::new();
    if let Ok(base) = current.strip_prefix(dir) {
        all.push(Pattern::relative_to(base, text)?);
    } else if Pattern::matches_at_any_depth(text) {
        all.push(text.parse()?);
    }
    // In a linked worktree or a submodule, what the user knows as `.git/config` is in the git directory.
    let is_git_directory = !current.starts_with(dir) || dir.join("HEAD").is_file();
    if is_git_directory
        && let Some((_, inside)) = format!("/{text}").split_once("/.git/")
        && !inside.is_empty()
    {
        all.push(format!("/{inside}").parse()?);
    }
    // The shell may have made an absolute path of it, or the name may contain `[`.
    if let Some(path) = resolve_parent(&current.join(text))
        && let Ok(inside) = path.strip_prefix(dir)
        && !all.iter().any(|pattern| pattern.hides(inside))
    {
        all.push(Pattern::literal(inside)?);
    }
    Ok(all)
}

pub(crate) fn resolve(dir: &Path) -> Result<PathBuf, Failure> {
    dir.canonicalize().map_err(|error| refusal(dir, error))
}

/// The canonical path of a name that need not exist.
fn resolve_parent(path: &Path) -> Option<PathBuf> {
    let Some(Component::Normal(name)) = path.components().next_back() else { return None };
    Some(path.parent()?.canonicalize().ok()?.join(name))
}

pub(super) fn contains_home(dir: &Path) -> bool {
    let home = std::env::home_dir().and_then(|home| home.canonicalize().ok());
    home.unwrap_or_else(|| "/".into()).starts_with(dir)
}

pub(crate) fn refusal(dir: &Path, reason: impl Display) -> Failure {
    let message = format!("cannot share {}: {reason}", dir.display());
    // A guest may have chosen the paths in it.
    Failure::GuestAccess(blixard_text::one_line(&message).into_owned())
}
