//! Finds the directories of a repository (gitrepository-layout(5)).

use super::read;
use crate::guest_access::share::export::contains_home;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

const TEXT_BYTES_MAX: u64 = 1 << 20;

/// All paths are canonical.
pub(super) struct Repository {
    /// The top of the working tree.
    pub(super) root: PathBuf,
    /// Has the index.
    pub(super) git_dir: PathBuf,
    /// Has the objects, and `git_dir` if that is a linked worktree's.
    pub(super) common_dir: PathBuf,
}

#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum RepositoryError {
    #[error("it is not in a git repository; --root DIR shares any parent")]
    NotFound,
    #[error(
        "{} does not lead to a git directory that points back to it and is named *.git or .bare; if you have moved a \
         worktree, run 'git worktree repair'; otherwise check that file, or use --root",
        .0.display()
    )]
    NoWayBack(PathBuf),
}

/// The first of the directories contains `current`.
pub(crate) fn directories_to_share(current: &Path) -> Result<Vec<PathBuf>, RepositoryError> {
    let Repository { root, common_dir, .. } = Repository::around(current)?;
    if common_dir.starts_with(&root) {
        return Ok(vec![root]);
    }
    if root.starts_with(&common_dir) {
        // A bare repository with its worktrees inside.
        return Ok(vec![common_dir]);
    }
    Ok(vec![root, common_dir])
}

/// True if git would work with `--repo`, but not in a share of this directory alone.
pub(crate) fn is_cut_off(current: &Path) -> bool {
    let Ok(needed) = directories_to_share(current) else { return false };
    // A repository of dotfiles surrounds every project.
    needed != [current] && !needed.iter().any(|dir| contains_home(dir))
}

impl Repository {
    pub(super) fn around(current: &Path) -> Result<Repository, RepositoryError> {
        let root = current.ancestors().find(|dir| has_git_entry(dir)).ok_or(RepositoryError::NotFound)?.to_owned();
        let entry = root.join(".git");
        let target = read_text(&entry).and_then(|text| Some(root.join(text.strip_prefix("gitdir: ")?)));
        let Ok(git_dir) = target.as_ref().unwrap_or(&entry).canonicalize() else {
            return Err(RepositoryError::NoWayBack(entry));
        };
        let is_submodule = setting(&git_dir, "core", "worktree").is_some_and(|path| join(&git_dir, &path) == root);
        if git_dir.starts_with(&root) || (is_submodule && is_git_directory(&git_dir, &root)) {
            return Ok(Repository { root, common_dir: git_dir.clone(), git_dir });
        }
        // A guest could point the file `commondir` at any repository, so the layout decides.
        let worktrees = git_dir.parent().filter(|parent| parent.ends_with("worktrees"));
        if let Some(common_dir) = worktrees.and_then(Path::parent)
            && is_git_directory(common_dir, &root)
            && worktree_entry(&git_dir).as_ref() == Some(&entry)
        {
            return Ok(Repository { root, common_dir: common_dir.to_owned(), git_dir });
        }
        Err(RepositoryError::NoWayBack(entry))
    }
}

/// A guest can give any directory that it once had the contents of a git directory, but it cannot rename its share.
fn is_git_directory(dir: &Path, root: &Path) -> bool {
    let has_git_name = |path: &Path| path.ends_with(".bare") || path.as_os_str().as_encoded_bytes().ends_with(b".git");
    let is_below =
        |name: &str| dir.ancestors().any(|path| path.ends_with(name) && path.parent().is_some_and(has_git_name));
    let is_named_so = has_git_name(dir) || is_below("modules") || is_below("worktrees");
    let owner = |path: &Path| path.metadata().map(|found| found.uid()).ok();
    is_named_so && owner(dir) == owner(root) && dir.join("HEAD").is_file()
}

/// Anybody can create /tmp/.git, so the entry must belong to this user or to the directory's owner.
fn has_git_entry(dir: &Path) -> bool {
    let (Ok(parent), Ok(entry)) = (dir.metadata(), dir.join(".git").symlink_metadata()) else { return false };
    [parent.uid(), rustix::process::geteuid().as_raw()].contains(&entry.uid())
}

/// The `.git` file to which a linked worktree's git directory points.
pub(super) fn worktree_entry(git_dir: &Path) -> Option<PathBuf> {
    Some(join(git_dir, &read_text(&git_dir.join("gitdir"))?))
}

/// A value in the form in which git itself writes it.
pub(super) fn setting(git_dir: &Path, section: &str, key: &str) -> Option<String> {
    let config = read_text(&git_dir.join("config"))?;
    let mut is_in_section = false;
    for line in config.lines().map(str::trim) {
        if let Some(header) = line.strip_prefix('[') {
            is_in_section = header.trim_end_matches(']').eq_ignore_ascii_case(section);
        } else if let Some((name, value)) = line.split_once('=')
            && is_in_section
            && name.trim().eq_ignore_ascii_case(key)
        {
            return Some(value.trim().trim_matches('"').to_owned());
        }
    }
    None
}

/// Resolves `..` but no links: a guest could turn a path inside its share into a link to anywhere.
fn join(base: &Path, path: &str) -> PathBuf {
    let mut joined = PathBuf::new();
    for component in base.join(path).components() {
        match component {
            Component::ParentDir => drop(joined.pop()),
            _ => joined.push(component),
        }
    }
    joined
}

fn read_text(path: &Path) -> Option<String> {
    Some(String::from_utf8_lossy(&read(path, TEXT_BYTES_MAX)?).trim_end_matches(['\r', '\n']).to_owned())
}

#[cfg(test)]
mod tests {
    use super::super::testing::with_repository;
    use super::*;

    fn shared(script: &str, current: &str) -> Option<String> {
        let dir = with_repository("", &format!("git worktree add -q ../linked; git clone -q . ../other; {script}"));
        let top = dir.path().canonicalize().unwrap();
        let all = directories_to_share(&top.join(current)).ok()?;
        Some(Vec::from_iter(all.iter().map(|path| path.strip_prefix(&top).unwrap().to_str().unwrap())).join(" "))
    }

    #[test]
    fn each_layout_gives_its_root_and_its_git_directory() {
        let submodule = "git -c protocol.file.allow=always submodule -q add ../other lib";
        for (script, current, expected) in [
            ("", "main/src", "main"),
            ("", "linked/src", "linked main/.git"),
            ("echo ../../../../linked/.git >.git/worktrees/linked/gitdir", "linked", "linked main/.git"),
            (submodule, "main/lib/src", "main/lib main/.git/modules/lib"),
            ("git clone -q --bare . ../a.git; git -C ../a.git worktree add -q inner", "a.git/inner", "a.git"),
        ] {
            assert_eq!(shared(script, current).as_deref(), Some(expected), "{script}");
        }
    }

    #[test]
    fn a_hostile_guest_cannot_point_at_another_repository() {
        let forged = "mkdir -p worktrees/x; echo $PWD/.git >worktrees/x/gitdir
            echo $PWD/../other/.git >worktrees/x/commondir; echo gitdir: worktrees/x >.git";
        let aliased =
            "git -C ../other worktree add -q ../linked/nested; mv nested/.git .; rm -r nested; ln -s . nested";
        for (attack, expected) in [
            ("echo gitdir: ../other/.git >.git", None),
            ("echo gitdir: .. >.git", None),
            ("rm .git; ln -s ../other/.git .git", None),
            ("git -C ../other worktree add -q ../foreign; cp ../foreign/.git .", None),
            (aliased, None),
            (
                "touch ../other/HEAD; git config -f ../other/config core.worktree $PWD; echo gitdir: ../other >.git",
                None,
            ),
            ("rm .git; mkfifo .git", Some("linked")),
            (forged, Some("linked")),
            ("echo $PWD/../other/.git >../main/.git/worktrees/linked/commondir", Some("linked main/.git")),
            ("git config core.worktree /", Some("linked main/.git")),
        ] {
            assert_eq!(shared(&format!("cd ../linked; {attack}"), "linked").as_deref(), expected, "{attack}");
        }
    }
}
