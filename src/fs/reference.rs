//! A description of every file in the tree, taken from the tables. docs/reference/files.md is generated from it.

use super::access::privacy::Clearance;
use super::core::qid::kind;
use super::core::table::{Directory, FileContent, FileDef};
pub use super::kind_doc::{KindDoc, VerbDoc};
use super::{jobs, nodes, root, vms};
pub use blixard_engine_state::attr_table::AttributeDoc;
use blixard_engine_state::{Permission, State};

/// The usage texts of the files that parse their own writes, and so have none in their table rows.
const OTHER_USAGE: &[(&str, &str)] = &[
    ("/login", super::login::USAGE),
    ("/vms/ID/exec/new", vms::exec::NEW_USAGE),
    ("/vms/ID/exec/N/ctl", vms::exec::CTL_USAGE),
    ("/vms/ID/dial", vms::exec::DIAL_USAGE),
    ("/tokens", super::users::tokens::USAGE),
    ("/apply", super::specs::USAGE),
    ("/nodes/new", nodes::NEW_USAGE),
    ("/users/NAME/tokens", super::users::tokens::USAGE),
    ("/jobs/ctl", jobs::CTL_USAGE),
    ("/backups/NAME/restore", super::plans::RESTORE_USAGE),
    ("/backups/NAME/save", super::plans::SAVE_USAGE),
    ("/select", super::select::USAGE),
    ("/dump", super::dump::USAGE),
    ("/history/query", super::history::USAGE),
];

/// The description of a file.
#[derive(Debug)]
pub struct FileDoc {
    /// The path of its directory, with placeholders, such as `/vms/ID`. It is empty for the root.
    pub directory: String,
    pub name: &'static str,
    pub help: &'static str,
    /// Who may read it in a private cluster: `anyone`, `viewer`, `owner` or `admin`.
    pub readers: &'static str,
    /// Who may write it; `None` if it is read-only.
    pub writers: Option<&'static str>,
    /// The verbs of a ctl file.
    pub verbs: Vec<VerbDoc>,
    /// The attributes of a `new` file whose kind has an attribute table.
    pub attributes: Vec<AttributeDoc>,
    /// The usage text of a `new` file, or of a ctl file that has no table of verbs.
    pub usage: Option<String>,
}

pub fn kinds() -> Vec<KindDoc> {
    crate::kind_doc::all(&root::LAYOUT)
}

/// Describes all files, in listing order.
pub fn files() -> Vec<FileDoc> {
    let directories = root::LAYOUT.directories();
    directories.iter().flat_map(|directory| directory.files.iter().map(|file| describe(directory, file))).collect()
}

fn describe(directory: &Directory, file: &FileDef) -> FileDoc {
    let path = format!("{}/{}", directory.path, file.name);
    let verbs = match file.content {
        FileContent::Ctl(verbs) | FileContent::LiveCtl(_, verbs) => verbs,
        _ => &[],
    };
    let usage = match file.content {
        FileContent::New(clone_file) => Some((clone_file.usage)(&State::new())),
        _ => OTHER_USAGE.iter().find(|(other, _)| *other == path).map(|(_, usage)| (*usage).to_owned()),
    };
    let created = root::LAYOUT.kinds.iter().find(|kind| path == format!("/{}/new", kind.name));
    let attributes = created.and_then(|kind| kind.facts.attributes).map(|docs| docs()).unwrap_or_default();
    FileDoc {
        directory: directory.path.clone(),
        name: file.name,
        help: file.help,
        readers: match file.content {
            FileContent::WriteOnly(_) => "nobody",
            _ => holders(file.read_right().unwrap_or(Permission::Read), file, directory),
        },
        writers: file.write_right(directory.owner.is_some()).map(|right| holders(right, file, directory)),
        verbs: verbs.iter().map(VerbDoc::from).collect(),
        attributes,
        usage,
    }
}

/// The least privileged users who have a right in this directory; see [`State::may`].
fn holders(right: Permission, file: &FileDef, directory: &Directory) -> &'static str {
    match (right, directory.owner) {
        (Permission::Read, _) => match file.readers.least {
            Clearance::Anonymous => "anyone",
            Clearance::User => "viewer",
            Clearance::Owner if directory.owner == Some(kind::VMS) => "user",
            Clearance::Owner => "owner",
            Clearance::Admin => "admin",
        },
        (Permission::Create, _) => "operator",
        (Permission::Use, Some(kind::VMS)) => "user",
        (
            Permission::Use | Permission::Control,
            Some(
                kind::VMS
                | kind::JOBS
                | kind::IMAGES
                | kind::SECRETS
                | kind::HOOKS
                | kind::TOFU
                | kind::VOLUMES
                | kind::OPERATIONS,
            ),
        ) => "owner",
        (Permission::Use | Permission::Control | Permission::Administer, _) => "admin",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_api::behaviour::BY_NAME;
    use blixard_fs_tree::{Behaviour, FileKind, Resumption, Writes};

    /// Every row, with its path.
    fn rows() -> Vec<(String, &'static FileDef)> {
        let mut rows = Vec::new();
        for directory in root::LAYOUT.directories() {
            rows.extend(directory.files.iter().map(|file| (format!("{}/{}", directory.path, file.name), file)));
        }
        rows
    }

    fn may_be_stream(file: &FileDef) -> bool {
        file.kind() == FileKind::Stream || matches!(file.content, FileContent::NodeLocal(_))
    }

    #[test]
    fn a_client_that_knows_only_the_name_treats_each_file_as_its_row_says() {
        for (path, file) in rows() {
            let (row, mut assumed) = (file.behaviour, Behaviour::of_name(file.name));
            // The stat tells the client whether a file is a stream, is measurable and is writable.
            if !may_be_stream(file) {
                (assumed.blocking, assumed.resumption) = (None, Resumption::Never);
            }
            if row.sizing.is_none() {
                assumed.sizing = None;
            }
            if file.write_right(true).is_none() && row.writes == Writes::Lines {
                assumed.writes = Writes::Lines;
            }
            assert_eq!(assumed, row, "{path} disagrees with BY_NAME in src/api/behaviour.rs");
        }
    }

    #[test]
    fn every_listed_name_has_a_row_with_that_behaviour() {
        let rows = rows();
        for (behaviour, names) in BY_NAME {
            for name in *names {
                assert!(rows.iter().any(|(_, file)| file.name == *name && file.behaviour == *behaviour), "{name}");
            }
        }
    }

    /// tar and rsync would copy it empty.
    #[test]
    fn no_stream_with_contents_lacks_a_size() {
        for (path, file) in rows() {
            let is_listing = matches!(file.content, FileContent::Listing(_));
            let Behaviour { blocking, resumption, sizing, .. } = file.behaviour;
            let waits = blocking.is_some() || resumption == Resumption::BeforeFirstByte;
            let has_contents = file.write_right(true).is_none() && !waits;
            if is_listing || may_be_stream(file) && has_contents {
                assert!(sizing.is_some(), "{path} needs a behaviour with a sizing");
            }
        }
    }

    #[test]
    fn every_new_and_ctl_file_is_explained() {
        for file in super::files().iter().filter(|file| matches!(file.name, "new" | "ctl")) {
            assert!(file.usage.is_some() || !file.verbs.is_empty(), "{}/{}", file.directory, file.name);
        }
    }
}
