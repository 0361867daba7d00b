//! Turns other spellings of a command into the one that the grammar has, where the grammar cannot have both.

use crate::client::{ConnectArgs, block_on};
use crate::grammar;
use clap::FromArgMatches;
use std::ffi::OsString;

/// The global flags that take a value.
const FLAGS_WITH_VALUES: [&str; 2] = ["--at", "--identity"];
/// Their value is free text, which must not be taken for `VM/SNAPSHOT`.
const NOTE_FLAGS: [&str; 3] = ["--note", "--comment", "--description"];
const BACKUP_VERBS: [&str; 8] = ["create", "list", "ls", "restore", "verify", "prune", "fetch", "help"];

pub(super) fn normalize(words: Vec<OsString>) -> Vec<OsString> {
    normalize_with(words, has_vm)
}

fn normalize_with(mut words: Vec<OsString>, has_vm: impl Fn(&[OsString], &str) -> bool) -> Vec<OsString> {
    let mut operands = operands(&words);
    if matches!(operands.first(), Some((_, kind)) if kind == "vm" || kind == "vms") {
        operands.remove(0);
    }
    let texts = Vec::from_iter(operands.iter().map(|(_, text)| text.as_str()));
    let position = |index: usize| operands.get(index).map_or(0, |(position, _)| *position);
    match *texts {
        // `backup VM DIR` is older than the verbs, and a VM may have the name of one.
        ["backup", word, ref rest @ ..] => {
            let is_own_flag = |word: &OsString| word.to_string_lossy().starts_with("--keep") || word == "--dry-run";
            let may_be_older = rest.len() == 1 && !words.iter().any(is_own_flag);
            if !BACKUP_VERBS.contains(&word) || may_be_older && has_vm(&words, word) {
                words.insert(position(0) + 1, "create".into());
            }
        }
        ["snapshot", _, operand, ..] => {
            for word in words.iter_mut().filter(|word| word.as_encoded_bytes().starts_with(b"note=")) {
                *word = OsString::from_iter(["--".as_ref(), word.as_os_str()]);
            }
            // `clone` and `fork` write a snapshot like this.
            if let Some((vm, name)) = operand.split_once('/').filter(|_| !operand.starts_with("note=")) {
                words.splice(position(2)..=position(2), [vm.into(), name.into()]);
            }
        }
        _ => {}
    }
    words
}

/// The words that are no flags, each with its position. The value of a command's own flag counts as one.
fn operands(words: &[OsString]) -> Vec<(usize, String)> {
    let mut operands = Vec::new();
    let mut words = words.iter().map(|word| word.to_string_lossy()).enumerate().skip(1);
    while let Some((position, word)) = words.next() {
        if FLAGS_WITH_VALUES.contains(&&*word) || NOTE_FLAGS.contains(&&*word) {
            words.next();
        } else if !word.starts_with('-') {
            operands.push((position, word.into_owned()));
        }
    }
    operands
}

/// False without a node, which several of the verbs do not need.
fn has_vm(words: &[OsString], name: &str) -> bool {
    if blixard_text::name::check(name).is_err() {
        return false;
    }
    let is_global = |word: &OsString| FLAGS_WITH_VALUES.iter().any(|flag| word.to_string_lossy().starts_with(flag));
    let mut global_words = vec![OsString::from("blixard"), "whoami".into()];
    for (previous, word) in words.iter().zip(words.iter().skip(1)) {
        if is_global(word) || FLAGS_WITH_VALUES.iter().any(|flag| previous == flag) {
            global_words.push(word.clone());
        }
    }
    let Ok(matches) = grammar::command().try_get_matches_from(global_words) else { return false };
    let Ok(at) = ConnectArgs::from_arg_matches(&matches) else { return false };
    let found = block_on(async {
        let client = at.connect(false).await.map_err(|failure| failure.to_string())?;
        client.vm(name).find().await.map_err(|error| error.to_string())
    });
    matches!(found, Ok(Some(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_and_other_spellings_become_the_usual_one() {
        for (typed, usual) in [
            ("backup web dir", "backup create web dir"),
            ("--at backup vm backup --plan web nightly", "--at backup vm backup create --plan web nightly"),
            ("backup verify dir", "backup create verify dir"),
            ("backup verify dir --backup web", "backup verify dir --backup web"),
            ("backup restore dir", "backup restore dir"),
            ("backup list", "backup list"),
            ("snapshot rm web/clean --no-wait", "snapshot rm web clean --no-wait"),
            ("snapshot create web/clean note=a/b", "snapshot create web clean --note=a/b"),
            ("snapshot create --note a/b web", "snapshot create --note a/b web"),
            ("exec backup web", "exec backup web"),
        ] {
            let words = format!("blixard {typed}").split(' ').map(OsString::from).collect();
            let normalized = normalize_with(words, |_, name| name == "verify");
            assert_eq!(normalized.join(" ".as_ref()), *format!("blixard {usual}"));
        }
    }
}
