//! The part of a kind's table from which the command line, `/schema`, the reference and the replies of `new` are made.

use blixard_engine_state::State;
use blixard_engine_state::attr_table::AttributeDoc;
use blixard_text::Refusal;

/// Whether the creation of the object with this id has succeeded. None while a node works on it.
pub(crate) type CreationOutcome = fn(&State, u64) -> Option<Result<(), Refusal>>;

#[derive(Debug)]
pub struct KindFacts {
    /// What one object is called.
    pub noun: &'static str,
    /// Those of `new`, if they are not only in its usage text.
    pub(crate) attributes: Option<fn() -> Vec<AttributeDoc>>,
    /// The keys of `json` that are no attributes and have fixed values. A key may have several rows.
    pub keywords: &'static [(&'static str, &'static [&'static str])],
    /// What is lost for good when one is deleted.
    pub loss: Option<&'static str>,
    /// The outcome of `new` with `reply=call`.
    pub(crate) creation_outcome: CreationOutcome,
}

impl KindFacts {
    pub(crate) const fn of(noun: &'static str) -> KindFacts {
        KindFacts { noun, attributes: None, keywords: &[], loss: None, creation_outcome: |_, _| Some(Ok(())) }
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
