//! Turns other spellings of a command into the one that the grammar has, where the grammar cannot have both.

use std::ffi::OsString;

/// The global flags that take a value.
const FLAGS_WITH_VALUES: [&str; 2] = ["--at", "--identity"];
/// Their value is free text, which must not be taken for `VM/SNAPSHOT`.
const NOTE_FLAGS: [&str; 3] = ["--note", "--comment", "--description"];

pub(super) fn normalize(mut words: Vec<OsString>) -> Vec<OsString> {
    let mut operands = operands(&words);
    if matches!(operands.first(), Some((_, kind)) if kind == "vm" || kind == "vms") {
        operands.remove(0);
    }
    let [(_, command), _, (position, operand), ..] = operands.as_slice() else { return words };
    if command != "snapshot" {
        return words;
    }
    for word in words.iter_mut().filter(|word| word.as_encoded_bytes().starts_with(b"note=")) {
        *word = OsString::from_iter(["--".as_ref(), word.as_os_str()]);
    }
    // `clone` and `fork` write a snapshot like this.
    if let Some((vm, name)) = operand.split_once('/').filter(|_| !operand.starts_with("note=")) {
        words.splice(*position..=*position, [vm.into(), name.into()]);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_spellings_become_the_usual_one() {
        for (typed, usual) in [
            ("snapshot rm web/clean --no-wait", "snapshot rm web clean --no-wait"),
            ("snapshot create web/clean note=a/b", "snapshot create web clean --note=a/b"),
            ("snapshot create --note a/b web", "snapshot create --note a/b web"),
            ("exec snapshot a/b", "exec snapshot a/b"),
        ] {
            let words = format!("blixard {typed}").split(' ').map(OsString::from).collect();
            let normalized = normalize(words);
            assert_eq!(normalized.join(" ".as_ref()), *format!("blixard {usual}"));
        }
    }
}
