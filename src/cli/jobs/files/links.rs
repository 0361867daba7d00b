//! Symbolic links whose targets a job does not get.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

/// The links that the warning names.
const SHOWN_MAX: usize = 3;

/// A job has these directories of its own or from its node, so a link such as a Python venv's `bin/python3` resolves.
const JOB_DIRECTORIES: &[&str] =
    &["/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/alternatives", "/etc/ssl/certs", "/dev", "/proc"];

/// The links that lead outside the directory, with their targets.
#[derive(Debug, Default)]
pub(super) struct OutsideLinks(BTreeMap<PathBuf, PathBuf>);

impl OutsideLinks {
    /// `link` is relative to the directory.
    pub(super) fn add_if_outside(&mut self, link: &Path, target: &Path) {
        if leads_outside(link, target) {
            self.0.insert(link.to_owned(), target.to_owned());
        }
    }

    pub(super) fn warning(&self) -> Option<String> {
        let shown = self.0.iter().take(SHOWN_MAX);
        let shown: Vec<_> = shown.map(|(link, target)| format!("{} -> {}", link.display(), target.display())).collect();
        let mut list = shown.join(", ");
        if self.0.len() > SHOWN_MAX {
            list += &format!(" and {} more", self.0.len() - SHOWN_MAX);
        }
        let cause = match self.0.len() {
            0 => return None,
            1 => "a symbolic link is absolute or leads outside --files, and its target is not sent".to_owned(),
            count => {
                format!("{count} symbolic links are absolute or lead outside --files, and their targets are not sent")
            }
        };
        // A name may have a newline or an escape sequence.
        let list = list.replace(char::is_control, "?");
        Some(format!("{cause}: {list}; to send the targets, give --files an archive from 'tar -ch'"))
    }
}

fn leads_outside(link: &Path, target: &Path) -> bool {
    if target.is_absolute() {
        // Even a link into the directory itself dangles, because the job has the files at another path.
        return !JOB_DIRECTORIES.iter().any(|directory| target.starts_with(directory));
    }
    let mut depth = link.components().count().saturating_sub(1);
    for component in target.components() {
        match component {
            Component::ParentDir if depth == 0 => return true,
            Component::ParentDir => depth -= 1,
            Component::Normal(_) => depth += 1,
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warning(links: &[(&str, &str)]) -> Option<String> {
        let mut outside = OutsideLinks::default();
        links.iter().for_each(|(link, target)| outside.add_if_outside(Path::new(link), Path::new(target)));
        outside.warning()
    }

    #[test]
    fn links_that_resolve_in_the_job_get_no_warning() {
        let links = [("a", "b"), ("a/b", "../c"), ("c", "./a/../b"), ("venv/bin/python3", "/usr/bin/python3")];
        assert_eq!(warning(&links), None);
    }

    #[test]
    fn one_warning_names_the_first_links() {
        let links = [("a", "../data"), ("b/c", "../../x"), ("d", "/home/ann/data"), ("e", "/usr2"), ("f", "b/../..")];
        let text = warning(&links).unwrap();
        assert!(text.starts_with("5 symbolic links "), "{text}");
        assert!(text.contains(": a -> ../data, b/c -> ../../x, d -> /home/ann/data and 2 more; "), "{text}");
    }
}
