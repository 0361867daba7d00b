//! Messages with structure. The VMs that a message names, and the remedy that it suggests, are data, so that the tree
//! can fill in names for each reader and each client can state the remedy in its own terms.

use crate::one_line;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A text for a user. It is displayed in the terms of the tree. Build one with [`message!`](crate::message!).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Message(Vec<Part>);

/// A piece of a message. The serialized form is public, as `parts` in the file `errors`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Part {
    Text(String),
    /// The name of a VM, or else its number.
    Vm {
        id: u64,
        name: Option<String>,
    },
    /// The path of a file that tells more.
    Read(String),
    /// A write that removes the cause of the error.
    Write {
        path: String,
        line: String,
    },
}

/// Joins pieces into a [`Message`]. A literal is a format string, and any other piece is converted with `Into`.
///
/// ```text
/// message!("node '{node}' was not found: see ", Message::read("nodes/list"))
/// ```
#[macro_export]
macro_rules! message {
    (@push $message:ident) => {};
    (@push $message:ident $text:literal $(, $($rest:tt)*)?) => {
        $message.push(::std::fmt::format(format_args!($text)));
        $crate::message!(@push $message $($($rest)*)?);
    };
    (@push $message:ident $piece:expr $(, $($rest:tt)*)?) => {
        $message.push($piece);
        $crate::message!(@push $message $($($rest)*)?);
    };
    ($($pieces:tt)+) => {{
        let mut message = $crate::Message::default();
        $crate::message!(@push message $($pieces)+);
        message
    }};
}

impl Message {
    /// The number of a VM. The tree replaces it with the name, for a reader who may know that.
    pub fn vm(id: u64) -> Message {
        Message(vec![Part::Vm { id, name: None }])
    }

    /// A file to look at, after words such as "see".
    pub fn read(path: impl Into<String>) -> Message {
        Message(vec![Part::Read(path.into())])
    }

    /// A write, after words such as "start it with". Users paste it into a shell, so it must not have free text.
    pub fn write(path: impl Into<String>, line: impl Into<String>) -> Message {
        Message(vec![Part::Write { path: path.into(), line: line.into() }])
    }

    pub fn join(pieces: impl IntoIterator<Item = impl Into<Message>>, separator: &str) -> Message {
        let mut joined = Message::default();
        for (index, piece) in pieces.into_iter().enumerate() {
            if index > 0 {
                joined.push(separator);
            }
            joined.push(piece);
        }
        joined
    }

    pub fn push(&mut self, piece: impl Into<Message>) {
        for part in piece.into().0 {
            match (self.0.last_mut(), part) {
                (Some(Part::Text(last)), Part::Text(more)) => last.push_str(&more),
                (_, part) => self.0.push(part),
            }
        }
    }

    pub fn parts(&self) -> &[Part] {
        &self.0
    }

    /// True if it is only text.
    pub fn is_plain(&self) -> bool {
        self.0.iter().all(|part| matches!(part, Part::Text(_)))
    }

    /// Fills in the names that `name_of` gives for the numbers of VMs, also in paths.
    pub fn name_vms(&mut self, name_of: impl Fn(u64) -> Option<String>) {
        for part in &mut self.0 {
            match part {
                Part::Vm { id, name: name @ None } => *name = name_of(*id),
                Part::Read(path) | Part::Write { path, .. } => {
                    if let Some((id, file)) = file_of_vm(path)
                        && let Some(name) = name_of(id)
                    {
                        *path = format!("vms/{name}/{file}");
                    }
                }
                Part::Text(_) | Part::Vm { .. } => {}
            }
        }
    }

    /// The same without control characters, which a user or a guest may have put into its text.
    #[must_use]
    pub fn on_one_line(mut self) -> Message {
        for part in &mut self.0 {
            if let Part::Text(text) | Part::Read(text) = part {
                *text = one_line(text).into_owned();
            }
        }
        self
    }
}

/// Splits a path such as `vms/7/snapshots/list`.
fn file_of_vm(path: &str) -> Option<(u64, &str)> {
    let (id, file) = path.strip_prefix("vms/")?.split_once('/')?;
    Some((id.parse().ok()?, file))
}

impl From<String> for Message {
    fn from(text: String) -> Message {
        Message(vec![Part::Text(text)])
    }
}

impl From<&str> for Message {
    fn from(text: &str) -> Message {
        text.to_owned().into()
    }
}

impl From<&String> for Message {
    fn from(text: &String) -> Message {
        text.clone().into()
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|part| part.fmt(f))
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Part::Text(text) | Part::Read(text) | Part::Vm { name: Some(text), .. } => f.write_str(text),
            Part::Vm { id, name: None } => write!(f, "{id}"),
            Part::Write { path, line } => write!(f, "'echo {line} > {path}'"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_replace_the_numbers_that_the_reader_may_know() {
        let node = "n3";
        let vms = Message::join([Message::vm(3), Message::vm(5)], ", ");
        let mut message = message!("node '{node}' has ", vms, "; try ", Message::write("vms/3/ctl", "stop"));
        assert_eq!(message.to_string(), "node 'n3' has 3, 5; try 'echo stop > vms/3/ctl'");
        message.name_vms(|id| (id == 3).then(|| "web".to_owned()));
        assert_eq!(message.to_string(), "node 'n3' has web, 5; try 'echo stop > vms/web/ctl'");
    }

    #[test]
    fn a_users_text_stays_text() {
        let typed = "vm 3; see vms/3/status {x}\n";
        let mut message = message!("invalid name '{typed}'", "!").on_one_line();
        message.name_vms(|_| Some("web".to_owned()));
        assert_eq!(message.parts(), [Part::Text("invalid name 'vm 3; see vms/3/status {x} '!".to_owned())]);
    }
}
