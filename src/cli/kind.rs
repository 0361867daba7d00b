//! The kinds of object, as the tree's tables define them and as commands name them.

use blixard_command::failure::Failure;
pub(super) use blixard_fs::reference::{AttributeDoc, Filter, KindDoc as Kind, VerbDoc};
use std::sync::LazyLock;

pub(super) static KINDS: LazyLock<Vec<Kind>> = LazyLock::new(blixard_fs::reference::kinds);

pub(super) fn named(word: &str) -> Option<&'static Kind> {
    KINDS.iter().find(|kind| names(kind).iter().any(|name| name == word))
}

pub(super) fn vms() -> Result<&'static Kind, Failure> {
    named("vm").ok_or(Failure::InvalidArguments("the tree has no VMs"))
}

/// The singular, the plural, and the directory's name if that is another.
pub(super) fn names(kind: &Kind) -> Vec<String> {
    let mut names = vec![kind.facts.noun.to_owned(), format!("{}s", kind.facts.noun)];
    if !names.contains(&kind.directory) && !kind.directory.contains('/') {
        names.push(kind.directory.clone());
    }
    names
}
