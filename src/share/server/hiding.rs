//! The patterns of `--hide`. As in .gitignore, one without a slash matches a name at any depth.

use std::collections::BTreeSet;
use std::path::Path;
use std::str::FromStr;

use glob::MatchOptions;

/// On some file systems another case reaches the same file.
const IGNORE_CASE: MatchOptions =
    MatchOptions { case_sensitive: false, require_literal_separator: true, require_literal_leading_dot: false };

#[derive(Debug, Clone)]
enum Component {
    /// `**`.
    AnyDepth,
    Name(glob::Pattern),
}

#[derive(Debug, Clone)]
pub struct Pattern(Vec<Component>);

#[derive(Debug, thiserror::Error)]
pub enum PatternError {
    #[error("expected a name such as '*.key', or a path in the shared directory such as config/secrets")]
    NotInside,
    #[error("exceptions with '!' are not supported")]
    Negated,
    #[error("{}", .0.msg)]
    Syntax(#[from] glob::PatternError),
}

impl FromStr for Pattern {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Pattern, PatternError> {
        if text.starts_with('!') {
            return Err(PatternError::Negated);
        }
        let mut components = Vec::new();
        for name in text.split('/') {
            match name {
                "" | "." => {}
                ".." => return Err(PatternError::NotInside),
                "**" => components.push(Component::AnyDepth),
                _ => components.push(Component::Name(name.parse()?)),
            }
        }
        if components.is_empty() {
            return Err(PatternError::NotInside);
        }
        if !text.trim_end_matches('/').contains('/') {
            components.insert(0, Component::AnyDepth);
        }
        Ok(Pattern(components))
    }
}

impl Pattern {
    /// Matches only this path in the shared directory.
    pub fn literal(path: &Path) -> Result<Pattern, PatternError> {
        format!("/{}", glob::Pattern::escape(&path.to_string_lossy())).parse()
    }

    /// True for a path that matches, and for all below it.
    pub(super) fn hides(&self, path: &Path) -> bool {
        self.positions_after(path).contains(&self.0.len())
    }

    /// True if it hides the same files below both directories, so that a rename reveals nothing.
    pub(super) fn treats_alike(&self, a: &Path, b: &Path) -> bool {
        self.positions_after(a) == self.positions_after(b)
    }

    /// The numbers of components that the path can have matched.
    fn positions_after(&self, path: &Path) -> BTreeSet<usize> {
        let mut positions = BTreeSet::new();
        self.reach(0, &mut positions);
        for name in path {
            for position in std::mem::take(&mut positions) {
                match self.0.get(position) {
                    None | Some(Component::AnyDepth) => self.reach(position, &mut positions),
                    Some(Component::Name(pattern)) if pattern.matches_with(&name.to_string_lossy(), IGNORE_CASE) => {
                        self.reach(position + 1, &mut positions);
                    }
                    Some(Component::Name(_)) => {}
                }
            }
        }
        positions
    }

    fn reach(&self, position: usize, positions: &mut BTreeSet<usize>) {
        positions.insert(position);
        if let Some(Component::AnyDepth) = self.0.get(position) {
            self.reach(position + 1, positions);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_gitignore() {
        let cases = [
            (".env", "a/b/.env", "a/.envrc"),
            ("*.key", "a/.x.KEY", "key"),
            ("secrets/", "a/secrets/x", "a"),
            ("/top", "top/x", "a/top"),
            ("./a/*.pem", "a/x.pem", "b/a/x.pem"),
            ("a/**/z", "a/z", "a/b"),
        ];
        for (text, hidden, shown) in cases {
            let pattern: Pattern = text.parse().unwrap();
            assert!(pattern.hides(hidden.as_ref()) && !pattern.hides(shown.as_ref()), "{text}");
        }
        for text in ["", ".", "../x", "[", "!x"] {
            assert!(text.parse::<Pattern>().is_err(), "{text}");
        }
    }
}
