//! The kinds of object, as the tree's tables define them and as commands name them.

use std::sync::LazyLock;

/// The directories that are not named by their kind's plural.
const IRREGULAR: [(&str, &str); 4] =
    [("backups", "plans"), ("storage", "storages"), ("ipam", "pools"), ("tofu", "workspaces")];

#[derive(Debug)]
pub(super) struct Kind {
    pub(super) directory: String,
    /// The names and descriptions of the verbs of its objects.
    pub(super) verbs: Vec<(&'static str, &'static str)>,
}

pub(super) static KINDS: LazyLock<Vec<Kind>> = LazyLock::new(|| {
    blixard_fs::reference::kinds().into_iter().map(|(directory, verbs)| Kind { directory, verbs }).collect()
});

impl Kind {
    pub(super) fn named(word: &str) -> Option<&'static Kind> {
        KINDS.iter().find(|kind| kind.names().contains(&word))
    }

    /// The singular, the plural, and the directory's name if that is another.
    pub(super) fn names(&self) -> Vec<&str> {
        let mut names = vec![self.singular(), self.plural()];
        names.extend(
            IRREGULAR
                .iter()
                .map(|(directory, _)| directory)
                .filter(|name| **name == self.directory && **name != self.singular()),
        );
        names
    }

    pub(super) fn plural(&self) -> &str {
        let irregular = IRREGULAR.iter().find(|(directory, _)| *directory == self.directory);
        irregular.map(|(_, plural)| *plural).or(self.directory.rsplit('/').next()).unwrap_or_default()
    }

    pub(super) fn singular(&self) -> &str {
        self.plural().trim_end_matches('s')
    }

    pub(super) fn is_vm(&self) -> bool {
        self.directory == "vms"
    }

    /// The verb that `delete` writes. A node calls it `remove`.
    pub(super) fn delete_verb(&self) -> Option<(&'static str, &'static str)> {
        self.verbs.iter().copied().find(|(verb, _)| matches!(*verb, "delete" | "remove"))
    }
}
