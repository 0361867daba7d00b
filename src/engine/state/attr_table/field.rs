//! Fields with their types erased, so that one table can hold them all.

use super::syntax::{Form, Printer, Syntax, Word};
use blixard_text::Refusal;
use serde_json::Value;
use std::fmt;

/// The operations of [`Syntax`], applied to one field of `S`.
pub(crate) trait Field<S> {
    fn form(&self) -> Form;
    fn parse(&self, owner: &mut S, word: Word<'_>) -> Result<(), Refusal>;
    fn check(&self, owner: &S, name: &str) -> Result<(), Refusal>;
    fn print(&self, owner: &S, line: &mut Printer<'_>) -> fmt::Result;
    fn json(&self, owner: &S) -> Value;
    fn differs(&self, a: &S, b: &S) -> bool;
    fn copy(&self, to: &mut S, from: &S);
}

/// A field of type `T` in `S`, with the syntax `X`.
pub(crate) struct Binding<S, T, X> {
    pub(crate) syntax: X,
    pub(crate) get: fn(&S) -> &T,
    pub(crate) get_mut: fn(&mut S) -> &mut T,
}

/// Builds a [`Binding`], as in `bind!(VmSpec, constraints.node, Optional(Name))`.
macro_rules! bind {
    ($owner:ty, $($field:ident).+, $syntax:expr) => {
        &$crate::attr_table::Binding::<$owner, _, _> {
            syntax: $syntax,
            get: |owner| &owner.$($field).+,
            get_mut: |owner| &mut owner.$($field).+,
        }
    };
}
pub(crate) use bind;

impl<S, T: Clone + PartialEq, X: Syntax<T>> Field<S> for Binding<S, T, X> {
    fn form(&self) -> Form {
        self.syntax.form()
    }

    fn parse(&self, owner: &mut S, word: Word<'_>) -> Result<(), Refusal> {
        self.syntax.merge((self.get_mut)(owner), self.syntax.parse(word)?);
        Ok(())
    }

    fn check(&self, owner: &S, name: &str) -> Result<(), Refusal> {
        self.syntax.check(name, (self.get)(owner))
    }

    fn print(&self, owner: &S, line: &mut Printer<'_>) -> fmt::Result {
        self.syntax.print((self.get)(owner), line)
    }

    fn json(&self, owner: &S) -> Value {
        self.syntax.json((self.get)(owner))
    }

    fn differs(&self, a: &S, b: &S) -> bool {
        (self.get)(a) != (self.get)(b)
    }

    fn copy(&self, to: &mut S, from: &S) {
        (self.get_mut)(to).clone_from((self.get)(from));
    }
}

/// A field whose value depends on the clock or on the cluster's state, like `deadline=1h`. The caller parses it, and
/// the table only shows it.
pub(crate) struct Resolved<S> {
    pub(crate) form: &'static str,
    pub(crate) print: fn(&S, &mut Printer<'_>) -> fmt::Result,
    pub(crate) json: fn(&S) -> Value,
}

impl<S> Field<S> for Resolved<S> {
    fn form(&self) -> Form {
        Form::new(self.form)
    }

    fn parse(&self, _owner: &mut S, _word: Word<'_>) -> Result<(), Refusal> {
        Ok(())
    }

    fn check(&self, _owner: &S, _name: &str) -> Result<(), Refusal> {
        Ok(())
    }

    fn print(&self, owner: &S, line: &mut Printer<'_>) -> fmt::Result {
        (self.print)(owner, line)
    }

    fn json(&self, owner: &S) -> Value {
        (self.json)(owner)
    }

    fn differs(&self, a: &S, b: &S) -> bool {
        (self.json)(a) != (self.json)(b)
    }

    fn copy(&self, _to: &mut S, _from: &S) {}
}
