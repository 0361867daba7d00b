//! `blixard edit`: exports one object, runs the user's editor on it, and applies the result.

use crate::specs::{self, SpecFile};
use blixard_client::Cluster;
use blixard_command::failure::{Failure, explained};
use blixard_command::output::{is_interactive, print, print_error};
use blixard_text::{attrs, continuation, escaped};
use clap::Args;
use std::io::Write;
use std::path::{Path, PathBuf};
use tokio::process::Command;

/// In the order of their precedence.
const EDITOR_VARIABLES: [&str; 2] = ["VISUAL", "EDITOR"];
const DEFAULT_EDITOR: &str = "vi";
const HEADER: &str = "# Save and quit to apply your changes. A removed attribute usually returns to its default.\n";

#[derive(Debug, Clone, Args)]
pub struct Edit {
    /// A VM, or another object of a spec file, such as volume/data
    #[arg(value_name = "[KIND/]NAME")]
    vm: String,
    /// Do not ask after a warning
    #[arg(short, long)]
    yes: bool,
}

/// An object's line in the export.
#[derive(PartialEq, Eq)]
struct Exported {
    kind: String,
    name: String,
    line: String,
}

#[derive(Debug, thiserror::Error)]
enum EditError {
    #[error("'{0}' was not found among the objects that you may change")]
    NotFound(String),
    #[error("VM {0} has no name, which a spec file needs; use 'blixard set', or first 'blixard rename {0} NAME'")]
    Unnamed(u64),
    #[error("'{0}' is the name of several objects; add the kind, as in '{1}/{0}'")]
    Ambiguous(String, String),
    #[error("cannot run the editor: {0}")]
    Spawn(std::io::Error),
    #[error("nothing was changed, because the editor '{0}' has failed ({1}); $VISUAL or $EDITOR selects another")]
    Editor(String, std::process::ExitStatus),
    #[error("nothing was changed, because the file no longer has '{0} name={1}'; edit neither renames nor deletes")]
    Renamed(String, String),
    #[error("nothing was changed, because {0} '{1}' has changed since the editor was started")]
    Stale(String, String),
    #[error("{cause}\nYour edits are in {path}. Check them with 'blixard diff {path}', then use 'blixard apply'.")]
    Kept { cause: Box<Failure>, path: String },
}

impl From<EditError> for Failure {
    fn from(error: EditError) -> Failure {
        Failure::Object(error.to_string())
    }
}

impl Edit {
    pub(super) async fn run(&self, client: &Cluster) -> Result<(), Failure> {
        let wanted = self.name(client).await?;
        let object = find(client, &wanted).await?.ok_or_else(|| EditError::NotFound(escaped(&wanted).into()))?;
        let original = format!("{HEADER}{}\n", one_attribute_per_line(&object.line));
        let path = create_draft(&object.name, &original)?;
        let outcome = explained(client, self.edit_and_apply(client, &object, &path, &original)).await;
        match outcome {
            Err(cause) if std::fs::read(&path).is_ok_and(|text| text != original.as_bytes()) => {
                Err(EditError::Kept { cause: cause.into(), path: path.display().to_string() }.into())
            }
            outcome => {
                // The editor may have removed the file, and a leftover does no harm.
                let _ = std::fs::remove_file(&path);
                outcome
            }
        }
    }

    /// Replaces a VM's number with its name, which is all that a spec file knows.
    async fn name(&self, client: &Cluster) -> Result<String, Failure> {
        let Ok(number) = self.vm.parse::<u64>() else { return Ok(self.vm.clone()) };
        let name = client.vm(number).view().await?.name;
        Ok(name.ok_or(EditError::Unnamed(number))?)
    }

    async fn edit_and_apply(
        &self,
        client: &Cluster,
        object: &Exported,
        path: &Path,
        original: &str,
    ) -> Result<(), Failure> {
        run_editor(path).await?;
        let draft = SpecFile::at(path);
        // The user has the working directory in mind, not that of the temporary file.
        let text = draft.read_with_files_in(Path::new(""))?;
        if text == original || text.trim_ascii().is_empty() {
            print_error("nothing was changed");
            return Ok(());
        }
        check_still_describes(&text, object)?;
        // The diff would also show the reversal of the other change, as if the user had asked for that.
        check_unchanged(client, object).await?;

        let file = specs::open_apply(client).await?;
        let diff = draft.send(&file, &text, "diff").await?;
        let changes = String::from_iter(diff.split_inclusive('\n').filter(|line| !line.starts_with('#')));
        if changes.is_empty() {
            print_error("nothing was changed");
            return print(diff.as_bytes());
        }
        print(changes.as_bytes())?;
        if !self.yes && is_interactive() {
            specs::confirm_report(&diff)?;
            // The question may have been open for long.
            check_unchanged(client, object).await?;
        }
        let report = draft.send(&file, &text, "apply").await?;
        print(String::from_iter(report.split_inclusive('\n').filter(|line| line.starts_with('#'))).as_bytes())
    }
}

/// Looks up `[KIND/]NAME` in a current export. Without a kind, a VM takes precedence.
async fn find(client: &Cluster, wanted: &str) -> Result<Option<Exported>, Failure> {
    client.read("sync").await?;
    let export = client.read("export").await?;
    let name = wanted.rsplit('/').next().unwrap_or(wanted);
    let mut found = Vec::new();
    for line in String::from_utf8_lossy(&export).lines().filter(|line| specs::describes(line, wanted)) {
        let kind = line.split(' ').next().unwrap_or_default();
        let object = Exported { kind: kind.to_owned(), name: name.to_owned(), line: line.to_owned() };
        if kind == "vm" {
            return Ok(Some(object));
        }
        found.push(object);
    }
    if let [first, _, ..] = found.as_slice() {
        return Err(EditError::Ambiguous(first.name.clone(), first.kind.clone()).into());
    }
    Ok(found.pop())
}

/// Compares the attributes, not the object's version, which also changes when a VM merely starts or stops.
async fn check_unchanged(client: &Cluster, object: &Exported) -> Result<(), Failure> {
    let current = find(client, &format!("{}/{}", object.kind, object.name)).await?;
    if current.as_ref() != Some(object) {
        return Err(EditError::Stale(object.kind.clone(), object.name.clone()).into());
    }
    Ok(())
}

/// With another name, `apply` would create a second object.
fn check_still_describes(text: &str, object: &Exported) -> Result<(), EditError> {
    // The node reports a malformed file, with the line.
    let Ok(lines) = continuation::parse(text) else { return Ok(()) };
    for line in lines {
        let has_kind = line.attrs.first().is_some_and(|first| first.key == object.kind);
        let has_name = line.attrs.iter().any(|attr| attr.key == "name" && attr.value.as_ref() == Some(&object.name));
        if has_kind && has_name {
            return Ok(());
        }
    }
    Err(EditError::Renamed(object.kind.clone(), object.name.clone()))
}

/// Moves each attribute after the name to a continuation line. The words keep their exact text.
fn one_attribute_per_line(line: &str) -> String {
    let words = attrs::parse_line(line).unwrap_or_default();
    // A word without a value would start another object.
    let mut breaks = words.iter().skip(2).filter(|word| word.value.is_some()).map(|word| word.column).peekable();
    let mut text = String::new();
    for (column, character) in (1..).zip(line.chars()) {
        if breaks.next_if_eq(&column).is_some() {
            text.truncate(text.trim_end_matches(' ').len());
            text.push_str("\n    ");
        }
        text.push(character);
    }
    text
}

/// Creates a file that only the user can read. It outlives this process, which a signal may end at any time.
fn create_draft(name: &str, text: &str) -> Result<PathBuf, Failure> {
    let create = || {
        let mut file = tempfile::Builder::new().prefix(&format!("{name}-")).suffix(".blx").tempfile()?;
        file.write_all(text.as_bytes())?;
        Ok(file.keep()?.1)
    };
    create().map_err(|error| Failure::LocalFile { path: std::env::temp_dir(), error })
}

async fn run_editor(path: &Path) -> Result<(), EditError> {
    let mut values = EDITOR_VARIABLES.iter().filter_map(|name| std::env::var(name).ok());
    let editor = values.find(|value| !value.is_empty()).unwrap_or_else(|| DEFAULT_EDITOR.to_owned());
    // As for git, the value is a shell command and may have arguments, such as `code --wait`.
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(format!("{editor} \"$@\"")).arg("sh").arg(path);
    let status = shell.status().await.map_err(EditError::Spawn)?;
    if status.success() { Ok(()) } else { Err(EditError::Editor(editor, status)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_split_between_its_attributes_only() {
        let line = "vm name=web note='ü a=b  c=d' env=A=1 owner=ann # use serial=x";
        let split = one_attribute_per_line(line);
        assert_eq!(split, "vm name=web\n    note='ü a=b  c=d'\n    env=A=1\n    owner=ann # use serial=x");
        assert_eq!(continuation::parse(&split).unwrap().len(), 1);
    }
}
