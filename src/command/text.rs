//! Prints the tree's files, and checks and quotes words for them.

use crate::failure::{Failure, at};
use crate::output::{print, stdout_closed};
use blixard_client::Cluster;
use blixard_ninep::client::ClientFile;
use blixard_ninep::linux::open;
use blixard_text::{Refusal, name};

pub use blixard_client::internal::quote_attribute;

pub fn parse_name(text: &str) -> Result<String, Refusal> {
    name::check(text).map(|()| text.to_owned())
}

/// A VM's name or number.
pub fn parse_vm(text: &str) -> Result<String, Refusal> {
    if text.parse::<u64>().is_err() {
        name::check(text)?;
    }
    Ok(text.to_owned())
}

pub async fn cat(client: &Cluster, paths: &[String]) -> Result<(), Failure> {
    for path in paths {
        let file = client.ninep().open(path, open::READ_ONLY).await.map_err(at(path))?;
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
