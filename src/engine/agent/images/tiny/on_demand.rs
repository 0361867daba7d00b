//! The initrd that containers boot: that of `tiny`, followed by the kernel modules that they load on demand.
//!
//! A kernel needs twice its initrd's size to boot, so the modules are a separate archive, which other guests never get.

use super::{FileVersion, UPDATE_TIMEOUT, UpdateError, cpio, remove_copy, write_copy};
use blixard_util::blocking;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const COPY_NAME: &str = "container-initrd";

#[derive(Debug)]
pub(in crate::images) struct ContainerInitrd {
    /// The thread that updates holds the lock, so a hung file system blocks only one thread.
    cache: Arc<tokio::sync::Mutex<Cache>>,
}

impl ContainerInitrd {
    pub(in crate::images) fn new(data_dir: &Path) -> ContainerInitrd {
        let cache = Cache { copy: data_dir.join(COPY_NAME), inputs: None };
        remove_copy(&cache.copy);
        ContainerInitrd { cache: Arc::new(tokio::sync::Mutex::new(cache)) }
    }

    /// `initrd` with the archive `modules`. Most containers need none of them, so after a failure it is `initrd` alone.
    pub(in crate::images) async fn current(&self, initrd: PathBuf, modules: PathBuf) -> PathBuf {
        let plain = initrd.clone();
        let updating = async {
            let mut cache = self.cache.clone().lock_owned().await;
            blocking::run(move || cache.get(&initrd, &modules)).await
        };
        let error = match tokio::time::timeout(UPDATE_TIMEOUT, updating).await {
            Ok(Ok(Ok(joined))) => return joined,
            Ok(Ok(Err(error))) => error,
            Ok(Err(_)) | Err(_) => UpdateError::Unfinished,
        };
        blixard_util::warn!(%error, "a container boots without the modules for Docker, WireGuard, NFS and CIFS");
        plain
    }
}

#[derive(Debug)]
struct Cache {
    copy: PathBuf,
    /// The files that the copy was made from.
    inputs: Option<[FileVersion; 2]>,
}

impl Cache {
    fn get(&mut self, initrd: &Path, modules: &Path) -> Result<PathBuf, UpdateError> {
        let (Some(initrd_version), Some(modules_version)) = (FileVersion::of(initrd), FileVersion::of(modules)) else {
            // An older image has no such modules. QEMU reports a missing initrd.
            return Ok(initrd.to_owned());
        };
        let inputs = Some([initrd_version, modules_version]);
        if self.inputs != inputs || !self.copy.exists() {
            let mut joined = read(initrd)?;
            // An initrd that its user has compressed may have any length.
            joined.resize(joined.len().next_multiple_of(cpio::ALIGNMENT), 0);
            joined.extend(read(modules)?);
            write_copy(&self.copy, &joined)?;
            self.inputs = inputs;
        }
        Ok(self.copy.clone())
    }
}

fn read(path: &Path) -> Result<Vec<u8>, UpdateError> {
    fs::read(path).map_err(|error| UpdateError::Read(path.to_owned(), error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_follows_its_inputs() {
        let dir = tempfile::tempdir().unwrap();
        let [initrd, modules, copy] = ["initrd", "modules", "copy"].map(|name| dir.path().join(name));
        let mut cache = Cache { copy: copy.clone(), inputs: None };
        fs::write(&initrd, "plain").unwrap();
        assert_eq!(cache.get(&initrd, &modules).unwrap(), initrd);

        fs::write(&modules, "old").unwrap();
        assert_eq!(fs::read(cache.get(&initrd, &modules).unwrap()).unwrap(), b"plain\0\0\0old");
        let written = FileVersion::of(&copy);
        cache.get(&initrd, &modules).unwrap();
        assert_eq!(FileVersion::of(&copy), written);

        fs::write(&modules, "newer").unwrap();
        assert_eq!(fs::read(cache.get(&initrd, &modules).unwrap()).unwrap(), b"plain\0\0\0newer");
    }
}
