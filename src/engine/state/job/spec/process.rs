//! `entrypoint=`, `user=` and `workdir=`, which jobs and VMs of container images have.

use super::syntax::{Argv, shell_argv};
use crate::attr_table::spec_and_changes;
use crate::attr_table::syntax::{Form, Printer, Syntax, Text, Word};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fmt;
use thin_vec::ThinVec;

/// A job's user goes on the kernel's command line.
pub(crate) const USER: Text = Text { form: "USER[:GROUP]", is_valid: |text| text.splitn(2, ':').all(is_account) };
pub(crate) const DIRECTORY: Text = Text { form: "/PATH", is_valid: |text| text.starts_with('/') };
const ACCOUNT_BYTES_MAX: usize = 32;

spec_and_changes! {
    /// An empty value keeps the image's.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct ProcessSpec {
        pub entry_point: ThinVec<String> = ThinVec::new() => Option<ThinVec<String>>,
        pub user: String = String::new() => Option<String>,
        pub dir: String = String::new() => Option<String>,
    }

    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    pub struct ProcessChanges { .. }
}

impl ProcessSpec {
    /// The name of the first attribute that is set.
    pub fn first_given(&self) -> Option<&'static str> {
        let unset = [
            ("entrypoint", self.entry_point.is_empty()),
            ("user", self.user.is_empty()),
            ("workdir", self.dir.is_empty()),
        ];
        unset.into_iter().find(|(_, is_unset)| !is_unset).map(|(name, _)| name)
    }
}

fn is_account(name: &str) -> bool {
    (1..=ACCOUNT_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// An optional command, as one argument per line.
pub(crate) struct Words;

impl Syntax<ThinVec<String>> for Words {
    fn form(&self) -> Form {
        Argv.form()
    }

    fn parse(&self, word: Word<'_>) -> Result<ThinVec<String>, Refusal> {
        Argv.parse(word)
    }

    fn check(&self, name: &str, words: &ThinVec<String>) -> Result<(), Refusal> {
        match words.first().map(String::as_str) {
            None => Ok(()),
            Some("") => Err(Refusal::invalid(format!(
                "invalid {name}=: it is empty; leave it out, or give cmd=, which runs without the image's entry point"
            ))),
            Some(_) => Argv.check(name, words),
        }
    }

    fn print(&self, words: &ThinVec<String>, line: &mut Printer<'_>) -> fmt::Result {
        line.list(words, "\n")
    }

    fn json(&self, words: &ThinVec<String>) -> Value {
        json!(words)
    }
}

/// A line for the shell.
pub(crate) struct Line;

impl Syntax<String> for Line {
    fn form(&self) -> Form {
        Form::new("LINE")
    }

    fn parse(&self, word: Word<'_>) -> Result<String, Refusal> {
        Ok(word.text.to_owned())
    }

    fn check(&self, name: &str, text: &String) -> Result<(), Refusal> {
        Argv.check(name, &shell_argv(text))
    }

    fn print(&self, text: &String, line: &mut Printer<'_>) -> fmt::Result {
        line.text(text)
    }

    fn json(&self, text: &String) -> Value {
        text.as_str().into()
    }
}
