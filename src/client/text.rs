//! Prints the tree's files, and quotes words for them.

use crate::failure::{Failure, at};
use crate::output::{print, stdout_closed};
use blixard_ninep::client::{Client, ClientFile};
use blixard_ninep::linux::open;
use blixard_text::attrs;

/// Quotes `attr=value` in the tree's syntax. The shell has already removed its own quotes.
pub fn quote_attribute(word: &str) -> String {
    match word.split_once('=') {
        Some((attr, value)) => format!("{attr}={}", attrs::quote(value)),
        None => attrs::quote(word).into_owned(),
    }
}

pub async fn cat(client: &Client, paths: &[String]) -> Result<(), Failure> {
    for path in paths {
        let file = client.open(path, open::READ_ONLY).await.map_err(at(path))?;
        tokio::select! {
            copied = print_file(&file, path) => copied?,
            () = stdout_closed() => return Err(Failure::PipeClosed),
        }
    }
    Ok(())
}

pub async fn print_file(file: &ClientFile, path: &str) -> Result<(), Failure> {
    let mut offset = 0;
    loop {
        let part = file.read(offset).await.map_err(at(path))?;
        if part.is_empty() {
            return Ok(());
        }
        print(&part)?;
        offset += part.len() as u64;
    }
}
