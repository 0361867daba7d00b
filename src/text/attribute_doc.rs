//! The description of an attribute, for usage texts, help, forms and the reference page.

use serde::{Deserialize, Serialize};

/// The column of the usage text at which the help starts.
const HELP_COLUMN: usize = 22;
/// Help is wrapped between clauses to stay within this width.
const USAGE_COLUMNS: usize = 100;

/// The description of one attribute.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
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

impl AttributeDoc {
    /// Describes an attribute that its file parses without a table of attributes.
    pub fn new(name: &str, form: &str, help: &str) -> AttributeDoc {
        AttributeDoc { name: name.to_owned(), form: form.to_owned(), help: help.to_owned(), ..AttributeDoc::default() }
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
