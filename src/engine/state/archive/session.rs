//! Users' entries into guests. They are recorded in the audit trail and the history, and change no state.

use blixard_text::attrs::quote;
use serde::{Deserialize, Serialize};
use std::fmt;

const PROGRAM_CHARS_MAX: usize = 128;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Session {
    Console,
    Vnc,
    Exec { program: String },
    Dial { port: u16 },
    Files,
    Share,
}

impl Session {
    /// By mistake, the first argument may be a whole command line, or a variable with its value.
    pub fn exec(first_argument: &str) -> Session {
        let program = first_argument.chars().take_while(|c| !c.is_whitespace() && *c != '=');
        Session::Exec { program: program.take(PROGRAM_CHARS_MAX).collect() }
    }
}

impl fmt::Display for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Session::Console => f.write_str("console"),
            Session::Vnc => f.write_str("vnc"),
            Session::Exec { program } => write!(f, "exec program={}", quote(program)),
            Session::Dial { port } => write!(f, "dial port={port}"),
            Session::Files => f.write_str("exportfs"),
            Session::Share => f.write_str("share"),
        }
    }
}
