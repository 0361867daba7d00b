//! Notices the changes that outdate a probe: KVM's module is loaded, udev opens its device to the group, QEMU is
//! upgraded, or swtpm is installed.

use super::file_watch::FileWatcher;
use super::kvm::KVM;
use super::probe::{HARDWARE_KVM_MODULES, SWTPM, locate};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Time for udev, or for the rest of QEMU's package.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// The inode, mode and group of each file that a probe depends on.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Fingerprint(Vec<Option<(u64, u32, u32)>>);

impl Fingerprint {
    pub(super) fn take(binary: &str) -> Fingerprint {
        let files = HARDWARE_KVM_MODULES.into_iter().chain([KVM]).map(PathBuf::from).chain(locate(binary));
        let files = files.chain(locate(SWTPM));
        Fingerprint(files.map(|path| path.metadata().ok().map(|file| (file.ino(), file.mode(), file.gid()))).collect())
    }

    pub(super) async fn outdated(&self, binary: &str, watcher: &FileWatcher) -> Result<(), String> {
        let watch = |file: &Path| {
            let directory = file.parent().unwrap_or(file);
            watcher.watch_directory(directory).map_err(|error| format!("{}: {error}", directory.display()))
        };
        let mut devices = watch(Path::new(KVM))?;
        let mut programs = watch(&locate(binary).ok_or("QEMU is not installed")?)?;
        while *self == Fingerprint::take(binary) {
            let exists = tokio::select! {
                changed = devices.changed() => changed?,
                changed = programs.changed() => changed?,
            };
            if !exists {
                return Err("QEMU's directory was removed".to_owned());
            }
            tokio::time::sleep(SETTLE_TIME).await;
        }
        Ok(())
    }
}
