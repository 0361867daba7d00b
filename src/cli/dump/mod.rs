//! The commands that read the files in snapshots and backups, through `/dump`.

#[cfg(target_os = "linux")]
mod blocks;
mod client;
#[cfg(target_os = "linux")]
mod contents;
#[cfg(target_os = "linux")]
mod links;
#[cfg(target_os = "linux")]
mod mount;
#[cfg(target_os = "linux")]
mod nodes;

pub(crate) use client::{BackupDirectory, DumpClient};
#[cfg(target_os = "linux")]
pub(crate) use mount::Dump;

use blixard_api::dump::escape;
use blixard_client::Cluster;
use blixard_client::internal::attribute;
use blixard_command::failure::Failure;
use blixard_command::output::print;
use clap::Args;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

#[derive(Debug, Clone, Args)]
pub struct Changes {
    /// The older version: VM/SNAPSHOT, VM@TIME, VM@latest, or volume_NAME with or without @TIME
    old: String,
    /// The newer version, of the same or another VM
    new: String,
    /// Compare only this file or directory
    #[arg(default_value = "/")]
    path: PathBuf,
    #[command(flatten)]
    directory: BackupDirectory,
}

impl Changes {
    pub(crate) async fn run(&self, cluster: &Cluster) -> Result<(), Failure> {
        let client = DumpClient::new(cluster, &self.directory);
        let (old, new) = (client.version(&self.old).await?, client.version(&self.new).await?);
        let path = escape(self.path.as_os_str().as_bytes());
        let line = [attribute("changes", &old), attribute("to", &new), attribute("path", &path)].join(" ");
        let mut answer = client.ask(&line).await?;
        while let Some(lines) = answer.next().await? {
            print(&lines)?;
        }
        Ok(())
    }
}
