//! The documentation of an attribute table: data for the reference page, and the usage text of `new`.

use super::row::DefaultDoc;
use super::syntax::{Form, Printer};
use super::{Attribute, Storage, Table};
use blixard_text::AttributeDoc;

impl<S: Default, C> Table<S, C> {
    /// Describes every attribute.
    pub fn docs(&self) -> Vec<AttributeDoc> {
        self.0.iter().map(Attribute::doc).collect()
    }

    /// A `# name=FORM  help` comment for each attribute.
    pub fn usage(&self) -> String {
        self.docs().iter().map(AttributeDoc::usage).collect()
    }
}

impl<S: Default, C> Attribute<S, C> {
    pub(super) fn doc(&self) -> AttributeDoc {
        let form = match self.storage {
            Storage::Fixed(spec) | Storage::Settable { spec, .. } | Storage::Routable { spec, .. } => spec.form(),
            Storage::External { form, .. } => Form::new(form),
        };
        AttributeDoc {
            name: self.name.to_owned(),
            form: form.placeholder,
            default: match self.default {
                DefaultDoc::Field => self.printed_default(),
                DefaultDoc::Text(text) => Some(text.to_owned()),
                DefaultDoc::Omitted => None,
            },
            bounds: form.bounds,
            is_settable: self.is_settable(),
            is_repeatable: form.is_repeatable,
            since: self.since,
            help: self.help.to_owned(),
        }
    }

    fn printed_default(&self) -> Option<String> {
        let mut word = String::new();
        self.spec_field()?.print(&S::default(), Printer::new(&mut word).named(self.name)).ok()?;
        word.split_once('=').map(|(_, value)| value.to_owned())
    }
}
