//! The descriptions of kinds and their verbs, for clients.

use crate::core::facts::KindFacts;
use crate::core::table::{KindTable, Layout};
use crate::core::verbs::Verb;
use blixard_engine_state::attr_table::AttributeDoc;

/// The description of a ctl file's verb.
#[derive(Debug)]
pub struct VerbDoc {
    pub name: &'static str,
    pub attributes: &'static [&'static str],
    pub help: &'static str,
}

impl From<&Verb> for VerbDoc {
    fn from(verb: &Verb) -> VerbDoc {
        VerbDoc { name: verb.name, attributes: verb.attributes, help: verb.help }
    }
}

/// A kind that has objects.
pub struct KindDoc {
    pub directory: String,
    pub facts: &'static KindFacts,
    /// Whether a name is only a link to a number.
    pub is_numbered: bool,
    pub has_new: bool,
    pub has_wait: bool,
    pub verbs: Vec<VerbDoc>,
    table: &'static KindTable,
}

impl KindDoc {
    /// Those of `new`.
    pub fn attributes(&self) -> Vec<AttributeDoc> {
        self.table.attributes()
    }
}

impl std::fmt::Debug for KindDoc {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.directory)
    }
}

pub(crate) fn all(layout: &Layout) -> Vec<KindDoc> {
    let describe = |table: &'static KindTable| KindDoc {
        directory: layout.path_of(table),
        facts: &table.facts,
        is_numbered: table.numbered,
        has_new: table.clone_file().is_some(),
        has_wait: table.object_files.iter().any(|file| file.name == "wait"),
        verbs: table.verbs().map(VerbDoc::from).collect(),
        table,
    };
    layout.kinds.iter().copied().filter(|kind| !kind.object_files.is_empty()).map(describe).collect()
}
