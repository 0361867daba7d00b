//! The directory `history` in the data directory. Blocking.
//!
//! | Entry | Contents |
//! |---|---|
//! | `current/` | the database, in hiqlite's layout |
//! | `damaged/` | the last one that was set aside |
//! | `staging/` | copies and new databases; emptied at each start |

use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};

const DATABASE_DIR: &str = "external_state_machine/db";
const DATABASE_FILE: &str = "external.sqlite";
const DIRTY_MARKER: &str = "external_state_machine/dirty";

#[derive(Debug)]
pub(super) struct Directory {
    pub(super) path: PathBuf,
    emptied_staging: Once,
    staged: AtomicU64,
}

impl Directory {
    pub(super) fn new(data_dir: &Path) -> Directory {
        Directory { path: data_dir.join("history"), emptied_staging: Once::new(), staged: AtomicU64::new(0) }
    }

    pub(super) fn current(&self) -> PathBuf {
        self.path.join("current")
    }

    /// An unused path in `staging`.
    pub(super) fn staging_path(&self) -> io::Result<PathBuf> {
        let staging = self.path.join("staging");
        let mut emptied = Ok(());
        self.emptied_staging.call_once(|| emptied = remove_all(&staging));
        emptied?;
        create_private(&staging)?;
        Ok(staging.join(self.staged.fetch_add(1, Ordering::Relaxed).to_string()))
    }

    /// A directory in `staging` that lacks only its database file.
    pub(super) fn stage(&self) -> io::Result<Staged> {
        let staged = Staged(self.staging_path()?);
        create_private(&staged.0.join(DATABASE_DIR))?;
        Ok(staged)
    }

    /// Makes a staged database the current one. After a crash in between there is none, which the next start detects.
    pub(super) fn promote(&self, staged: &Staged, keep_old: bool) -> io::Result<()> {
        let (current, discarded) = (self.current(), Staged(self.staging_path()?));
        for path in database_in(&staged.0).ancestors().take_while(|path| path.starts_with(&staged.0)) {
            File::open(path)?.sync_all()?;
        }
        if current.try_exists()? {
            let aside = if keep_old { self.path.join("damaged") } else { discarded.0.clone() };
            remove_all(&aside)?;
            std::fs::rename(&current, aside)?;
        }
        std::fs::rename(&staged.0, current)?;
        self.path.ancestors().take(2).try_for_each(|path| File::open(path)?.sync_all())
    }

    /// Removes hiqlite's marker of an unclean stop. A crash or a full disk can leave it empty, and hiqlite then demands
    /// a rebuild. With full durability and no restore in place it means nothing, and opening checks the database.
    pub(super) fn remove_dirty_marker(&self) -> io::Result<()> {
        blixard_engine_host::files::remove_if_exists(&self.current().join(DIRTY_MARKER))
    }
}

/// A directory in `staging`, which is removed on drop.
pub(super) struct Staged(pub(super) PathBuf);

impl Drop for Staged {
    fn drop(&mut self) {
        let _best_effort = remove_all(&self.0);
    }
}

/// The database file in a directory with hiqlite's layout.
pub(super) fn database_in(dir: &Path) -> PathBuf {
    dir.join(DATABASE_DIR).join(DATABASE_FILE)
}

pub(super) fn make_private(file: &Path) -> io::Result<()> {
    std::fs::set_permissions(file, Permissions::from_mode(0o600))
}

/// Restricts the files that hiqlite creates with the default mode when it opens this directory.
pub(super) fn make_markers_private(dir: &Path) -> io::Result<()> {
    let marker = dir.join(DIRTY_MARKER);
    make_private(&marker).and_then(|()| make_private(&marker.with_file_name("owner.lock")))
}

fn create_private(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn remove_all(dir: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
