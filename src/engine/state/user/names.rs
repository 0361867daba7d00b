//! The value of `users=`: a sorted list of user names.

use super::ANONYMOUS_USER;
use crate::Users;
use crate::attr_table::syntax::{Form, Printer, Syntax, Word};
use blixard_text::{Refusal, name};
use serde_json::Value;
use std::fmt;

const NAMES_MAX: usize = 64;

pub fn parse(text: &str) -> Result<Vec<String>, Refusal> {
    let mut names: Vec<String> =
        text.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect();
    names.sort_unstable();
    names.dedup();
    check(&names).map(|()| names)
}

fn check(names: &[String]) -> Result<(), Refusal> {
    if names.len() > NAMES_MAX {
        return Err(Refusal::invalid(format!("invalid users=: the limit is {NAMES_MAX} names")));
    }
    names.iter().try_for_each(|user| name::check(user))
}

impl Users {
    /// Refuses an unknown name, whose rights would go to a later user of that name.
    pub(crate) fn check_known(&self, names: &[String]) -> Result<(), Refusal> {
        check(names)?;
        names.iter().filter(|name| *name != ANONYMOUS_USER).try_for_each(|name| self.existing(name).map(drop))
    }
}

pub(crate) struct UserNames;

impl Syntax<Vec<String>> for UserNames {
    fn form(&self) -> Form {
        Form::list("USER,...", NAMES_MAX)
    }

    fn parse(&self, word: Word<'_>) -> Result<Vec<String>, Refusal> {
        word.parse_with(parse)
    }

    fn check(&self, _name: &str, names: &Vec<String>) -> Result<(), Refusal> {
        check(names)
    }

    fn print(&self, names: &Vec<String>, line: &mut Printer<'_>) -> fmt::Result {
        line.list(names, ",")
    }

    fn json(&self, names: &Vec<String>) -> Value {
        names.as_slice().into()
    }
}
