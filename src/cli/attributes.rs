//! The attributes that a command takes: `--cpus 2` for `cpus=2`, and their list in its help.
//!
//! There are hundreds, so they are looked up only after the plain grammar has failed to parse a command line.

use crate::{grammar, help, tips};
use blixard_command::kind::{self, AttributeDoc, Kind};
use blixard_text::{nearest_attribute, yes_no};
use clap::error::{ContextKind, ErrorKind};
use clap::{ArgMatches, Command};
use std::ffi::OsString;

/// `path` has the names of a command and its subcommand.
pub(super) fn of(path: &[&str]) -> Vec<AttributeDoc> {
    let (noun, verb) = match *path {
        ["launch"] | ["vm", "launch"] | [.., "backup", "restore"] => ("vm", "create"),
        ["set" | "fork"] | ["vm", "set" | "fork"] => ("vm", "set"),
        ["run"] => ("job", "create"),
        ["cluster", "set"] => return kind::CLUSTER_SET.attributes.iter().map(|name| setting(name)).collect(),
        ["hostdev", verb] => ("hostdev", verb),
        ["new", noun] | [noun, "add" | "import"] => (noun, "create"),
        [noun, verb] => (noun, verb),
        _ => return Vec::new(),
    };
    match kind::named(noun) {
        Some(kind) if verb == "create" => kind.attributes.clone(),
        Some(kind) => of_verb(kind, verb),
        None => Vec::new(),
    }
}

/// A setting of the cluster. Its form is in the verb's help, as in `private=yes|no keeps ...`.
fn setting(name: &str) -> AttributeDoc {
    let form = kind::CLUSTER_SET.help.split([' ', ';']).find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    AttributeDoc::new(name, form.unwrap_or("VALUE"), "")
}

fn of_verb(kind: &Kind, verb: &str) -> Vec<AttributeDoc> {
    let of_kind = if verb == "set" || kind.directory == "hostdevs" { &*kind.attributes } else { &[] };
    let describe = |name: &String| match name.as_str() {
        "version" => AttributeDoc::new(name, "N", "act only if the object has this version"),
        "id" => AttributeDoc::new(name, "KEY", "act only once for this key"),
        "force" => AttributeDoc::new(name, "yes|no", ""),
        _ => of_kind.iter().find(|doc| doc.name == *name).cloned().unwrap_or(AttributeDoc::new(name, "VALUE", "")),
    };
    kind.verbs.iter().filter(|known| known.name == verb).flat_map(|verb| &verb.attributes).map(describe).collect()
}

/// Whether the argument's values have this form.
pub(super) fn takes(arg: &clap::Arg, form: &str) -> bool {
    arg.get_value_names().unwrap_or_default().iter().any(|name| name.ends_with(form))
}

pub(super) const ATTRIBUTE: &str = "ATTR=VALUE";
const CONDITION: &str = "KEY=VALUE";

/// The whole grammar, with the attributes in the help of each command.
pub(super) fn documented() -> Command {
    grammar::command().mut_subcommands(|command| document(command, &[]))
}

/// Writing the help of all commands takes longer than all the rest of `--help`.
fn documented_for(path: &[&str]) -> Command {
    match path {
        [] => grammar::command(),
        ["help", ..] => documented(),
        [name, ..] => grammar::command().mut_subcommand(name, |command| document(command, &[])),
    }
}

fn document(mut command: Command, parents: &[&str]) -> Command {
    let name = command.get_name().to_owned();
    let path = [parents, &[&name]].concat();
    if command.get_positionals().any(|arg| takes(arg, ATTRIBUTE)) {
        let list = help::of_attributes(&path, &of(&path));
        if !list.is_empty() {
            command = command.after_help(format!("Attributes, as ATTR=VALUE or --ATTR VALUE:{list}"));
        }
    }
    command.mut_subcommands(|child| document(child, &path))
}

pub(super) fn parse(mut words: Vec<OsString>) -> Result<ArgMatches, clap::Error> {
    let mut root = grammar::command();
    loop {
        let error = match root.try_get_matches_from_mut(&words) {
            Ok(matches) => return Ok(matches),
            Err(error) => error,
        };
        let texts = Vec::from_iter(words.iter().map(|word| word.to_str().unwrap_or_default().to_owned()));
        let unknown = error.get(ContextKind::InvalidArg).or(error.get(ContextKind::InvalidSubcommand));
        let unknown = unknown.map(ToString::to_string).unwrap_or_default();
        let before = texts.iter().skip(1).take_while(|word| word.split('=').next() != Some(&unknown));
        let before = Vec::from_iter(before.cloned());
        let (command, path) = find_command(&root, &before);
        match error.kind() {
            ErrorKind::DisplayHelp if path.is_empty() && texts.iter().any(|word| word == "-h") => {
                return help::summary(true);
            }
            ErrorKind::DisplayHelp => return documented_for(&path).try_get_matches_from(words),
            ErrorKind::MissingSubcommand | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand if path.is_empty() => {
                return help::summary(false);
            }
            ErrorKind::ValueValidation => return Err(tips::add_for_attribute(error, command, &path)),
            ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand => {}
            _ => return Err(error),
        }
        if let Some(tip) = tips::find(&path, &unknown) {
            return Err(tips::replace(error, tip));
        }
        replace_flag(&root, &mut words, error).map_err(|error| tips::add_general(error, command, &path, &unknown))?;
    }
}

/// Turns the flag that the error is about into a word `ATTR=VALUE` after the other operands.
fn replace_flag(root: &Command, words: &mut Vec<OsString>, error: clap::Error) -> Result<(), clap::Error> {
    let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    let texts = Vec::from_iter(words.iter().map(|word| word.to_str().unwrap_or_default().to_owned()));
    let found = texts.iter().enumerate().find(|(_, word)| word.split('=').next() == Some(&flag));
    let Some((name, (position, word))) = flag.strip_prefix("--").zip(found) else { return Err(error) };
    let (command, path) = find_command(root, texts.get(1..position).unwrap_or_default());
    let has = |form| command.get_positionals().any(|arg| takes(arg, form));
    let docs = if has(ATTRIBUTE) { of(&path) } else { Vec::new() };
    let doc = docs.iter().find(|doc| doc.name == name);
    let is_condition = has(CONDITION) && error.get(ContextKind::SuggestedArg).is_none();
    if doc.is_none() && !is_condition {
        let Some(near) = nearest_attribute(name, &Vec::from_iter(docs.iter().map(|doc| &*doc.name))) else {
            return Err(error);
        };
        let mut message = format!("unexpected argument '{flag}': did you mean '--{near}'?");
        if matches!(*path, [.., "launch"]) {
            message += " A container's own arguments go after '--'.";
        }
        return Err(command.clone().error(error.kind(), message));
    }
    let next = texts.get(position + 1).filter(|next| !next.starts_with("--"));
    let is_switch = doc.is_some_and(|doc| doc.form == "yes|no");
    let value = match word.split_once('=') {
        Some((_, value)) => value.into(),
        None if is_switch && next.is_none_or(|next| yes_no::parse(next).is_err()) => "yes".into(),
        None if next.is_some() => words.remove(position + 1),
        None => {
            return Err(command.clone().error(ErrorKind::InvalidValue, format!("a value is required for '{flag}'")));
        }
    };
    words.remove(position);
    // In such a command, the words after `--` are another program's.
    let has_arguments = command.get_positionals().any(clap::Arg::is_last_set);
    let end = words.iter().position(|word| has_arguments && word == "--").unwrap_or(words.len());
    words.insert(end, OsString::from_iter([format!("{name}=").into(), value]));
    Ok(())
}

/// The innermost command that the words name, and its path for [`of`].
fn find_command<'a>(root: &'a Command, words: &'a [String]) -> (&'a Command, Vec<&'a str>) {
    let mut command = root;
    let mut path = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        if matches!(&**word, "--at" | "--identity") {
            words.next();
        } else if let Some(inner) = command.find_subcommand(word) {
            command = inner;
            path.push(inner.get_name());
        } else if path == ["new"] && !word.starts_with('-') {
            path.push(word);
        }
    }
    (command, path)
}
