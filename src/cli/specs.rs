//! `blixard export`, `diff` and `apply`. The node does the work, in `/export` and `/apply`.

use crate::exported_passwords::Passwords;
use crate::local_files;
use blixard_api::report::{LOSS_PREFIX, NOTE_PREFIX, WARNING_PREFIX};
use blixard_client::Cluster;
use blixard_command::consent;
use blixard_command::failure::{Failure, at};
use blixard_command::output::{confirm, is_interactive, print};
use blixard_ninep::client::ClientFile;
use blixard_ninep::linux::open;
use blixard_text::{escaped, yes_no};
use clap::Args;
use std::io::{self, IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

/// As with diff(1).
pub(super) const EXIT_TROUBLE: u8 = 2;
const PATH: &str = "apply";
/// More than the node accepts.
const INPUT_BYTES_MAX: u64 = 32 << 20;
/// A large file takes many transactions.
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Args)]
pub struct SpecFile {
    /// A file as 'blixard export' prints it; '-' is the standard input
    #[arg(required_unless_present = "option")]
    file: Option<PathBuf>,
    /// The same as an option
    #[arg(short = 'f', long = "file", value_name = "FILE", conflicts_with = "file")]
    option: Option<PathBuf>,
    /// Include the deletion of the objects that the file's set has created, and that the file no longer has
    #[arg(long)]
    prune: bool,
}

#[derive(Debug, Clone, Args)]
pub struct Apply {
    #[command(flatten)]
    spec: SpecFile,
    /// Do not ask before pruning, or after a warning
    #[arg(short, long)]
    yes: bool,
}

pub(super) async fn export(client: &Cluster, names: &[String]) -> Result<(), Failure> {
    let is_terminal = io::stdout().is_terminal();
    if names.is_empty() && !is_terminal {
        return print_whole_export(client).await;
    }
    let text = client.read("export").await?;
    let text = String::from_utf8_lossy(&text);
    if let Some(name) = names.iter().find(|name| !text.lines().any(|line| describes(line, name))) {
        return Err(Failure::Object(format!(
            "'{}' was not found among the objects that you may change",
            escaped(name)
        )));
    }
    let lines = text.lines().filter(|line| names.is_empty() || names.iter().any(|name| describes(line, name)));
    let mut passwords = Passwords::default();
    for line in lines {
        passwords.look_at(line);
        // The values are exact, and may be other users' text.
        print(format!("{}\n", if is_terminal { escaped(line) } else { line.into() }).as_bytes())?;
    }
    passwords.warn();
    Ok(())
}

/// The file may be too large to be read at once.
async fn print_whole_export(client: &Cluster) -> Result<(), Failure> {
    let file = client.ninep().open("export", open::READ_ONLY).await.map_err(at("export"))?;
    let (mut offset, mut unscanned, mut passwords) = (0, Vec::new(), Passwords::default());
    loop {
        let part = file.read(offset).await.map_err(at("export"))?;
        if part.is_empty() {
            passwords.warn();
            return Ok(());
        }
        print(&part)?;
        offset += part.len() as u64;
        unscanned.extend_from_slice(&part);
        let whole = unscanned.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        for line in String::from_utf8_lossy(unscanned.drain(..whole).as_slice()).lines() {
            passwords.look_at(line);
        }
    }
}

/// Whether the line is that of `[KIND/]NAME`.
pub(super) fn describes(line: &str, object: &str) -> bool {
    let Some((noun, rest)) = line.split_once(" name=") else { return false };
    let (kind, name) = object.split_once('/').unwrap_or((noun, object));
    rest.split(' ').next() == Some(name) && blixard_command::kind::named(kind).is_some_and(|kind| kind.noun == noun)
}

impl SpecFile {
    pub(super) fn at(path: &Path) -> SpecFile {
        SpecFile { file: Some(path.to_owned()), option: None, prune: false }
    }

    fn path(&self) -> &Path {
        self.file.as_deref().or(self.option.as_deref()).unwrap_or(Path::new("-"))
    }

    pub(super) async fn diff(&self, client: &Cluster) -> Result<ExitCode, Failure> {
        let report = self.send(&open_apply(client).await?, &self.read()?, "diff").await?;
        print(report.as_bytes())?;
        Ok(if report.lines().all(|line| line.starts_with('#')) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    pub(super) fn read(&self) -> Result<String, Failure> {
        self.read_with_files_in(self.path().parent().unwrap_or(Path::new("")))
    }

    /// A relative path in a `file=` starts at `directory`.
    pub(super) fn read_with_files_in(&self, directory: &Path) -> Result<String, Failure> {
        let read = || {
            let source: Box<dyn Read> = if self.path() == Path::new("-") {
                Box::new(io::stdin())
            } else {
                Box::new(std::fs::File::open(self.path())?)
            };
            let mut bytes = Vec::new();
            source.take(INPUT_BYTES_MAX).read_to_end(&mut bytes)?;
            let text = blixard_text::decode(&bytes)?.into_owned();
            // At the end of a write, the node would carry it out.
            match text.lines().position(|line| line.starts_with("apply") || line.starts_with("diff")) {
                Some(index) => {
                    Err(io::Error::other(format!("line {}: invalid kind; leave out 'apply' and 'diff'", index + 1)))
                }
                None => Ok(text),
            }
        };
        let text = read().map_err(|error| Failure::LocalFile { path: self.path().to_owned(), error })?;
        local_files::in_spec(&text, directory)
    }

    /// Returns the node's report. `verb` may have attributes.
    pub(super) async fn send(&self, file: &ClientFile, text: &str, verb: &str) -> Result<String, Failure> {
        let last = format!("\n{verb} prune={}\n", yes_no::print(self.prune));
        for chunk in text.as_bytes().chunks(file.write_max()).chain([last.as_bytes()]) {
            file.write_with_timeout(Some(TIMEOUT), 0, chunk).await.map_err(at(&self.path().to_string_lossy()))?;
        }
        Ok(String::from_utf8_lossy(&file.read_all().await.map_err(at(PATH))?).into_owned())
    }
}

impl Apply {
    pub(super) async fn run(&self, client: &Cluster) -> Result<(), Failure> {
        let text = self.spec.read()?;
        let file = open_apply(client).await?;
        if !self.yes && (self.spec.prune || is_interactive()) {
            let report = self.spec.send(&file, &text, "diff").await?;
            confirm_report(&report)?;
        }
        print(self.spec.send(&file, &text, "apply").await?.as_bytes())
    }
}

/// A loss is a reason to ask only a person, who gets one question for the whole report.
pub(super) fn confirm_report(report: &str) -> Result<(), Failure> {
    let (mut losses, mut warnings, mut deletions) = (String::new(), String::new(), String::new());
    for line in report.split_inclusive('\n').filter(|line| !line.starts_with(NOTE_PREFIX)) {
        if let Some(loss) = line.strip_prefix(LOSS_PREFIX) {
            losses += loss;
        } else if let Some(warning) = line.strip_prefix(WARNING_PREFIX) {
            warnings += warning;
        } else if line.starts_with("delete ") {
            deletions += line;
        }
    }
    if !losses.is_empty() && consent::is_needed() {
        let heading = if deletions.is_empty() { "" } else { "This cannot be undone:\n" };
        return confirm(&format!("{warnings}{heading}{deletions}{losses}Apply?"));
    }
    if !warnings.is_empty() && is_interactive() {
        confirm(&format!("{warnings}{losses}Apply all the same?"))?;
    }
    confirm_deletions(&deletions)
}

fn confirm_deletions(deletions: &str) -> Result<(), Failure> {
    if deletions.is_empty() {
        return Ok(());
    }
    if io::stdin().is_terminal() {
        return confirm(&format!("This cannot be undone:\n{deletions}Apply?"));
    }
    Err(Failure::Object(format!("nothing was changed; add --yes to confirm these:\n{}", deletions.trim_end())))
}

pub(super) async fn open_apply(client: &Cluster) -> Result<ClientFile, Failure> {
    client.ninep().open(PATH, open::READ_WRITE).await.map_err(at(PATH))
}
