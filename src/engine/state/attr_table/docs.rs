//! The documentation of an attribute table: data for the reference page, and the usage text of `new`.

use super::row::DefaultDoc;
use super::syntax::{Form, Printer};
use super::{Attribute, Storage, Table};

/// The column of the usage text at which the help starts.
const HELP_COLUMN: usize = 22;
/// Help is wrapped between clauses to stay within this width.
const USAGE_COLUMNS: usize = 100;

/// The description of one attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttributeDoc {
    pub name: String,
    /// A placeholder such as `SIZE`, or keywords such as `yes|no`.
    pub form: String,
    /// None if the attribute is required, or unset by default.
    pub default: Option<String>,
    /// Such as `32M to 1T`.
    pub bounds: Option<String>,
    /// Whether `set` takes it.
    pub is_settable: bool,
    /// Whether a line may give it more than once.
    pub is_repeatable: bool,
    /// The rules that introduced it; None if the first release had it.
    pub since: Option<u8>,
    pub help: String,
}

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

impl AttributeDoc {
    /// Describes an attribute that its file parses without a [`Table`].
    pub fn new(name: &str, form: &str, help: &str) -> AttributeDoc {
        AttributeDoc {
            name: name.to_owned(),
            form: form.to_owned(),
            default: None,
            bounds: None,
            is_settable: false,
            is_repeatable: false,
            since: None,
            help: help.to_owned(),
        }
    }

    /// Its default, also if only its help states that.
    pub fn default_value(&self) -> Option<&str> {
        self.default.as_deref().or_else(|| Some(self.help.rsplit_once("default: ")?.1))
    }

    /// Its values, if they are a fixed set of words.
    pub fn keywords(&self) -> Vec<&str> {
        let has_placeholder = self.form.contains(char::is_uppercase);
        if self.form.contains('|') && !has_placeholder { self.form.split('|').collect() } else { Vec::new() }
    }

    /// Its lines in the usage text of `new`.
    pub fn usage(&self) -> String {
        let default = self.default.as_ref().map(|default| format!("default: {default}"));
        let facts = [self.is_repeatable.then_some("repeatable"), self.bounds.as_deref(), default.as_deref()];
        let mut text = String::new();
        let mut line = format!("{:<HELP_COLUMN$}", format!("# {}={}  ", self.name, self.form));
        for (index, clause) in self.help.split("; ").chain(facts.into_iter().flatten()).enumerate() {
            if index > 0 && line.len() + "; ".len() + clause.len() >= USAGE_COLUMNS {
                text.extend([line.as_str(), ";\n"]);
                line = format!("{:<HELP_COLUMN$}", "#");
            } else if index > 0 {
                line.push_str("; ");
            }
            line.push_str(clause);
        }
        text + &line + "\n"
    }
}
