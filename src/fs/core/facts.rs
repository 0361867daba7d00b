//! The part of a kind's table from which the command line, `/schema` and the reference are made.

use blixard_engine_state::attr_table::AttributeDoc;

#[derive(Debug)]
pub struct KindFacts {
    /// What one object is called.
    pub noun: &'static str,
    /// Those of `new`, if they are not only in its usage text.
    pub(crate) attributes: Option<fn() -> Vec<AttributeDoc>>,
    /// The keys of `json` that are no attributes and have fixed values. A key may have several rows.
    pub keywords: &'static [(&'static str, &'static [&'static str])],
    /// The verbs that can fail after their write, each with the key of `json` that then has the error. `create` stands
    /// for a write to `new`.
    pub outcomes: &'static [(&'static str, &'static str)],
    /// What is lost for good when one is deleted.
    pub loss: Option<&'static str>,
    /// The keys by which the `json` of a VM or volume names one as the place of its disk.
    pub holds_disks_as: &'static [&'static str],
}

impl KindFacts {
    pub(crate) const fn of(noun: &'static str) -> KindFacts {
        KindFacts { noun, attributes: None, keywords: &[], outcomes: &[], loss: None, holds_disks_as: &[] }
    }
}

/// Reads the lines `# name=FORM  help` of a usage text.
pub(super) fn attributes_in(usage: &str) -> Vec<AttributeDoc> {
    let describe = |line: &str| {
        let (word, help) = line.strip_prefix("# ")?.split_once(' ')?;
        let (name, form) = word.split_once('=')?;
        Some(AttributeDoc::new(name, form, help.trim()))
    };
    usage.lines().filter_map(describe).collect()
}
