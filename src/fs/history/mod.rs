//! `/history`: SQL queries over ended jobs, their attempts, VM runs and events.

mod forwarding;
mod query;
mod render;
mod slots;

pub(super) use query::USAGE;
pub(super) use slots::QuerySlots;

use super::access::privacy::Readers;
use super::core::qid::kind;
use super::core::row;
use super::core::table::FileContent::{Stream, Text};
use super::core::table::{FileDef, KindTable};
use blixard_engine::storage::archive;
use blixard_engine_state::{ObjectKind, Permission};
use blixard_fs_tree::Behaviour;
use render::Format;

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::file(1, "schema", Text(|_| Ok(archive::SCHEMA.to_owned())), Readers::ANYONE,
        "the tables and columns that a query can read"),
    row::file(2, Format::Columns.file_name(),
        Stream(|request, mode| query::open(request, mode, Format::Columns), Some(Permission::Read)), Readers::USERS,
        "write a SELECT statement, then read its rows from the same open").behaves_as(Behaviour::REQUEST),
    row::file(3, Format::Csv.file_name(),
        Stream(|request, mode| query::open(request, mode, Format::Csv), Some(Permission::Read)), Readers::USERS,
        "like query, with the rows as CSV").behaves_as(Behaviour::REQUEST),
    row::file(4, Format::Json.file_name(),
        Stream(|request, mode| query::open(request, mode, Format::Json), Some(Permission::Read)), Readers::USERS,
        "like query, with the rows as a JSON array").behaves_as(Behaviour::REQUEST),
];

/// Most rows come from jobs.
pub(super) static KIND: KindTable = KindTable::without_objects(kind::HISTORY, "history", FILES, ObjectKind::Job);
