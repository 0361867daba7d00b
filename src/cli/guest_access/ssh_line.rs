//! A command line of ssh(1), and the settings that ssh derives from it and from its configuration.

use blixard_command::failure::Failure;
use blixard_text::kv;
use std::io::{self, Write};
use std::process::Stdio;
use tempfile::NamedTempFile;
use tokio::process::Command;

const OPTIONS_WITH_VALUES: &str = "BbcDEeFIiJLlmOoPpQRSWw";
/// ssh cannot say whether its user is only the default, so this comes last in its configuration.
const NO_USER: &str = "default.blixard";
const USUAL_CONFIGURATION: &str = "Include ~/.ssh/config\nInclude /etc/ssh/ssh_config";

#[derive(Default)]
pub(crate) struct SshLine<'a> {
    /// Blixard's own options, with their values.
    pub(crate) own: Vec<(&'a str, &'a str)>,
    options: Vec<(char, Option<&'a str>)>,
    pub(super) host: &'a str,
    pub(super) command: &'a [String],
}

pub(super) struct Settings {
    pub(super) has_user: bool,
    pub(super) host_key_checking: String,
    pub(super) control_path: Option<String>,
}

impl<'a> SshLine<'a> {
    pub(super) fn parse(words: &'a [String]) -> Result<SshLine<'a>, Failure> {
        let mut line = SshLine { command: words, ..SshLine::default() };
        let are_options_over = line.take_options()?;
        let target = line.take_word().map_err(|_| Failure::InvalidArguments("give the name of a VM"))?;
        let (user, host) = target.rsplit_once('@').unzip();
        line.options.extend(user.map(|user| ('l', Some(user))));
        line.host = host.unwrap_or(target);
        let count = line.options.len();
        // Directly after the VM, `--` ends only Blixard's options.
        if !are_options_over && line.take_options()? && line.options.len() == count {
            line.take_options()?;
        }
        Ok(line)
    }

    fn take_word(&mut self) -> Result<&'a str, Failure> {
        self.command
            .split_off_first()
            .map(String::as_str)
            .ok_or(Failure::InvalidArguments("the last option needs a value"))
    }

    /// Returns whether they ended with `--`.
    fn take_options(&mut self) -> Result<bool, Failure> {
        while self.command.first().is_some_and(|word| word.starts_with('-') && word != "-") {
            let word = self.take_word()?;
            match word.split_once('=').map_or((word, None), |(flag, value)| (flag, Some(value))) {
                ("--", None) => return Ok(true),
                ("-D", None) if self.host.is_empty() => self.own.push((word, "")),
                (flag @ ("--at" | "--identity"), value) => {
                    let value = value.map_or_else(|| self.take_word(), Ok)?;
                    self.own.push((flag, value));
                }
                _ if word.starts_with("--") => {
                    return Err(Failure::InvalidArguments(
                        "ssh has no long options; see ssh(1) and 'blixard help ssh'",
                    ));
                }
                _ => self.take_letters(word)?,
            }
        }
        Ok(false)
    }

    fn take_letters(&mut self, word: &'a str) -> Result<(), Failure> {
        let mut letters = word.trim_start_matches('-').chars();
        while let Some(letter) = letters.next() {
            if OPTIONS_WITH_VALUES.contains(letter) {
                let value = if letters.as_str().is_empty() { self.take_word()? } else { letters.as_str() };
                self.options.push((letter, Some(value)));
                break;
            }
            self.options.push((letter, None));
        }
        Ok(())
    }

    /// The options for ssh.
    pub(super) fn words(&self) -> impl Iterator<Item = String> {
        self.options
            .iter()
            .flat_map(|(letter, value)| [format!("-{letter}")].into_iter().chain(value.map(str::to_owned)))
    }

    /// The cluster has authenticated the path, so by default a guest's first host key is accepted.
    pub(super) async fn settings(&self, host: &str) -> Result<Settings, Failure> {
        let configuration = match self.options.iter().rfind(|(letter, _)| *letter == 'F').and_then(|(_, path)| *path) {
            None => USUAL_CONFIGURATION.into(),
            Some("none") => Vec::new(),
            Some(path) => std::fs::read(path).map_err(|error| Failure::LocalFile { path: path.into(), error })?,
        };
        let defaults = format!("\nMatch final all\nUser {NO_USER}\nStrictHostKeyChecking accept-new\n");
        // Not a pipe, because ssh reads its configuration twice. In a container, /tmp may be read-only.
        let unwritable = |error| Failure::LocalFile { path: std::env::temp_dir(), error };
        let mut file = NamedTempFile::new()
            .or_else(|error| NamedTempFile::new_in("/dev/shm").or(Err(error)))
            .map_err(unwritable)?;
        file.write_all(&[configuration, defaults.into()].concat()).map_err(unwritable)?;
        let mut ssh = Command::new("ssh");
        ssh.args(self.words()).args(["-G", "-F"]).arg(file.path()).args(["--", host]).args(self.command);
        // If ssh refuses its options, the real run says so.
        let output = ssh.stdin(Stdio::null()).output().await.map_err(|error| cannot_run(&error))?;
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(Settings {
            has_user: kv::value(&text, "user").is_some_and(|user| user != NO_USER),
            host_key_checking: kv::value(&text, "stricthostkeychecking").unwrap_or("ask").to_owned(),
            control_path: kv::value(&text, "controlpath").map(str::to_owned),
        })
    }
}

pub(super) fn cannot_run(error: &io::Error) -> Failure {
    Failure::GuestAccess(format!("cannot run ssh: {error}; install openssh-client, or use 'blixard shell'"))
}
