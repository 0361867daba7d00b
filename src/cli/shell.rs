//! Quoting for a POSIX shell.

/// The command line that a shell splits into these words.
pub(crate) fn line<'w>(words: impl IntoIterator<Item = &'w (impl AsRef<str> + ?Sized + 'w)>) -> String {
    // Only NUL cannot be quoted, and no argument of a program has one.
    shlex::try_join(words.into_iter().map(AsRef::as_ref)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_shell_gets_every_word_back_even_an_empty_one() {
        let words = ["", "a b", "it's", "$HOME", "a=b", "\\", "*", ""];
        let script = format!("printf '[%s]' {}", super::line(words));
        let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("[{}]", words.join("][")));
    }
}
