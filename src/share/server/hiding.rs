//! The patterns of `--hide`. As in .gitignore, one without a slash matches a name at any depth.

use std::collections::BTreeSet;
use std::path::Path;
use std::str::FromStr;

use glob::MatchOptions;
use serde::{Deserialize, Serialize};

/// On some file systems another case reaches the same file.
const IGNORE_CASE: MatchOptions =
    MatchOptions { case_sensitive: false, require_literal_separator: true, require_literal_leading_dot: false };

#[derive(Debug, Clone)]
enum Component {
    /// `**`.
    AnyDepth,
    Name(glob::Pattern),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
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
        if Pattern::matches_at_any_depth(text) {
            components.insert(0, Component::AnyDepth);
        }
        Ok(Pattern(components))
    }
}

impl TryFrom<String> for Pattern {
    type Error = PatternError;

    fn try_from(text: String) -> Result<Pattern, PatternError> {
        text.parse()
    }
}

impl From<Pattern> for String {
    fn from(pattern: Pattern) -> String {
        let names = pattern.0.iter().map(|component| match component {
            Component::AnyDepth => "**",
            Component::Name(name) => name.as_str(),
        });
        names.flat_map(|name| ["/", name]).collect()
    }
}

impl Pattern {
    pub fn matches_at_any_depth(text: &str) -> bool {
        !text.trim_end_matches('/').contains('/')
    }

    /// Reads a pattern with a slash from this subdirectory. One without still matches in the whole share.
    pub fn relative_to(mut base: &Path, mut text: &str) -> Result<Pattern, PatternError> {
        if Pattern::matches_at_any_depth(text) || text.starts_with('!') {
            return text.parse();
        }
        while let Some(rest) = text.strip_prefix("../") {
            base = base.parent().ok_or(PatternError::NotInside)?;
            text = rest;
        }
        format!("/{}/{text}", glob::Pattern::escape(&base.to_string_lossy())).parse()
    }

    /// Matches only this path in the shared directory.
    pub fn literal(path: &Path) -> Result<Pattern, PatternError> {
        format!("/{}", glob::Pattern::escape(&path.to_string_lossy())).parse()
    }

    /// True for a path that matches, and for all below it.
    pub fn hides(&self, path: &Path) -> bool {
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
    fn a_pattern_with_a_slash_starts_from_the_current_directory() {
        let read = |text| Pattern::relative_to("[a]/b".as_ref(), text).map(String::from).ok();
        assert_eq!(read("*.key").unwrap(), "/**/*.key");
        assert_eq!(read("c/*.key").unwrap(), "/[[]a[]]/b/c/*.key");
        assert_eq!(read("../../top").unwrap(), "/top");
        assert_eq!([read("../../../out"), read("!c/d")], [None, None]);
    }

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
            let pattern = Pattern::try_from(String::from(text.parse::<Pattern>().unwrap())).unwrap();
            assert!(pattern.hides(hidden.as_ref()) && !pattern.hides(shown.as_ref()), "{text}");
        }
        for text in ["", ".", "../x", "[", "!x"] {
            assert!(text.parse::<Pattern>().is_err(), "{text}");
        }
    }
}
