//! `/history`: SQL queries over ended jobs, their attempts, VM runs and events.

mod forwarding;
mod query;
mod render;
mod slots;

pub(super) use query::USAGE;
pub(super) use slots::QuerySlots;

use super::access::privacy::Readers;
use super::core::qid::kind;
use super::core::table::{FileContent, FileDef, KindTable};
use blixard_engine::storage::archive;
use blixard_engine_state::{ObjectKind, Permission};
use blixard_fs_tree::Behaviour;
use render::Format;

static FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "schema",
        content: FileContent::Text(|_| Ok(archive::SCHEMA.to_owned())),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE,
        help: "the tables and columns that a query can read",
    },
    FileDef {
        number: 2,
        name: Format::Columns.file_name(),
        content: FileContent::Stream(
            |request, mode| query::open(request, mode, Format::Columns),
            Some(Permission::Read),
        ),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "write a SELECT statement, then read its rows from the same open",
    },
    FileDef {
        number: 3,
        name: Format::Csv.file_name(),
        content: FileContent::Stream(|request, mode| query::open(request, mode, Format::Csv), Some(Permission::Read)),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "like query, with the rows as CSV",
    },
    FileDef {
        number: 4,
        name: Format::Json.file_name(),
        content: FileContent::Stream(|request, mode| query::open(request, mode, Format::Json), Some(Permission::Read)),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "like query, with the rows as a JSON array",
    },
];

/// Most rows come from jobs.
pub(super) static KIND: KindTable = KindTable::without_objects(kind::HISTORY, "history", FILES, ObjectKind::Job);
