//! Dry runs: the node applies a write to a private copy of its state, and commits nothing.

use crate::call::{print_attribute, refusal};
use crate::file::{File, LineReader, terminated};
use crate::{Cluster, Code, Error};
use blixard_api::call::{Line, Outcome, PREVIEW_ATTRIBUTE};
use blixard_ninep::linux::open;
use blixard_text::attrs;

/// What a write would do besides its purpose. The write itself gives all of these texts as warnings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Preview {
    /// What it would take away. A person should agree to these first.
    pub losses: Vec<String>,
    /// Further messages for the user, such as the risks that it would add.
    pub warnings: Vec<String>,
}

/// `path` is a `call` file, or the `new` file of a kind.
pub(crate) async fn run(cluster: &Cluster, path: &str, lines: &str) -> Result<Preview, Error> {
    let text = with_attribute(lines).map_err(|message| Error::refused(path, Code::Invalid, Some(message)))?;
    let file = File::open(cluster, path, open::READ_WRITE).await?;
    if let Err(error) = file.raw.write(0, text.as_bytes()).await {
        return Err(refusal(&file, error).await);
    }
    let mut preview = Preview::default();
    let mut reader = LineReader::new(file);
    while let Some(text) = reader.next_lines().await? {
        for line in text.lines().filter_map(Line::parse) {
            match line {
                Line::Loss(text) => preview.losses.push(text),
                Line::Warning(text) => preview.warnings.push(text),
                Line::Outcome(Outcome::Done) => return Ok(preview),
                Line::Outcome(Outcome::Failed { code, message }) => return Err(Error::Failed { code, message }),
                Line::Outcome(Outcome::Unknown { message }) => return Err(Error::Unknown { message }),
                _ => {}
            }
        }
    }
    Err(Error::malformed(path, "it has no outcome"))
}

/// Adds `preview=yes` to every line. The lines are parsed, because one may end with a comment.
fn with_attribute(lines: &str) -> Result<String, String> {
    let mut text = String::new();
    for line in attrs::parse_lines(terminated(lines).as_bytes()).map_err(|refusal| refusal.message)? {
        for attr in &line.attrs {
            text += &format!("{} ", print_attribute(attr));
        }
        text += &format!("{PREVIEW_ATTRIBUTE}=yes\n");
    }
    Ok(terminated(&text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_comment_or_quote_hides_the_attribute() {
        let text = with_attribute("# first\nset note='a # b' tags+=c # why\nstop").unwrap();
        assert_eq!(text, "set note='a # b' tags+=c preview=yes\nstop preview=yes\n");
    }
}
