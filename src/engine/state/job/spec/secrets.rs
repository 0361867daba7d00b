//! The attribute `secret=` of jobs and VMs.

use super::syntax::check_variable;
use crate::attr_table::syntax::{Form, Printer, Syntax, Word};
use blixard_text::{Refusal, name};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt;
use thin_vec::ThinVec;

/// The most secrets of one job. In a guest each file takes a command, of which the agent allows 64.
const JOB_SECRETS_MAX: usize = 32;
/// The longest variable name, which is also a file name.
const VARIABLE_BYTES_MAX: usize = 128;

/// A secret that a job receives. It is looked up by name at the start of each attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSecret {
    pub variable: String,
    pub name: String,
    /// The value is in a file, and the variable has the file's path.
    pub as_file: bool,
}

impl fmt::Display for JobSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}{}", self.variable, self.name, if self.as_file { ":file" } else { "" })
    }
}

pub(crate) fn check_distinct(secrets: &[JobSecret], env: &[(String, String)]) -> Result<(), Refusal> {
    match secrets.iter().find(|secret| env.iter().any(|(name, _)| *name == secret.variable)) {
        Some(secret) => Err(Refusal::invalid(format!("invalid secret=: env= sets {} too", secret.variable))),
        None => Ok(()),
    }
}

pub(crate) struct SecretList;

impl Syntax<ThinVec<JobSecret>> for SecretList {
    fn form(&self) -> Form {
        Form { is_repeatable: true, ..Form::list("VARIABLE:NAME[:file]", JOB_SECRETS_MAX) }
    }

    fn parse(&self, word: Word<'_>) -> Result<ThinVec<JobSecret>, Refusal> {
        let parts: Vec<&str> = word.text.split(':').collect();
        let ([variable, name] | [variable, name, "file"]) = parts.as_slice() else {
            // The text is not shown, because it may be a value that was given by mistake.
            return Err(Refusal::invalid(
                "invalid secret=: expected VARIABLE:NAME or VARIABLE:NAME:file, as in secret=TOKEN:token",
            ));
        };
        let (variable, name) = ((*variable).to_owned(), (*name).to_owned());
        Ok(ThinVec::from(vec![JobSecret { variable, name, as_file: parts.len() == 3 }]))
    }

    fn merge(&self, secrets: &mut ThinVec<JobSecret>, more: ThinVec<JobSecret>) {
        secrets.extend(more);
    }

    fn check(&self, attribute: &str, secrets: &ThinVec<JobSecret>) -> Result<(), Refusal> {
        if secrets.len() > JOB_SECRETS_MAX {
            return Err(Refusal::invalid(format!("invalid secret=: the limit is {JOB_SECRETS_MAX} secrets")));
        }
        let mut seen = BTreeSet::new();
        for JobSecret { variable, name, .. } in secrets {
            if variable.len() > VARIABLE_BYTES_MAX {
                let message = format!("invalid secret=: a variable name has at most {VARIABLE_BYTES_MAX} bytes");
                return Err(Refusal::invalid(message));
            }
            check_variable(attribute, variable)?;
            name::check(name)?;
            if !seen.insert(variable) {
                return Err(Refusal::invalid(format!("invalid secret=: the variable {variable} is given twice")));
            }
        }
        Ok(())
    }

    fn print(&self, secrets: &ThinVec<JobSecret>, line: &mut Printer<'_>) -> fmt::Result {
        secrets.iter().try_for_each(|secret| line.text(&secret.to_string()))
    }

    fn json(&self, secrets: &ThinVec<JobSecret>) -> Value {
        json!(secrets)
    }
}
