//! Attribute tables: one row for each `name=value` that a kind of object accepts.
//!
//! A row ([`Attribute`]) binds a name to a struct field and to the [`Syntax`] of its value, which parses, prints and
//! checks it. Everything that handles all attributes is a loop over the [`Table`]: the accepted names, parsing, bounds
//! checks, the text and JSON forms, the usage text and the reference page. Defaults are declared with the fields; see
//! `spec_struct!`.
//!
//! A table describes two structs. `S` is the spec, which has every attribute. `C` has only the attributes that a user
//! gave: the changes of a VM's `set`, or the part of a job request that routes may override.

mod declare;
mod docs;
mod field;
mod heir;
mod optional;
mod row;
pub mod syntax;
#[cfg(test)]
pub(crate) mod testing;

pub use blixard_text::AttributeDoc;
pub(crate) use declare::{settable, spec_and_changes, spec_struct};
pub(crate) use field::{Binding, Field, Resolved, bind};
pub(crate) use heir::Heir;
pub(crate) use optional::{Given, Optional, OrEmpty};
pub(crate) use row::{Attribute, Storage, row};

use blixard_text::{Attr, Refusal};
use serde_json::{Map, Value};
use std::cell::LazyCell;
use std::fmt;
use syntax::{Printer, Word};

/// The attributes of one kind of object, in the order in which they are printed.
pub struct Table<S: 'static, C: 'static>(pub(crate) &'static [Attribute<S, C>]);

impl<S: Default, C: Default> Table<S, C> {
    /// Parses the words of a line into a spec. Unknown names are skipped: the caller rejects them first.
    pub fn parse(&self, spec: &mut S, attrs: &[Attr]) -> Result<(), Refusal> {
        self.words(attrs).try_for_each(|(row, word)| match row.storage {
            Storage::Fixed(field) | Storage::Settable { spec: field, .. } => field.parse(spec, word),
            Storage::Routable { .. } | Storage::External { .. } => Ok(()),
        })
    }

    /// Like [`Table::parse`], for the attributes that have a field in `C`.
    pub fn parse_given(&self, given: &mut C, attrs: &[Attr]) -> Result<(), Refusal> {
        self.words(attrs).try_for_each(|(row, word)| row.given_field().map_or(Ok(()), |field| field.parse(given, word)))
    }

    fn words<'a>(&self, attrs: &'a [Attr]) -> impl Iterator<Item = (&'static Attribute<S, C>, Word<'a>)> {
        let rows = self.0;
        attrs.iter().filter_map(move |attr| {
            let row = rows.iter().find(|row| row.name == attr.key)?;
            Some((row, Word { name: row.name, text: attr.value.as_deref()? }))
        })
    }

    /// Checks that each attribute is within its bounds (EINVAL).
    pub(crate) fn check(&self, spec: &S) -> Result<(), Refusal> {
        self.spec_fields().try_for_each(|(row, field)| field.check(spec, row.name))
    }

    /// Applies the changes of a `set`.
    pub fn apply(&self, spec: &mut S, changes: &C) {
        for row in self.0 {
            if let Storage::Settable { apply, .. } = row.storage {
                apply(spec, changes);
            }
        }
    }

    /// True if a spec has no value for this attribute by default.
    pub(crate) fn is_optional(&self, name: &str) -> bool {
        self.spec_fields().any(|(row, field)| row.name == name && field.json(&S::default()).is_null())
    }

    /// Gives an attribute that `set` takes its default.
    pub(crate) fn reset(&self, spec: &mut S, name: &str) {
        if let Some((_, field)) = self.spec_fields().find(|(row, _)| row.name == name && row.is_settable()) {
            field.copy(spec, &S::default());
        }
    }

    /// The changes of a `set` that turns one spec into another. The table must have no repeatable attribute.
    pub fn changes_between(&self, old: &S, new: &S) -> Result<C, Refusal> {
        let mut changes = C::default();
        for (row, field) in self.spec_fields().filter(|(_, field)| field.differs(old, new)) {
            let mut word = String::new();
            let _infallible = field.print(new, Printer::new(&mut word).named(row.name));
            if word.is_empty() {
                word = format!("{}=", row.name);
            }
            self.parse_given(&mut changes, &blixard_text::attrs::parse_words(&word)?)?;
        }
        Ok(changes)
    }

    /// The rules that a spec needs: those of the newest attribute that differs from its default, or else `oldest`.
    pub(crate) fn since(&self, spec: &S, oldest: u8) -> u8 {
        self.newest_rules(spec, Attribute::spec_field).unwrap_or(oldest)
    }

    /// Like [`Table::since`], for the attributes that have a field in `C`.
    pub(crate) fn given_since(&self, given: &C, oldest: u8) -> u8 {
        self.newest_rules(given, Attribute::given_field).unwrap_or(oldest)
    }

    fn newest_rules<T: Default + 'static>(
        &self,
        value: &T,
        field: impl Fn(&Attribute<S, C>) -> Option<&'static dyn Field<T>>,
    ) -> Option<u8> {
        // A default allocates, and is not needed for the attributes of the first release.
        let default = LazyCell::new(T::default);
        let needed = |row: &Attribute<S, C>| {
            row.since.filter(|_| field(row).is_some_and(|field| field.differs(value, &default)))
        };
        self.0.iter().filter_map(needed).max()
    }

    /// The attributes that differ from their defaults.
    pub(crate) fn names_set_in(&self, spec: &S) -> impl Iterator<Item = &'static str> {
        let default = S::default();
        self.spec_fields().filter(move |(_, field)| field.differs(spec, &default)).map(|(row, _)| row.name)
    }

    /// Like [`Table::names_set_in`], for the attributes that have a field in `C`.
    pub(crate) fn names_given_in(&self, given: &C) -> impl Iterator<Item = &'static str> {
        let default = C::default();
        self.given_fields().filter(move |(_, field)| field.differs(given, &default)).map(|(row, _)| row.name)
    }

    /// A copy without the fields that have no row.
    pub(crate) fn given_attributes(&self, given: &C) -> C {
        let mut copy = C::default();
        self.given_fields().for_each(|(_, field)| field.copy(&mut copy, given));
        copy
    }

    /// Prints a spec in the syntax of `new`.
    pub fn print(&self, spec: &S, out: &mut dyn fmt::Write) -> fmt::Result {
        let mut line = Printer::new(out);
        self.spec_fields().try_for_each(|(row, field)| field.print(spec, line.named(row.name)))
    }

    /// Prints the changes of a `set`, each after a space.
    pub(crate) fn print_changes(&self, changes: &C, out: &mut dyn fmt::Write) -> fmt::Result {
        self.print_changes_as(changes, out, |name| name)
    }

    /// Like [`Table::print_changes`], with another key for some attributes.
    pub(crate) fn print_changes_as(
        &self,
        changes: &C,
        out: &mut dyn fmt::Write,
        key_of: impl Fn(&'static str) -> &'static str,
    ) -> fmt::Result {
        let mut line = Printer::continuing(out);
        self.given_fields().try_for_each(|(row, field)| field.print(changes, line.named(key_of(row.name))))
    }

    /// Prints a request in the syntax of `new`: routable attributes from `given`, and the others from `spec`.
    pub(crate) fn print_request(&self, spec: &S, given: &C, out: &mut dyn fmt::Write) -> fmt::Result {
        let mut line = Printer::new(out);
        self.spec_fields().try_for_each(|(row, field)| match row.storage {
            Storage::Routable { request, .. } => request.print(given, line.named(row.name)),
            _ => field.print(spec, line.named(row.name)),
        })
    }

    /// Prints the attributes that differ in `next` and wait for the next start. A removed one has no value.
    pub(crate) fn print_pending(&self, current: &S, next: &S, out: &mut dyn fmt::Write) -> fmt::Result {
        let mut line = Printer::new(out);
        let mut pending = self.spec_fields().filter(|(row, field)| row.needs_restart && field.differs(current, next));
        pending.try_for_each(|(row, field)| {
            if row.is_private {
                return line.named(row.name).value("(hidden)");
            }
            field.print(next, line.named(row.name))?;
            if line.has_value() { Ok(()) } else { line.value("") }
        })
    }

    /// Copies the attributes that only a restart can change.
    pub(crate) fn copy_fixed_at_start(&self, to: &mut S, from: &S) {
        self.spec_fields().filter(|(row, _)| row.needs_restart).for_each(|(_, field)| field.copy(to, from));
    }

    /// A spec as a JSON object.
    pub(crate) fn json(&self, spec: &S) -> Map<String, Value> {
        let mut object = Map::new();
        // Not `collect`, which would sort the pairs in a temporary vector.
        object.extend(self.spec_fields().filter_map(|(row, field)| Some((row.json_key?.to_owned(), field.json(spec)))));
        object
    }

    /// What [`Table::json`] has for an attribute that was given this text. None if the table does not parse it.
    pub fn json_of(&self, name: &str, text: &str) -> Result<Option<Value>, Refusal> {
        let Some((row, field)) = self.spec_fields().find(|(row, _)| row.name == name) else { return Ok(None) };
        let mut spec = S::default();
        field.parse(&mut spec, Word { name: row.name, text })?;
        Ok(Some(field.json(&spec)).filter(|value| !value.is_null()))
    }

    fn given_fields(&self) -> impl Iterator<Item = (&'static Attribute<S, C>, &'static dyn Field<C>)> {
        self.0.iter().filter_map(|row| Some((row, row.given_field()?)))
    }

    fn spec_fields(&self) -> impl Iterator<Item = (&'static Attribute<S, C>, &'static dyn Field<S>)> {
        self.0.iter().filter_map(|row| Some((row, row.spec_field()?)))
    }
}

impl<S, C> Table<S, C> {
    /// The names that `new` accepts.
    pub const fn names(&self) -> Names {
        self.select_names(false)
    }

    /// The names that `set` accepts.
    pub const fn settable_names(&self) -> Names {
        self.select_names(true)
    }

    const fn select_names(&self, only_settable: bool) -> Names {
        let (mut names, mut rows) = (Names { slots: [""; NAMES_MAX], count: 0 }, self.0);
        while let [row, rest @ ..] = rows {
            if row.is_settable() || !only_settable {
                names = names.with(row.name);
            }
            rows = rest;
        }
        names
    }
}

/// The capacity of [`Names`]. Exceeding it is a compile-time error.
const NAMES_MAX: usize = 96;

/// A list of attribute names that is built at compile time, because verb tables are constants.
pub struct Names {
    slots: [&'static str; NAMES_MAX],
    count: usize,
}

impl Names {
    pub const fn with(mut self, name: &'static str) -> Names {
        if let (_, [free, ..]) = self.slots.split_at_mut(self.count) {
            *free = name;
        }
        self.count += 1;
        self
    }

    pub const fn as_slice(&self) -> &[&'static str] {
        self.slots.split_at(self.count).0
    }
}
