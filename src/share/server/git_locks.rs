//! Removes the lock files that git in the guest has left, as its signal handler would if it could still reach them.
//!
//! Git never treats such a file as stale, so after a lost connection the user's next commit would fail.

use std::collections::HashMap;

use rustix::fs::AtFlags;

use super::scope::{Directory, Scope};
use crate::protocol::{FileId, Place, ROOT, Request, Target};

/// A fetch may lock thousands of references at once.
const LOCKS_MAX: usize = 16_384;

#[derive(Default)]
pub(super) struct GitLocks(HashMap<Place, FileId>);

impl GitLocks {
    /// Takes note of a request that has succeeded.
    pub(super) fn record(&mut self, scope: &Scope, request: &Request) {
        match request {
            Request::Create(place, _) if self.0.len() < LOCKS_MAX => {
                if place.name.as_encoded_bytes().ends_with(b".lock")
                    && let Ok(dir) = scope.directory(place.dir)
                    && has_git_locks(scope, &dir)
                    && let Some(created) = scope.entry(&dir, &place.name)
                {
                    self.0.insert(place.clone(), created.id);
                }
            }
            Request::Remove { place, .. } | Request::Rename { from: place, .. } => drop(self.0.remove(place)),
            _ => {}
        }
    }

    pub(super) fn remove_all(self, scope: &Scope) {
        for (place, id) in self.0 {
            // The user may have removed it, and another git may have the lock by now.
            if scope.find(&Target::Named(place.clone(), id)).is_ok()
                && let Ok(dir) = scope.parent(&place)
            {
                let _stays = rustix::fs::unlinkat(&dir.file, &place.name, AtFlags::empty());
            }
        }
    }
}

/// True for a git directory, and below its `refs`. Anywhere else, a file such as Cargo.lock is data.
fn has_git_locks(scope: &Scope, dir: &Directory) -> bool {
    let Ok(Directory { file: mut git_dir, .. }) = scope.directory(ROOT) else { return false };
    for name in dir.path.iter().take_while(|name| *name != "refs") {
        let Ok(next) = scope.step(&git_dir, name) else { return false };
        git_dir = next;
    }
    let has = |name: &str| scope.step(&git_dir, name.as_ref()).is_ok();
    let is_main = has("objects") && has("refs");
    let is_linked = has("commondir") && has("gitdir");
    has("HEAD") && (is_main || is_linked)
}
