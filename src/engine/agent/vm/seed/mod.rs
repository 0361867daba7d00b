//! The cloud-init NoCloud seed: a small FAT disk, labelled CIDATA, that is built for each start of a disk image.
//!
//! It holds the user data, so only the VM's uid can read it, and it is removed when the QEMU process has ended.

mod documents;

use crate::guest_agent::GuestAgent;
use crate::record::VmRecords;
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_hypervisor::LaunchSpec;
use blixard_engine_state::{State, Vm};
use blixard_util::blocking;
use fatfs::{FileSystem, FormatVolumeOptions, FsOptions};
use rustix::fs::{Mode, OFlags};
use std::io::{self, Cursor, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The seed's name in the run directory.
const FILE_NAME: &str = "seed.img";
const LABEL: [u8; 11] = *b"CIDATA     ";
/// Large enough that the largest seed has too few clusters for FAT16, so every size has a valid FAT12 layout.
const CLUSTER_BYTES: u32 = 16 << 10;
/// FAT12 has at most 4,084 clusters.
const BYTES_MAX: u64 = 64 << 20;
/// Clusters for the boot sector, the allocation tables and the root directory.
const METADATA_CLUSTERS: usize = 4;

pub(crate) enum Seed {
    /// A new seed, for a boot.
    Built(SeedInputs),
    /// The seed of a migrating VM, byte for byte, because the guest may have it mounted.
    Copied(Vec<u8>),
}

/// The parts of a seed that come from the replicated state.
pub(crate) struct SeedInputs {
    instance_id: String,
    hostname: String,
    ssh_keys: Vec<String>,
    userdata: Option<Arc<str>>,
}

impl Seed {
    /// None for a VM of a kernel image.
    pub(crate) fn of(state: &State, vm: &Vm) -> Option<Seed> {
        vm.boot.image().map(|_| {
            Seed::Built(SeedInputs {
                instance_id: vm.instance_id(state),
                hostname: vm.name.as_deref().map_or_else(|| format!("vm-{}", vm.id), str::to_owned),
                ssh_keys: vm.spec.ssh_keys.clone(),
                userdata: vm.boot.userdata().cloned(),
            })
        })
    }

    /// Writes the seed into the VM's run directory and returns its path. The NIC's configuration must be final.
    pub(crate) async fn write(self, machine: &LaunchSpec, agent: &GuestAgent) -> io::Result<PathBuf> {
        let (path, owner) = (machine.run_dir.join(FILE_NAME), machine.run_as);
        let image = match self {
            Seed::Built(inputs) => inputs.build(machine, agent).await?,
            Seed::Copied(image) => image,
        };
        blocking::run(move || write_private(&path, owner, &image).map(|()| path)).await.map_err(io::Error::other)?
    }

    /// The seed of a running VM; empty if it has none. The VM's user owns the directory, and could replace the file.
    pub(crate) async fn read(machine: &LaunchSpec) -> io::Result<Vec<u8>> {
        let Some(path) = machine.devices.seed().map(Path::to_owned) else { return Ok(Vec::new()) };
        let read = move || {
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let file = std::fs::File::from(rustix::fs::open(path, flags, Mode::empty())?);
            let mut image = Vec::new();
            file.take(BYTES_MAX).read_to_end(&mut image).map(|_length| image)
        };
        blocking::run(read).await.map_err(io::Error::other)?
    }
}

impl SeedInputs {
    async fn build(self, machine: &LaunchSpec, agent: &GuestAgent) -> io::Result<Vec<u8>> {
        let nic = machine.devices.nic();
        let mut files: Vec<(&str, Vec<u8>)> = vec![
            ("meta-data", documents::meta_data(&self.instance_id, &self.hostname, &self.ssh_keys).into()),
            ("network-config", documents::network_config(machine.devices.nics()).into()),
            ("user-data", self.userdata.as_deref().unwrap_or(documents::NO_USER_DATA).into()),
            ("vendor-data", documents::VENDOR_DATA.into()),
            ("restricted-keys", documents::restricted_keys(&self.ssh_keys).into()),
            ("resolv.conf", documents::resolv_conf(nic).into()),
        ];
        files.extend(agent.read().await.map(|executable| (executable.name, executable.bytes)));
        blocking::run(move || fat_image(&files)).await.map_err(io::Error::other)?
    }
}

/// Removes the seeds of a VM whose process has ended. Its run directories stay, for their console logs.
pub(crate) fn remove(records: &VmRecords, vm: u64) {
    for path in records.run_dirs(vm).iter().map(|run_dir| run_dir.join(FILE_NAME)) {
        if let Err(error) = remove_if_exists(&path) {
            blixard_util::warn!(path = %path.display(), %error, "cannot remove the cloud-init seed");
        }
    }
}

fn fat_image(files: &[(&str, Vec<u8>)]) -> io::Result<Vec<u8>> {
    let cluster_bytes = CLUSTER_BYTES as usize;
    let clusters: usize = files.iter().map(|(_, bytes)| bytes.len().div_ceil(cluster_bytes)).sum();
    let mut image = vec![0; (clusters + METADATA_CLUSTERS) * cluster_bytes];
    let options = FormatVolumeOptions::new().volume_label(LABEL).bytes_per_cluster(CLUSTER_BYTES);
    fatfs::format_volume(Cursor::new(image.as_mut_slice()), options)?;
    let volume = FileSystem::new(Cursor::new(image.as_mut_slice()), FsOptions::new())?;
    for (name, bytes) in files {
        let mut file = volume.root_dir().create_file(name)?;
        file.write_all(bytes)?;
        file.flush()?;
    }
    volume.unmount()?;
    Ok(image)
}

fn write_private(path: &Path, owner: Option<(u32, u32)>, bytes: &[u8]) -> io::Result<()> {
    let mut file = std::fs::File::options().write(true).create_new(true).mode(0o400).open(path)?;
    file.write_all(bytes)?;
    owner.map_or(Ok(()), |(uid, gid)| std::os::unix::fs::fchown(&file, Some(uid), Some(gid)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_of_all_sizes_can_be_read_back() {
        for size in [0, 1, 16 << 10, (2 << 20) + 1, 33 << 20] {
            let files = [("meta-data", b"{}".to_vec()), ("blixard-guest.gz", vec![7; size])];
            let volume = FileSystem::new(Cursor::new(fat_image(&files).unwrap()), FsOptions::new()).unwrap();
            assert_eq!(volume.volume_label(), "CIDATA");
            for (name, expected) in files {
                let mut bytes = Vec::new();
                volume.root_dir().open_file(name).unwrap().read_to_end(&mut bytes).unwrap();
                assert!(bytes == expected, "{name} beside an agent of {size} bytes");
            }
        }
    }
}
