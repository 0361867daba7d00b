//! States a node's errors in the terms of the command line. A node speaks of its files, such as `nodes/list`; somebody
//! who typed a command is told of commands, such as `blixard node list`.

use crate::kind::{KINDS, Kind};
use blixard_ninep::client::ClientError;
use blixard_text::error_record::ErrorRecord;
use blixard_text::{Code, Message, Part};

/// Every object has these files, so an object without one does not exist.
const FILES_OF_EVERY_OBJECT: [&str; 4] = ["ctl", "call", "status", "state"];
/// The verbs of a VM that are commands without the word `vm`.
const SHORT_VM_COMMANDS: [&str; 9] =
    ["start", "stop", "restart", "kill", "pause", "suspend", "resume", "set", "delete"];

/// A path below the directory of a kind.
struct KindPath<'a> {
    kind: &'static Kind,
    /// The names after that directory.
    names: Vec<&'a str>,
}

impl KindPath<'_> {
    fn parse(path: &str) -> Option<KindPath<'_>> {
        let path = path.trim_start_matches('/');
        // The longest match, because `jobs/queues` is inside `jobs`.
        let is_below = |kind: &&Kind| path.strip_prefix(&kind.directory).is_some_and(|rest| rest.starts_with('/'));
        let kinds = KINDS.iter().filter(is_below);
        let kind = kinds.max_by_key(|kind| kind.directory.len())?;
        Some(KindPath { kind, names: path.get(kind.directory.len() + 1..)?.split('/').collect() })
    }

    fn is_of_vms(&self) -> bool {
        self.kind.noun == "vm"
    }

    fn noun(&self) -> &str {
        if self.is_of_vms() { "VM" } else { &self.kind.noun }
    }

    /// None for a file of the kind itself, such as `new`.
    fn object_name(&self) -> Option<&str> {
        match *self.names {
            [name, _, ..] => Some(name),
            _ => None,
        }
    }

    /// Such as `VM 7`.
    fn object(&self) -> Option<String> {
        Some(format!("{} {}", self.noun(), self.object_name()?))
    }

    /// The arguments of the command that shows what this file has.
    fn reader(&self) -> String {
        let (noun, directory) = (&self.kind.noun, &self.kind.directory);
        match (noun.as_str(), &*self.names) {
            ("vm", ["list"]) => "list".to_owned(),
            ("vm", ["new"]) => "launch --help".to_owned(),
            ("job", ["new"]) => "run --help".to_owned(),
            ("vm", [vm, "snapshots", "list"]) => format!("snapshot list {vm}"),
            ("vm", [vm, "ready"]) => format!("vm wait {vm}"),
            ("node", [node, "hostdevs"]) => format!("node hostdevs {node}"),
            (_, ["list"]) => format!("{noun} list"),
            (_, ["new"]) => format!("{noun} create --help"),
            (_, [name, "status"]) => format!("{noun} show {name}"),
            (_, names) => format!("cat {directory}/{}", names.join("/")),
        }
    }

    /// The arguments of the command that writes the line to this file.
    fn writer(&self, line: &str) -> Option<String> {
        let noun = &self.kind.noun;
        let (verb, attributes) = line.split_at(line.find(' ').unwrap_or(line.len()));
        match *self.names {
            [name, "ctl"] if self.is_of_vms() && SHORT_VM_COMMANDS.contains(&verb) => {
                Some(format!("{verb} {name}{attributes}"))
            }
            [name, "ctl"] => Some(format!("{noun} {verb} {name}{attributes}")),
            ["new"] => Some(format!("{noun} create {line}")),
            _ => None,
        }
    }
}

/// The object that a path belongs to, such as `VM 7` for `vms/7/wait`, or else the path.
pub fn subject(path: &str) -> String {
    KindPath::parse(path).and_then(|path| path.object()).unwrap_or_else(|| path.to_owned())
}

/// The message for an error at a file that the user has not named.
pub fn of_file(path: &str, error: &ClientError) -> String {
    let place = KindPath::parse(path);
    if let ClientError::Explained { message, record, .. } = error {
        return of_refusal(place.as_ref(), message, record.as_deref());
    }
    let Some(place) = place else { return format!("{path}: {error}") };
    let Some(object) = place.object() else { return format!("{path}: {error}") };
    let file = place.names.get(1..).unwrap_or_default().join("/");
    if error.is_refused_with(Code::NotFound) && FILES_OF_EVERY_OBJECT.contains(&file.as_str()) {
        return format!("{object} was not found: see 'blixard {} list'", place.kind.noun);
    }
    if matches!(file.as_str(), "ctl" | "call") {
        return format!("{object}: {error}");
    }
    // Without a message, the file is all that tells which step has failed.
    format!("{object} ({file}): {error}")
}

/// Without a record, the message stays in the terms of the tree.
fn of_refusal(place: Option<&KindPath>, message: &str, record: Option<&ErrorRecord>) -> String {
    let text = match record.and_then(|record| record.parts.as_ref()) {
        Some(parts) => in_commands(parts),
        None => message.to_owned(),
    };
    let Some(place) = place else { return text };
    let Some(mut name) = place.object_name() else { return text };
    // A command looks a VM up once, and then uses its number. The user knows it by its name.
    if place.is_of_vms()
        && let Some(subject) = record.and_then(|record| record.subject.as_ref())
    {
        name = subject.name.as_deref().unwrap_or(name);
    }
    // A command may act on several objects, so the user must learn which one this is about.
    let object = format!("{} {name}", place.noun());
    if has_name(&text, &object, name) { text } else { format!("{object}: {text}") }
}

/// Whether the text shows the object already. It only saves a repetition.
fn has_name(text: &str, object: &str, name: &str) -> bool {
    let words = format!(" {} ", text.replace([':', ';', ','], " ").to_lowercase());
    let forms = [format!("'{name}'"), format!("({name})"), format!(" {object} ")];
    forms.iter().any(|form| words.contains(&form.to_lowercase()))
}

/// States each remedy as a command.
fn in_commands(message: &Message) -> String {
    let mut text = String::new();
    for part in message.parts() {
        let arguments = match part {
            Part::Read(path) => KindPath::parse(path).map(|file| file.reader()),
            Part::Write { path, line } => KindPath::parse(path).and_then(|file| file.writer(line)),
            Part::Text(_) | Part::Vm { .. } => None,
        };
        match arguments {
            Some(arguments) => text += &format!("'blixard {arguments}'"),
            None => text += &part.to_string(),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_text::error_record::Subject;
    use blixard_text::message;

    #[test]
    fn a_remedy_becomes_a_command() {
        for (remedy, expected) in [
            (Message::read("nodes/list"), "'blixard node list'"),
            (Message::read("backups/list"), "'blixard plan list'"),
            (Message::read("nodes/a/status"), "'blixard node show a'"),
            (Message::read("vms/7/snapshots/list"), "'blixard snapshot list 7'"),
            (Message::read("vms/7/devices"), "'blixard cat vms/7/devices'"),
            (Message::read("jobs/queues/new"), "'blixard queue create --help'"),
            (Message::write("vms/k1/ctl", "start"), "'blixard start k1'"),
            (Message::write("vms/p/ctl", "set protect=no"), "'blixard set p protect=no'"),
            (Message::write("volumes/d/ctl", "set protect=no"), "'blixard volume set d protect=no'"),
            (Message::write("tofu/new", "name=a"), "'blixard workspace create name=a'"),
            (Message::write("elsewhere", "a"), "'echo a > elsewhere'"),
            (Message::from("see nodes/list"), "see nodes/list"),
        ] {
            assert_eq!(in_commands(&remedy), expected);
        }
    }

    #[test]
    fn an_error_names_its_object_once() {
        let errno = Code::NotFound.errno();
        let explained = |path, message: &str| of_file(path, &ClientError::explained(errno, message));
        assert_eq!(explained("vms/39/ctl", "no permission"), "VM 39: no permission");
        assert_eq!(explained("vms/3/call", "vm 39 is busy"), "VM 3: vm 39 is busy");
        assert_eq!(explained("vms/39/call", "vm 39 (a) is busy"), "vm 39 (a) is busy");
        assert_eq!(explained("vms/a/call", "vm 39 (a) is busy"), "vm 39 (a) is busy");
        assert_eq!(explained("images/a/ctl", "image 'a' is busy"), "image 'a' is busy");
        assert_eq!(explained("vms/new", "no capacity"), "no capacity");
        let bare = |path| of_file(path, &ClientError::Refused { errno });
        assert_eq!(bare("jobs/9/call"), "job 9 was not found: see 'blixard job list'");
        assert_eq!(bare("vms/9/tpm"), "VM 9 (tpm): No such file or directory");
        assert_eq!(bare("tokens"), "tokens: No such file or directory");
    }

    #[test]
    fn a_vm_that_was_addressed_by_its_number_is_called_by_its_name() {
        let text = |mut parts: Message| {
            parts.name_vms(|_| Some("web".to_owned()));
            let record = ErrorRecord {
                time: String::new(),
                errno: "EBUSY".to_owned(),
                message: parts.to_string(),
                subject: Some(Subject { path: "vms/16".to_owned(), name: Some("web".to_owned()) }),
                parts: Some(parts),
                own: true,
            };
            let message = record.message.clone();
            of_file("vms/16/call", &ClientError::Explained { errno: 16, message, record: Some(Box::new(record)) })
        };
        assert_eq!(text("a disk cannot shrink".into()), "VM web: a disk cannot shrink");
        let stopped = message!("VM ", Message::vm(16), " is stopped; try ", Message::write("vms/16/ctl", "start"));
        assert_eq!(text(stopped), "VM web is stopped; try 'blixard start web'");
    }
}
