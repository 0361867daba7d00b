//! Shell completion. The shell runs this program with `BLIXARD_COMPLETE` set for each Tab, and the names of VMs, images
//! and files come from the node.

use super::args::Shell;
use super::attributes;
use super::client::ConnectArgs;
use super::{context, grammar};
use blixard_client::Cluster;
use blixard_command::kind::{self, AttributeDoc};
use blixard_ninep::Qid;
use blixard_ninep::client::ListedEntry;
use clap::{Arg, Command, FromArgMatches, ValueHint};
use clap_complete::engine::{PathCompleter, ValueCompleter};
use clap_complete::env::{Bash, EnvCompleter, Fish, Zsh};
use clap_complete::{ArgValueCandidates, ArgValueCompleter, CompleteEnv, CompletionCandidate};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::io::{self, Write};
use std::time::Duration;

const VARIABLE: &str = "BLIXARD_COMPLETE";
const PROGRAM: &str = "blixard";
/// The shell takes no input while it waits for the node.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// When zsh autoloads the script, it expects that same call to complete the first word.
const ZSH_AUTOLOAD: &str = "if [[ $funcstack[1] == _blixard ]]; then _clap_dynamic_completer_blixard \"$@\"; fi\n";

/// Prints the script that makes the shell call this program.
pub(super) fn print_script(shell: Shell) -> io::Result<()> {
    let (completer, ending): (&dyn EnvCompleter, &str) = match shell {
        Shell::Bash => (&Bash, ""),
        Shell::Zsh => (&Zsh, ZSH_AUTOLOAD),
        Shell::Fish => (&Fish, ""),
    };
    let mut stdout = io::stdout();
    completer.write_registration(VARIABLE, PROGRAM, PROGRAM, PROGRAM, &mut stdout)?;
    stdout.write_all(ending.as_bytes())
}

/// If a shell started this process for a completion, prints the candidates and exits.
pub(super) fn exit_if_requested() {
    CompleteEnv::with_factory(|| add_completers(grammar::command(), "")).var(VARIABLE).complete();
}

/// `parent` is the name of the command's parent.
fn add_completers(command: Command, parent: &str) -> Command {
    let name = command.get_name().to_owned();
    let path = Vec::from_iter([parent, &name].into_iter().filter(|word| *word != PROGRAM));
    let has_attributes = command.get_positionals().any(|arg| attributes::takes(arg, attributes::ATTRIBUTE));
    let docs = if has_attributes { attributes::of(&path) } else { Vec::new() };
    let is_taken = |name: &str| name == "at" || command.get_arguments().any(|arg| arg.get_long() == Some(name));
    let flags = Vec::from_iter(docs.iter().filter(|doc| !is_taken(&doc.name)).map(flag));
    command
        .mut_args(|arg| add_completer(arg, parent, &name, &docs))
        .args(flags)
        .mut_subcommands(|child| add_completers(child, &name))
}

fn flag(doc: &AttributeDoc) -> Arg {
    let values = Vec::from_iter(doc.keywords().into_iter().map(str::to_owned));
    let candidates = ArgValueCandidates::new(move || Vec::from_iter(values.iter().map(CompletionCandidate::new)));
    Arg::new(format!("{}=", doc.name)).long(&doc.name).help(&doc.help).add(candidates)
}

fn add_completer(arg: Arg, parent: &str, command: &str, docs: &[AttributeDoc]) -> Arg {
    let words = Vec::from_iter(docs.iter().map(|doc| format!("{}=", doc.name)));
    // Like numbers, they are offered only if no name matches.
    let attributes = move || Vec::from_iter(words.iter().map(|word| CompletionCandidate::new(word).hide(true)));
    let id = arg.get_id().clone();
    match (parent, command, id.as_str()) {
        ("snapshot", "revert" | "rm" | "show", "name") => arg.add(ArgValueCandidates::new(snapshots_of_typed_vm)),
        (_, "clone" | "fork", "source") | (_, "changes", "old" | "new") => {
            arg.add(ArgValueCompleter::new(|typed: &OsStr| vms_and_snapshots(&typed.to_string_lossy(), "")))
        }
        (_, "cp", "source" | "target") => arg.add(ArgValueCompleter::new(copy_operands)),
        ("risks", _, "name") => arg.add(ArgValueCandidates::new(risk_names)),
        ("risks", _, "kind") => arg.add(ArgValueCandidates::new(|| {
            Vec::from_iter(kind::KINDS.iter().map(|kind| CompletionCandidate::new(&kind.noun)))
        })),
        (_, "logs", "job") => arg.add(ArgValueCandidates::new(|| objects("vms"))),
        ("image", "import", "name") => arg.add(ArgValueCompleter::new(import_sources)),
        (_, _, "vm" | "vms") if arg.is_positional() => arg.add(ArgValueCandidates::new(|| objects("vms"))),
        (_, _, "object" | "objects") => {
            let directory = kind::named(parent).map_or("vms", |kind| &kind.directory);
            arg.add(ArgValueCandidates::new(move || Vec::from_iter(objects(directory).into_iter().chain(attributes()))))
        }
        (_, _, "attrs") => arg.add(ArgValueCandidates::new(move || {
            attributes().into_iter().map(|word| word.hide(false)).collect::<Vec<_>>()
        })),
        ("context", "use" | "rm", "name") => {
            arg.add(ArgValueCandidates::new(|| Vec::from_iter(context::names().iter().map(CompletionCandidate::new))))
        }
        (_, "migrate", "others") => arg.add(ArgValueCandidates::new(|| objects("nodes"))),
        (_, _, "image") => arg.add(ArgValueCandidates::new(|| objects("images"))),
        (_, "migrate", "to") => arg.add(ArgValueCandidates::new(|| objects("nodes"))),
        (PROGRAM, "ls" | "cat" | "write" | "rm", "path" | "paths") => arg.add(ArgValueCompleter::new(tree_paths)),
        ("image", "import", "words") => arg.value_hint(ValueHint::AnyPath),
        (_, _, "data" | "mount" | "images") | (_, "mount", "operands") if arg.get_action().takes_values() => {
            arg.value_hint(ValueHint::DirPath)
        }
        _ => arg,
    }
}

/// Names are links to the numbered directories. A number is offered only if no name matches.
fn objects(directory: &str) -> Vec<CompletionCandidate> {
    let is_numbered = kind::named(directory).is_some_and(|kind| kind.is_numbered);
    let entries = list(directory).into_iter().filter(|entry| entry.qid.kind != Qid::FILE);
    entries
        .map(|entry| CompletionCandidate::new(entry.name).hide(is_numbered && entry.qid.kind == Qid::DIRECTORY))
        .collect()
}

fn risk_names() -> Vec<CompletionCandidate> {
    let risks = ask_node(async |client| client.risks().await.ok()).unwrap_or_default();
    let names = BTreeSet::from_iter(risks.into_iter().map(|risk| risk.name));
    names.into_iter().map(CompletionCandidate::new).collect()
}

fn snapshot_names(vm: &str) -> impl Iterator<Item = String> + use<> {
    let entries = list(&format!("vms/{vm}/snapshots")).into_iter();
    entries.filter(|entry| entry.qid.kind == Qid::DIRECTORY).map(|entry| entry.name)
}

/// The VM is the last word before the one that is being typed.
fn snapshots_of_typed_vm() -> Vec<CompletionCandidate> {
    let words = Vec::from_iter(typed_words());
    let vm = words.iter().rev().skip(1).find(|word| !word.starts_with('-'));
    vm.into_iter().flat_map(|vm| snapshot_names(vm)).map(CompletionCandidate::new).collect()
}

/// `VM`, or after a slash `VM/SNAPSHOT`, each followed by `ending`.
fn vms_and_snapshots(typed: &str, ending: &str) -> Vec<CompletionCandidate> {
    let names = match typed.split_once('/') {
        Some((vm, _)) if blixard_command::text::parse_vm(vm).is_ok() => {
            Vec::from_iter(snapshot_names(vm).map(|name| format!("{vm}/{name}")))
        }
        Some(_) => Vec::new(),
        None => {
            let named = objects("vms").into_iter().filter(|vm| !vm.is_hide_set());
            named.map(|vm| vm.get_value().to_string_lossy().into_owned()).collect()
        }
    };
    let matching = names.into_iter().filter(|name| name.starts_with(typed));
    matching.map(|name| CompletionCandidate::new(name + ending)).collect()
}

fn copy_operands(typed: &OsStr) -> Vec<CompletionCandidate> {
    let mut candidates = PathCompleter::any().complete(typed);
    candidates.extend(vms_and_snapshots(&typed.to_string_lossy(), ":/"));
    candidates
}

/// Local files, and the names in the catalogue.
fn import_sources(typed: &OsStr) -> Vec<CompletionCandidate> {
    let table = ask_node(async |client| client.read("catalogue/list").await.ok()).unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    let names = table.lines().skip(1).filter_map(|line| line.split(' ').next());
    let matching = names.filter(|name| name.starts_with(&*typed.to_string_lossy()));
    matching.map(CompletionCandidate::new).chain(PathCompleter::any().complete(typed)).collect()
}

fn tree_paths(typed: &OsStr) -> Vec<CompletionCandidate> {
    let typed = typed.to_string_lossy();
    let (directory, prefix) = typed.split_at(typed.rfind('/').map_or(0, |slash| slash + 1));
    let entries = list(if directory.is_empty() { "/" } else { directory });
    let candidate = |entry: ListedEntry| {
        let slash = if entry.qid.kind == Qid::FILE { "" } else { "/" };
        CompletionCandidate::new(format!("{directory}{}{slash}", entry.name))
    };
    entries.into_iter().filter(|entry| entry.name.starts_with(prefix)).map(candidate).collect()
}

fn list(directory: &str) -> Vec<ListedEntry> {
    ask_node(async |client| client.ninep().list(directory).await.ok()).unwrap_or_default()
}

/// A failure gives nothing, because a message would garble the user's line.
fn ask_node<T>(request: impl AsyncFnOnce(&Cluster) -> Option<T>) -> Option<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    let asking = async { request(&typed_connect_args()?.connect(false).await.ok()?).await };
    let answer = runtime.block_on(async { tokio::time::timeout(NODE_TIMEOUT, asking).await });
    // Do not wait for an abandoned host name lookup.
    runtime.shutdown_background();
    answer.ok().flatten()
}

/// The incomplete command line, which follows `--` in this process's arguments.
fn typed_words() -> impl Iterator<Item = String> {
    std::env::args_os().skip_while(|word| word != "--").skip(1).map(|word| expand(&word.to_string_lossy()))
}

fn typed_connect_args() -> Option<ConnectArgs> {
    let matches = grammar::command().ignore_errors(true).try_get_matches_from(typed_words()).ok()?;
    ConnectArgs::from_arg_matches(&matches).ok()
}

/// Shells pass the words as they were typed, and a dial string is usually quoted because of its `!`.
fn expand(word: &str) -> String {
    let unquoted = word.replace(['\'', '"', '\\'], "");
    match (unquoted.strip_prefix("~/"), std::env::var("HOME")) {
        (Some(path), Ok(home)) => format!("{home}/{path}"),
        _ => unquoted,
    }
}
