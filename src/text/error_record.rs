//! A line of the file `errors`: one of a user's recent errors, as data.

use crate::Message;
use serde::{Deserialize, Deserializer, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorRecord {
    /// Later than that of the user's previous error.
    pub time: String,
    /// Such as `EBUSY`.
    pub errno: String,
    /// In the terms of the tree.
    pub message: String,
    /// The object whose file has failed. None for a file of the cluster or of a kind.
    pub subject: Option<Subject>,
    /// None unless the message names a VM or has a remedy.
    #[serde(default, deserialize_with = "known_parts")]
    pub parts: Option<Message>,
    /// It has occurred on the reader's own connection.
    pub own: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    /// Its directory, such as `vms/7` or `images/debian`.
    pub path: String,
    pub name: Option<String>,
}

impl Subject {
    /// False if the path is certainly not that of one of its files.
    pub fn may_have(&self, path: &str) -> bool {
        let names = Vec::from_iter(path.split('/').filter(|name| !matches!(*name, "" | ".")));
        // Only the server knows where these lead.
        if names.first() == Some(&"self") || names.contains(&"..") {
            return true;
        }
        let Some((kind, entry)) = self.path.rsplit_once('/') else { return true };
        let kind = Vec::from_iter(kind.split('/'));
        match names.strip_prefix(kind.as_slice()) {
            Some([object, ..]) => *object == entry || Some(*object) == self.name.as_deref(),
            _ => false,
        }
    }
}

/// A later release may add kinds of part. The reader then makes do with the plain message.
fn known_parts<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Message>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Parts {
        Known(Message),
        Other(serde::de::IgnoredAny),
    }
    Ok(match Parts::deserialize(deserializer)? {
        Parts::Known(message) => Some(message),
        Parts::Other(_) => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_has_the_files_below_its_number_and_its_name() {
        let vm = Subject { path: "vms/7".to_owned(), name: Some("web".to_owned()) };
        for path in ["vms/7/ctl", "/vms/web/snapshots/a/disk", "./vms//7", "self/ctl", "vms/8/../7/ctl"] {
            assert!(vm.may_have(path), "{path}");
        }
        for path in ["vms/70/ctl", "vms/db/ctl", "vms/new", "vms", "jobs/7/ctl", "ctl"] {
            assert!(!vm.may_have(path), "{path}");
        }
        let queue = Subject { path: "jobs/queues/ci".to_owned(), name: Some("ci".to_owned()) };
        assert!(queue.may_have("jobs/queues/ci/ctl") && !queue.may_have("jobs/ci/ctl"));
    }
}
