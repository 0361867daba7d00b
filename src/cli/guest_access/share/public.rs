//! A share that the whole guest sees, from its first mount to its end. `blixard share` and `launch -v` use it.

use super::export::{self, Export, ShareOptions};
use super::git;
use super::mount::{IncompleteFiles, Mount};
use super::remount::{Cause, remount};
use blixard_client::Cluster;
use blixard_client::view::{self, VmState};
use blixard_command::failure::Failure;
use blixard_command::output::{print_ready, warn};
use blixard_share::protocol::{MountSpec, Notice};
use blixard_text::Code;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Any parent may be replaced along with the directory, so no single watch would report it.
const PATH_CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct PublicShare {
    export: Export,
    /// For `launch -v`, whose user expects the share to cover files of the image, and the VM to restart.
    pub(crate) is_quiet: bool,
}

pub(super) struct Mounted {
    pub(super) mount: Mount,
    /// The files that the user has not been told of yet.
    pub(super) incomplete: IncompleteFiles,
    /// None if the mount uses the command's first connection.
    _connection: Option<Cluster>,
}

impl Mounted {
    fn new(mount: Mount, connection: Option<Cluster>) -> Mounted {
        Mounted { incomplete: mount.incomplete.clone(), mount, _connection: connection }
    }
}

impl PublicShare {
    pub(crate) fn new(
        dir: &Path,
        spec: MountSpec,
        options: &ShareOptions,
        identities: &[PathBuf],
    ) -> Result<PublicShare, Failure> {
        let dir = export::resolve(dir)?;
        let mut export = options.export(&dir, &dir, spec, identities)?;
        git::guard_against_deletions(&dir, std::slice::from_mut(&mut export))?;
        Ok(PublicShare { export, is_quiet: false })
    }

    fn is_kept(&self) -> bool {
        self.export.mount.extras.is_kept
    }

    /// Serves a share with `--keep` until the future is dropped. Returns only if no later mount could succeed.
    pub(crate) async fn serve_for_ever(
        &self,
        client: &Cluster,
        vm: &view::Vm,
        connect: impl AsyncFn() -> Result<Cluster, Failure>,
    ) -> Result<(), Failure> {
        let mounted = self.mount_first(client, vm, &connect).await?;
        self.serve(mounted, vm, &connect, std::future::pending()).await.map(drop)
    }

    /// With `--keep`, it waits for a guest that is off, and goes on if the guest dies meanwhile.
    pub(super) async fn mount_first(
        &self,
        client: &Cluster,
        vm: &view::Vm,
        connect: impl AsyncFn() -> Result<Cluster, Failure>,
    ) -> Result<Mounted, Failure> {
        // Its name may pass to another VM.
        let id = vm.id.to_string();
        // A guest that is shutting down for a restart would refuse the share.
        let must_wait = self.is_kept() && matches!(vm.state, VmState::Starting | VmState::Stopping);
        if !must_wait {
            match Mount::start(client, &id, &self.export, None).await {
                Ok(mount) => return Ok(Mounted::new(mount, None)),
                Err(failure) if !self.is_kept() || is_permanent(&failure) => return Err(failure),
                Err(failure) if failure.is_refused_with(Code::Busy) => {}
                Err(failure) => warn(failure.to_string()),
            }
        }
        if !self.is_quiet {
            warn(format!("VM {} is not ready; waiting for its guest", vm.label()));
        }
        let (mount, connection) = remount(connect, &id, &self.export, Cause::NeverMounted).await?;
        Ok(Mounted::new(mount, Some(connection)))
    }

    /// Returns after the interruption, with the mount if there is one at that time.
    pub(super) async fn serve(
        &self,
        mut mounted: Mounted,
        vm: &view::Vm,
        connect: impl AsyncFn() -> Result<Cluster, Failure>,
        interruption: impl Future<Output = ()>,
    ) -> Result<Option<Mounted>, Failure> {
        let id = vm.id.to_string();
        let mut interruption = std::pin::pin!(interruption);
        loop {
            self.announce(&mut mounted.mount, vm);
            let replaced = self.until_replaced(mounted.mount.inode);
            let failure = tokio::select! {
                () = &mut interruption => None,
                failure = mounted.mount.failure() => Some(failure),
                failure = replaced => Some(failure),
                never = mounted.incomplete.warn_of_each() => match never {},
            };
            let Some(failure) = failure else { return Ok(Some(mounted)) };
            mounted.incomplete.take_new().into_iter().for_each(warn);
            if !self.is_kept() {
                return Err(failure);
            }
            let cause = if matches!(failure, Failure::GuestAccess(_)) { Cause::Guest } else { Cause::Connection };
            drop(mounted);
            if !self.is_quiet {
                warn(format!("{failure}; mounting the directory again"));
            }
            let (mut mount, connection) = tokio::select! {
                () = &mut interruption => return Ok(None),
                remounted = remount(&connect, &id, &self.export, cause) => remounted?,
            };
            if !self.is_quiet {
                mount.assume_new_unless_resumed();
            }
            mounted = Mounted::new(mount, Some(connection));
        }
    }

    fn announce(&self, mount: &mut Mount, vm: &view::Vm) {
        if self.is_quiet {
            mount.notices.retain(|notice| *notice != Notice::CoversOwnFiles);
        }
        if vm.container {
            // Its only service waits for the share, so nothing writes below the mount point.
            mount.notices.retain(|notice| !matches!(notice, Notice::Unsealed(_)));
        }
        mount.warnings().into_iter().for_each(warn);
        if !self.is_quiet {
            print_ready(&format_args!("{}:{}", vm.label(), self.export.mount.path.display()));
        }
    }

    /// With `--keep`, resolves when another directory has the path, as after a clean build. Otherwise it only warns.
    async fn until_replaced(&self, served: (u64, u64)) -> Failure {
        while self.export.inode().unwrap_or(served) == served {
            tokio::time::sleep(PATH_CHECK_INTERVAL).await;
        }
        let message = format!("{} has been replaced", self.export.dir.display());
        if self.is_kept() {
            return Failure::GuestAccess(message);
        }
        warn(format!("{message}, and the guest still has the old directory; --keep would mount the new one"));
        std::future::pending().await
    }
}

fn is_permanent(failure: &Failure) -> bool {
    let refusals = [Code::Denied, Code::Invalid, Code::Unsupported];
    matches!(failure, Failure::ShareRefused(_)) || refusals.into_iter().any(|code| failure.is_refused_with(code))
}
