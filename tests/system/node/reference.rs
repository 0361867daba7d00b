//! Generates docs/reference from the tables of the tree, the configuration and the command line, and checks that the
//! committed pages are current.

use blixard::config::{Config, ConfigFlags};
use blixard::engine::state::attr_table::AttributeDoc;
use blixard::engine::state::backup::{is_dropped_by_restore, is_dropped_by_trial};
use blixard::fs::reference::{self, FileDoc};
use blixard::risks::{LOSSES, RISKS};
use clap::{Arg, Command};
use std::collections::BTreeMap;
use std::path::Path;

const REGENERATE: &str = "BLIXARD_RECORD=1 cargo nextest run --profile full --test system node::reference";
const COLUMNS_MAX: usize = 120;

const INTRODUCTION: &str = "This page lists every file with its verbs and attributes. The rules that all files share, \
     such as the syntax of writes, transactions and errors, are in [the tree](../interfaces/mounting.md).";

const FILES_INTRODUCTION: &str = "\
In a path, `ID` is an object's number, `NAME` its name and `N` the number of an exec session. In an attribute, a value \
in capitals is a placeholder. The columns Read and Write name the least privileged [user](../users/security.md) who has access: \
`anyone`, a `viewer`, an `operator`, a `user` whom a VM is shared with, the operator who is the object's `owner`, \
or an `admin`. Read is for a \
[private cluster](../users/security.md#who-reads-what), where some files show less to some readers. A confined user sees only \
the permitted VMs and a few files of the root.";

const CONFIGURATION_INTRODUCTION: &str = "\
A flag of [`blixard serve`](commands.md#blixard-serve) overrides an environment variable, which overrides the configuration file. \
A key `a.b` is `b` in the section `[a]`. [blixard.toml](../blixard.toml) is an example with every key.";

#[test]
fn the_reference_page_is_current() {
    let pages = [
        ("files", files()),
        ("configuration", configuration_keys()),
        ("commands", commands()),
        ("warnings", warnings()),
    ];
    for (name, page) in pages {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("docs/reference/{name}.md"));
        let page = page.0.join("\n\n") + "\n";
        if std::env::var_os("BLIXARD_RECORD").is_some() {
            std::fs::write(&path, &page).unwrap();
        }
        let committed = std::fs::read_to_string(&path).unwrap();
        let difference = committed.lines().zip(page.lines()).find(|(committed, generated)| committed != generated);
        assert!(committed == page, "{path:?} is stale; run\n    {REGENERATE}\nfirst difference: {difference:#?}");
    }
}

/// The command line reads these files, because a client does not have the tree's tables.
#[test]
fn the_command_lines_copy_of_the_kinds_is_current() {
    let kinds = Vec::from_iter(reference::kinds().iter().map(kind_for_commands));
    check_copy("kinds.json", &kinds, &*blixard_command::kind::KINDS);
    let files = reference::files();
    let ctl = files.iter().find(|file| file.directory.is_empty() && file.name == "ctl").unwrap();
    let set = ctl.verbs.iter().find(|verb| verb.name == "set").unwrap();
    check_copy("cluster_set.json", &verb_for_commands(set), &*blixard_command::kind::CLUSTER_SET);
}

fn check_copy<T: serde::Serialize>(name: &str, current: &T, built_in: &T) {
    let generated = serde_json::to_string_pretty(current).unwrap() + "\n";
    if std::env::var_os("BLIXARD_RECORD").is_some() {
        std::fs::write(Path::new(env!("CARGO_MANIFEST_DIR")).join("src/command").join(name), generated).unwrap();
        return;
    }
    let built_in = serde_json::to_string_pretty(built_in).unwrap() + "\n";
    let difference = built_in.lines().zip(generated.lines()).find(|(built_in, generated)| built_in != generated);
    assert!(built_in == generated, "{name} is stale; run\n    {REGENERATE}\nfirst difference: {difference:#?}");
}

fn verb_for_commands(verb: &reference::VerbDoc) -> blixard_command::kind::VerbDoc {
    blixard_command::kind::VerbDoc {
        name: verb.name.to_owned(),
        attributes: verb.attributes.iter().map(ToString::to_string).collect(),
        help: verb.help.to_owned(),
    }
}

fn kind_for_commands(kind: &reference::KindDoc) -> blixard_command::kind::Kind {
    let dropped = |is_dropped: fn(&str) -> bool| {
        let names = kind.attributes().into_iter().map(|attribute| attribute.name);
        names.filter(|name| kind.directory == "vms" && is_dropped(name)).collect()
    };
    blixard_command::kind::Kind {
        directory: kind.directory.clone(),
        noun: kind.facts.noun.to_owned(),
        loss: kind.facts.loss.map(str::to_owned),
        is_numbered: kind.is_numbered,
        has_new: kind.has_new,
        has_wait: kind.has_wait,
        verbs: kind.verbs.iter().map(verb_for_commands).collect(),
        attributes: kind.attributes(),
        dropped_by_restore: dropped(is_dropped_by_restore),
        dropped_by_trial: dropped(is_dropped_by_trial),
    }
}

fn titled(title: &str) -> Page {
    let mut page = Page::default();
    page.heading(1, title);
    page.block(format!("<!-- Generated. To update: {REGENERATE} -->"));
    page
}

fn files() -> Page {
    let mut page = titled("Files");
    page.paragraph(INTRODUCTION);
    page.paragraph(FILES_INTRODUCTION);
    page.paragraph(
        "The `new` of every kind except nodes also takes [`reply=call`](../interfaces/calls.md#creating-objects).",
    );
    for files in reference::files().chunk_by(|a, b| a.directory == b.directory) {
        directory(&mut page, files);
    }
    page
}

fn warnings() -> Page {
    let mut page = titled("Warnings");
    page.paragraph("[Risks and losses](../cluster/risks.md) explains where these appear, and how to accept a risk.");
    page.heading(2, "Risks");
    let risks = RISKS.iter().map(|risk| [code(risk.name), risk.kind().to_owned(), prose(risk.summary)]);
    page.table(["Name", "Object", "When"], risks);
    let losses = |asks: bool| {
        LOSSES.iter().filter(move |loss| loss.asks == asks).map(|loss| [code(loss.name), prose(loss.summary)])
    };
    page.heading(2, "Losses");
    page.paragraph("A person is asked before such a write.");
    page.table(["Name", "When"], losses(true));
    page.heading(2, "Notices");
    page.paragraph("Such a write gets a warning, but no question.");
    page.table(["Name", "When"], losses(false));
    page
}

fn configuration_keys() -> Page {
    let mut page = titled("Configuration");
    page.paragraph(CONFIGURATION_INTRODUCTION);
    configuration(&mut page);
    page
}

fn commands() -> Page {
    let mut page = titled("Commands");
    let mut root = blixard::cli::command();
    root.build();
    page.paragraph(
        "Each [kind of object](../interfaces/commands.md#kinds-of-object) also has `list`, `show` and its verbs.",
    );
    page.paragraph("Every command takes these options, and `--help`.");
    page.table(["Option", "Description"], root.get_arguments().filter(|arg| arg.is_global_set()).map(argument));
    subcommands(&mut page, "blixard", &root);
    page
}

fn directory(page: &mut Page, files: &[FileDoc]) {
    page.heading(2, &code(&format!("{}/", files[0].directory)));
    let row = |file: &FileDoc| {
        [code(file.name), file.readers.to_owned(), file.writers.unwrap_or_default().to_owned(), prose(file.help)]
    };
    page.table(["File", "Read", "Write", "Description"], files.iter().map(row));
    for file in files.iter().filter(|file| file.usage.is_some() || !file.verbs.is_empty()) {
        page.heading(3, &code(&format!("{}/{}", file.directory, file.name)));
        let verbs = file.verbs.iter().map(|verb| {
            let attributes: Vec<String> = verb.attributes.iter().map(|name| code(name)).collect();
            [code(verb.name), attributes.join(", "), prose(verb.help)]
        });
        page.table(["Verb", "Attributes", "Description"], verbs);
        let Some(text) = &file.usage else { continue };
        if file.attributes.is_empty() {
            usage(page, if file.name == "ctl" { "Verb" } else { "Attribute" }, text);
        } else {
            page.paragraph(&prose(text.lines().next().unwrap().trim_start_matches('#')));
            page.table(["Attribute", "Default", "Range", "Description"], file.attributes.iter().map(attribute));
        }
    }
}

fn attribute(doc: &AttributeDoc) -> [String; 4] {
    let optional = |text: &Option<String>| prose(text.as_deref().unwrap_or_default());
    let description = prose(&doc.help) + if doc.is_repeatable { "; repeatable" } else { "" };
    [code(&format!("{}={}", doc.name, doc.form)), optional(&doc.default), optional(&doc.bounds), description]
}

/// Renders a usage text: an introduction, then terms with their descriptions. Indented lines continue the previous one.
fn usage(page: &mut Page, heading: &str, text: &str) {
    let mut introduction = String::new();
    let mut terms: Vec<(&str, String)> = Vec::new();
    let mut remarks: Vec<&str> = Vec::new();
    for line in text.lines() {
        let line = line.strip_prefix("# ").unwrap_or(line);
        if let Some((term, description)) = split_term(line).filter(|_| remarks.is_empty()) {
            terms.push((term.trim(), description.to_owned()));
        } else if terms.is_empty() && line.starts_with(' ') && introduction.ends_with(':') {
            introduction.push_str(&format!(" `{}`.", line.trim()));
        } else if !remarks.is_empty() || !terms.is_empty() && !line.starts_with(' ') {
            remarks.push(line);
        } else {
            let previous = terms.last_mut().map_or(&mut introduction, |(_, description)| description);
            previous.push_str(&format!(" {line}"));
        }
    }
    page.paragraph(&prose(&introduction));
    page.table([heading, "Description"], terms.iter().map(|(term, description)| [code(term), prose(description)]));
    if !remarks.is_empty() {
        page.block(format!("```text\n{}\n```", remarks.join("\n").trim()));
    }
}

/// Splits `TERM # DESCRIPTION`, `attr=VALUE DESCRIPTION`, or a term and a description with two spaces between them.
fn split_term(line: &str) -> Option<(&str, &str)> {
    if line.starts_with(' ') {
        return None;
    }
    let assignment = || line.split_once(' ').filter(|(word, _)| word.contains('='));
    line.split_once("  # ").or_else(assignment).or_else(|| line.split_once("  "))
}

/// Takes the keys and their defaults from the program, and their descriptions from docs/blixard.toml.
fn configuration(page: &mut Page) {
    // An empty file and a fixed name keep this host's configuration and name out of the page.
    let empty = tempfile::NamedTempFile::new().unwrap();
    let flags = ConfigFlags { config: Some(empty.path().into()), name: Some("alpha".into()), ..ConfigFlags::default() };
    let (defaults, descriptions) = (Config::load(&flags, []).unwrap().print(), key_descriptions());
    let rows = defaults.lines().skip(1).map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (key, value) = (words[0], words[1]);
        let default = if key == "name" || value == "-" { String::new() } else { code(value) };
        let variable = format!("BLIXARD_{}", key.replace('.', "_").to_uppercase());
        let description = descriptions.get(key).unwrap_or_else(|| panic!("docs/blixard.toml lacks the key {key}"));
        [code(key), code(&variable), default, prose(description)]
    });
    page.table(["Key", "Variable", "Default", "Description"], rows);
}

/// The comments above and beside each key in docs/blixard.toml.
fn key_descriptions() -> BTreeMap<String, String> {
    let (mut descriptions, mut section, mut comments) = (BTreeMap::new(), String::new(), String::new());
    for line in include_str!("../../../docs/blixard.toml").lines() {
        let (setting, comment) = line.split_once('#').unwrap_or((line, ""));
        comments.push_str(comment);
        if let Some(name) = setting.trim().strip_prefix('[') {
            section = name.replace(']', ".");
        } else if let Some((key, _)) = setting.split_once(" = ") {
            descriptions.insert(format!("{section}{key}"), comments.clone());
        }
        if !line.starts_with('#') {
            comments.clear();
        }
    }
    descriptions
}

fn subcommands(page: &mut Page, path: &str, parent: &Command) {
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help") {
        let path = format!("{path} {}", command.get_name());
        let about = command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default();
        page.heading(if parent.get_name() == "blixard" { 3 } else { 4 }, &code(&path));
        for paragraph in about.split("\n\n") {
            page.paragraph(&prose(paragraph));
        }
        let usage = command.clone().render_usage().to_string();
        let usage: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
        page.block(format!("```text\n{}\n```", usage.join("\n")));
        let is_shown = |arg: &&Arg| !arg.is_hide_set() && !arg.is_global_set() && arg.get_id() != "help";
        page.table(["Argument", "Description"], command.get_arguments().filter(is_shown).map(argument));
        subcommands(page, &path, command);
    }
}

fn argument(arg: &Arg) -> [String; 2] {
    let short = arg.get_long().and(arg.get_short()).map(|short| format!("-{short}, ")).unwrap_or_default();
    let mut parts: Vec<String> =
        arg.get_long_help().or(arg.get_help()).map(|help| prose(&help.to_string())).into_iter().collect();
    if arg.get_action().takes_values() {
        let values: Vec<String> = arg.get_possible_values().iter().map(|value| code(value.get_name())).collect();
        parts.extend((!values.is_empty()).then(|| format!("one of {}", values.join(", "))));
        parts.extend(arg.get_default_values().iter().map(|value| format!("default: `{}`", value.display())));
    }
    parts.extend(arg.get_env().map(|variable| format!("variable: `{}`", variable.display())));
    [code(&format!("{short}{arg}")), parts.join("; ")]
}

/// The blocks of a Markdown page.
#[derive(Default)]
struct Page(Vec<String>);

impl Page {
    fn block(&mut self, text: String) {
        self.0.push(text);
    }

    fn heading(&mut self, level: usize, text: &str) {
        self.block(format!("{} {text}", "#".repeat(level)));
    }

    /// Adds a wrapped paragraph, unless it is empty.
    fn paragraph(&mut self, text: &str) {
        let mut lines: Vec<String> = Vec::new();
        for word in text.split_whitespace() {
            match lines.last_mut() {
                Some(line) if line.len() + word.len() < COLUMNS_MAX => line.push_str(&format!(" {word}")),
                _ => lines.push(word.to_owned()),
            }
        }
        if !lines.is_empty() {
            self.block(lines.join("\n"));
        }
    }

    /// Adds a table, unless it has no rows.
    fn table<const N: usize>(&mut self, heading: [&str; N], rows: impl Iterator<Item = [String; N]>) {
        let line = |cells: [String; N]| format!("\n| {} |", cells.map(|cell| cell.replace('|', "\\|")).join(" | "));
        let rows: String = rows.map(line).collect();
        if !rows.is_empty() {
            self.block(format!("| {} |\n|{}{rows}", heading.join(" | "), "---|".repeat(N)));
        }
    }
}

fn code(text: &str) -> String {
    format!("`{text}`")
}

/// Joins plain text into one line, and escapes the characters that Markdown would interpret outside code spans.
fn prose(text: &str) -> String {
    let (mut escaped, mut in_code) = (String::new(), false);
    for character in text.split_whitespace().collect::<Vec<_>>().join(" ").chars() {
        in_code ^= character == '`';
        if !in_code && matches!(character, '\\' | '*' | '<' | '$') {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}
