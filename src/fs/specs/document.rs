//! Splits a spec file into its lines. The kinds parse the attributes.

use super::kinds::{KINDS, Kind};
use super::line::{Line, refused_at, value};
use crate::core::verbs::Attributes;
use blixard_engine_state::ObjectKind;
use blixard_text::attrs::{self, AttrLine};
use blixard_text::{Refusal, name, unknown, yes_no};
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Document {
    pub(super) set: Option<String>,
    pub(super) lines: Vec<(&'static Kind, Line)>,
    /// The line number of each object.
    pub(super) declared: BTreeMap<(ObjectKind, String), usize>,
    /// False for `diff`.
    pub(super) is_applied: bool,
    pub(super) prunes: bool,
    pub(super) up: Option<UpOptions>,
}

/// The attributes that go with `up=yes`.
pub(super) struct UpOptions {
    /// The one VM whose line is due.
    pub(super) turn: Option<String>,
    pub(super) permits_protected: bool,
}

impl UpOptions {
    fn parse(options: &Attributes<'_>) -> Result<Option<UpOptions>, Refusal> {
        let turn = options.text("turn").map(str::to_owned);
        let permits_protected = options.parsed("protected", yes_no::parse)? == Some(true);
        if options.parsed("up", yes_no::parse)? == Some(true) {
            return Ok(Some(UpOptions { turn, permits_protected }));
        }
        if turn.is_some() || permits_protected {
            return Err(Refusal::invalid("invalid last line: turn= and protected= need up=yes"));
        }
        Ok(None)
    }
}

impl Document {
    /// Whether the text ends with the line that says what to do with it.
    pub(super) fn is_complete(text: &[u8]) -> bool {
        let last = text.strip_suffix(b"\n").and_then(|text| text.rsplit(|byte| *byte == b'\n').next());
        matches!(last.and_then(|line| line.split(u8::is_ascii_whitespace).next()), Some(b"diff" | b"apply"))
    }

    pub(super) fn parse(text: &[u8]) -> Result<Document, Refusal> {
        let text = blixard_text::decode(text)?;
        let text = text.trim_end();
        let (objects, last) = text.rsplit_once('\n').unwrap_or(("", text));
        let lines = blixard_text::continuation::parse(objects)?;
        let last = attrs::parse_line(last)?;
        let (verb, options) = last.split_first().ok_or_else(|| Refusal::invalid("invalid spec file: it is empty"))?;
        // After a file in UTF-16, the bytes of an appended `apply` decode to other characters.
        if !matches!(verb.key.as_str(), "diff" | "apply") {
            return Err(Refusal::invalid("invalid last line: it is not in the encoding of the text before it"));
        }
        let options = Attributes::new(options, &["prune", "up", "turn", "protected"], &verb.key)?;
        let prunes = options.parsed("prune", yes_no::parse)? == Some(true);
        let up = UpOptions::parse(&options)?;
        if prunes && up.is_some() {
            return Err(Refusal::invalid("invalid prune: it does not go with up=yes; prune afterwards"));
        }
        let mut document = Document { is_applied: verb.key == "apply", prunes, up, ..Document::default() };
        for line in lines {
            let number = line.number;
            document.add(line).map_err(|refusal| refused_at(format_args!("line {number}"), &refusal))?;
        }
        if prunes && document.set.is_none() {
            return Err(Refusal::invalid("invalid prune: the file names no set; add a line such as 'set name=lab'"));
        }
        Ok(document)
    }

    fn add(&mut self, AttrLine { number, mut attrs }: AttrLine) -> Result<(), Refusal> {
        attrs::check_no_duplicates(&attrs)?;
        let first = attrs.remove(0);
        let kind = KINDS.iter().find(|kind| kind.word() == first.key);
        if kind.is_none() && first.key != "set" || first.value.is_some() {
            let words = Vec::from_iter(KINDS.iter().map(|kind| kind.word()).chain(["set"]));
            return Err(unknown("kind", &first.key, &words));
        }
        let missing = || Refusal::invalid(format!("invalid {0}: name= is missing, as in '{0} name=web'", first.key));
        let name = value(&attrs, "name").ok_or_else(missing)?.to_owned();
        name::check(&name)?;
        let Some(kind) = kind else {
            Attributes::new(&attrs, &["name"], "set")?;
            return self
                .set
                .replace(name)
                .map_or(Ok(()), |_| Err(Refusal::invalid("invalid set: a file has only one")));
        };
        if let Some(earlier) = self.declared.insert((kind.table.entity, name.clone()), number) {
            return Err(Refusal::invalid(format!("invalid {} '{name}': line {earlier} has it too", kind.word())));
        }
        if value(&attrs, "id").is_some() {
            return Err(Refusal::invalid("invalid id=: the name identifies the object; leave it out"));
        }
        self.lines.push((kind, Line { number, name, attrs }));
        Ok(())
    }
}
