//! What qemu-guest-agent can tell about its guest.

use super::{QemuGa, QemuGaError};
use crate::usage::{FILE_SYSTEMS_MAX, FileSystemUsage, plain_path};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use std::net::IpAddr;

/// These are always full. The agent does not say which mounts are read-only.
const READ_ONLY_TYPES: [&str; 7] = ["cdfs", "cramfs", "erofs", "iso9660", "romfs", "squashfs", "udf"];

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Mount {
    /// That of its device.
    name: String,
    mountpoint: String,
    r#type: String,
    used_bytes: Option<u64>,
    /// Without the blocks that are reserved for root.
    total_bytes: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Interface {
    hardware_address: Option<String>,
    #[serde(default)]
    ip_addresses: Vec<InterfaceAddress>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct InterfaceAddress {
    ip_address: String,
}

impl QemuGa {
    /// The writable file systems, each once. The agent does not count inodes.
    pub async fn file_systems(&self) -> Result<Vec<FileSystemUsage>, QemuGaError> {
        let mut mounts: Vec<Mount> = self.call("guest-get-fsinfo", json!({})).await?;
        // Among the bind mounts of one device, the shortest path is the one that users know.
        mounts.sort_by(|a, b| (a.mountpoint.len(), &a.mountpoint).cmp(&(b.mountpoint.len(), &b.mountpoint)));
        let mut devices = Vec::new();
        let mut file_systems = Vec::new();
        for mount in mounts {
            let Some((used_bytes, total_bytes)) = mount.used_bytes.zip(mount.total_bytes) else { continue };
            if READ_ONLY_TYPES.contains(&&*mount.r#type.to_ascii_lowercase()) || devices.contains(&mount.name) {
                continue;
            }
            devices.push(mount.name);
            file_systems.push(FileSystemUsage {
                path: plain_path(&mount.mountpoint.replace('\\', "/")),
                used_bytes,
                available_bytes: total_bytes.saturating_sub(used_bytes),
                used_inodes: 0,
                available_inodes: 0,
            });
            if file_systems.len() == FILE_SYSTEMS_MAX {
                break;
            }
        }
        Ok(file_systems)
    }

    /// The addresses of the interfaces with these MAC addresses, without link-local ones.
    pub async fn addresses(&self, macs: &[String]) -> Result<Vec<IpAddr>, QemuGaError> {
        let interfaces: Vec<Interface> = self.call("guest-network-get-interfaces", json!({})).await?;
        let mut addresses = Vec::new();
        for interface in interfaces {
            if interface.hardware_address.is_some_and(|own| macs.iter().any(|mac| mac.eq_ignore_ascii_case(&own))) {
                addresses.extend(interface.ip_addresses.iter().filter_map(|one| one.ip_address.parse::<IpAddr>().ok()));
            }
        }
        addresses.retain(|address| match address {
            IpAddr::V4(address) => !address.is_link_local(),
            IpAddr::V6(address) => !address.is_unicast_link_local(),
        });
        addresses.sort();
        addresses.dedup();
        Ok(addresses)
    }

    /// Whether cloud-init is enabled in this boot and has not finished. An agent that may not open files gives false.
    pub async fn is_cloud_init_pending(&self) -> Result<bool, QemuGaError> {
        // systemd's generator writes the first file. Under another init, the first stage writes the second.
        let is_enabled =
            self.has_file("/run/cloud-init/enabled").await? || self.has_file("/run/cloud-init/status.json").await?;
        Ok(is_enabled && !self.has_file("/run/cloud-init/result.json").await?)
    }

    async fn has_file(&self, path: &str) -> Result<bool, QemuGaError> {
        match self.call::<i64>("guest-file-open", json!({"path": path})).await {
            Ok(handle) => self.call::<IgnoredAny>("guest-file-close", json!({"handle": handle})).await.map(|_| true),
            Err(QemuGaError::Refused(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
