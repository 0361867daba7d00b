//! The patterns of `--exclude`, by rsync's rules. As in tar, `./` anchors a pattern too.

use glob::{MatchOptions, Pattern};
use std::path::{Component, Path, PathBuf};

const OPTIONS: MatchOptions =
    MatchOptions { case_sensitive: true, require_literal_separator: true, require_literal_leading_dot: false };

#[derive(Debug, thiserror::Error)]
pub(crate) enum ExcludeError {
    #[error(
        "invalid --exclude '{0}': it names nothing inside the directory; give a name such as '*.o', or a path such as \
         data/raw"
    )]
    NotInside(String),
    #[error("invalid --exclude '{pattern}': {reason}; to match a character such as [ or *, write [[] or [*]")]
    Syntax { pattern: String, reason: &'static str },
}

/// What to leave out of a directory.
#[derive(Debug, Clone, Default)]
pub(crate) struct Excludes(Vec<Rule>);

#[derive(Debug, Clone)]
struct Rule {
    /// Matches a whole path, relative to the directory.
    pattern: Pattern,
    is_for_directories: bool,
}

impl Excludes {
    /// `root` is the directory as the user has named it.
    pub(crate) fn new(root: &Path, patterns: &[String]) -> Result<Excludes, ExcludeError> {
        let mut rules = Vec::new();
        for text in patterns {
            let globs = [in_directory(text), through_root(root, text)];
            if globs.iter().all(Option::is_none) {
                return Err(ExcludeError::NotInside(text.clone()));
            }
            for glob in globs.into_iter().flatten() {
                // The library negates a class only with `!`.
                let pattern = Pattern::new(&glob.to_string_lossy().replace("[^", "[!"));
                let pattern =
                    pattern.map_err(|error| ExcludeError::Syntax { pattern: text.clone(), reason: error.msg })?;
                rules.push(Rule { pattern, is_for_directories: text.ends_with('/') });
            }
        }
        Ok(Excludes(rules))
    }

    /// `path` is relative to the directory.
    pub(crate) fn matches(&self, path: &Path, is_directory: bool) -> bool {
        let path = path.to_string_lossy();
        let mut rules = self.0.iter().filter(|rule| is_directory || !rule.is_for_directories);
        rules.any(|rule| rule.pattern.matches_with(&path, OPTIONS))
    }
}

/// The pattern as a glob that starts at the directory.
fn in_directory(text: &str) -> Option<PathBuf> {
    let names = only_names(Path::new(text))?;
    let is_anchored = text.starts_with('/') || text.starts_with("./");
    Some(if is_anchored { names } else { Path::new("**").join(names) })
}

/// The same for a pattern that starts with the directory's own path, as the shell completes it.
fn through_root(root: &Path, text: &str) -> Option<PathBuf> {
    let (root, path) = (std::path::absolute(root).ok()?, std::path::absolute(text).ok()?);
    only_names(path.strip_prefix(root).ok()?)
}

/// Drops `/` and `.`. None if no name remains, or if the path has `..`.
fn only_names(path: &Path) -> Option<PathBuf> {
    let mut names = PathBuf::new();
    for component in path.components() {
        match component {
            Component::Normal(name) => names.push(name),
            Component::ParentDir => return None,
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
        }
    }
    (!names.as_os_str().is_empty()).then_some(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A path that ends with a slash is a directory.
    fn matches(root: &str, pattern: &str, path: &str) -> bool {
        let excludes = Excludes::new(Path::new(root), &[pattern.to_owned()]).unwrap();
        excludes.matches(Path::new(path.trim_end_matches('/')), path.ends_with('/'))
    }

    #[test]
    fn patterns_match_as_in_rsync() {
        let cases: [(&str, &[&str], &[&str]); 9] = [
            (".git", &[".git/", "lib/.git"], &[".gitignore", "a.git/", ".GIT/"]),
            ("*.o", &["a.o", "src/b.o", ".o"], &["a.out", "o"]),
            ("data/raw", &["data/raw/", "a/data/raw"], &["raw/", "data/", "metadata/raw/"]),
            ("out/", &["out/", "a/out/"], &["out"]),
            ("/out", &["out", "out/"], &["a/out"]),
            ("./out", &["out"], &["a/out"]),
            ("data/*.csv", &["data/a.csv"], &["data/b/a.csv"]),
            ("data/**/*.csv", &["data/a.csv", "data/b/c/a.csv"], &["a.csv"]),
            ("run[^0-4]?", &["run5a"], &["run1a", "run5"]),
        ];
        for (pattern, excluded, kept) in cases {
            for root in [".", "project"] {
                excluded.iter().for_each(|path| assert!(matches(root, pattern, path), "{pattern} {path}"));
                kept.iter().for_each(|path| assert!(!matches(root, pattern, path), "{pattern} {path}"));
            }
        }
    }

    #[test]
    fn a_pattern_may_start_with_the_path_of_the_directory() {
        for root in ["project", "./project", "../project", "/home/ann/project"] {
            let pattern = format!("{root}/build");
            assert!(matches(root, &pattern, "build/") && !matches(root, &pattern, "lib/build/"), "{root}");
        }
    }

    #[test]
    fn a_pattern_that_cannot_match_is_refused() {
        let error = |pattern: &str| Excludes::new(Path::new("project"), &[pattern.to_owned()]).unwrap_err();
        for pattern in ["", ".", "/", "../keys"] {
            assert!(matches!(error(pattern), ExcludeError::NotInside(_)), "{pattern}");
        }
        assert!(matches!(error("a["), ExcludeError::Syntax { .. }));
    }
}
