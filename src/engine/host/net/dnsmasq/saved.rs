//! Serves DHCP and DNS from the files of the daemon's previous run, while the node has no state to derive them from.

use super::process::Dnsmasq;
use crate::HostError;
use crate::net::names::Names;
use std::path::{Path, PathBuf};

const EXTENSION: &str = "command";

pub(super) fn command_file(names: &Names, pool: u64) -> PathBuf {
    names.run_dir().join(format!("{pool}.{EXTENSION}"))
}

pub(super) fn command_text(arguments: &[String], capabilities: &str) -> String {
    format!("{capabilities}\n{}\n", arguments.join("\n"))
}

/// The servers must be stopped before [`crate::net::Services`] makes its first pass.
#[derive(Debug)]
pub struct SavedServers(Vec<Dnsmasq>);

impl SavedServers {
    /// There is nothing to start after a reboot, or if the previous run left no guest.
    pub async fn start(names: &Names) -> SavedServers {
        let mut servers = Vec::new();
        let files: Vec<_> = std::fs::read_dir(names.run_dir()).into_iter().flatten().flatten().collect();
        for file in files.iter().map(std::fs::DirEntry::path) {
            if file.extension().is_some_and(|extension| extension == EXTENSION) {
                match start_one(&file).await {
                    Ok(server) => servers.push(server),
                    Err(error) => blixard_util::warn!(%error, "a pool has no DHCP or DNS until there is a quorum"),
                }
            }
        }
        SavedServers(servers)
    }

    pub async fn stop(self) {
        futures::future::join_all(self.0.into_iter().map(Dnsmasq::stop)).await;
    }
}

async fn start_one(file: &Path) -> Result<Dnsmasq, HostError> {
    let text = std::fs::read_to_string(file).map_err(|error| HostError::io(file.display(), error))?;
    let (capabilities, arguments) = text.split_once('\n').unwrap_or_default();
    Dnsmasq::start(&Vec::from_iter(arguments.lines().map(str::to_owned)), capabilities).await
}
