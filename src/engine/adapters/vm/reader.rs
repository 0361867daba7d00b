//! The VM of a reader, which parses the file systems of a snapshot or a backup so that the host never has to.
//!
//! It runs in a job's sandbox without a network, and ends with the daemon like a warm VM. QEMU connects to the daemon
//! for the guest agent's channel, and for each disk over NBD. Its template has empty stand-ins for the disks.

use super::shape::Shape;
use super::templates::Template;
use super::{VmAdapter, request_file_error, tree};
use crate::process::{ProcessAdapter, WarmVmGuard};
use crate::{Adapter, AdapterError, AttemptOutcome, AttemptSpec, JobBootImage};
use blixard_guest::session::{READER_KERNEL_ARGUMENT, reader_serial};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::UnixListener;

/// The name of the sockets' directory in the run directory, and in the sandbox's `/image`.
const SOCKETS: &str = "reader";
const CHANNEL: &str = "channel";
const MEMORY_BYTES: u64 = 256 << 20;
/// For what the guest writes to its disks when it replays their journals. It is held in memory.
const OVERLAY_BYTES: u64 = 256 << 20;

/// Most versions have no more disks, and so share one template.
const SLOTS_MIN: usize = 4;

pub struct ReaderSpec {
    pub boot: JobBootImage,
    /// The archive of the modules for its file systems.
    pub modules: PathBuf,
    pub disks: usize,
    pub may_load_template: bool,
}

pub struct ReaderVm {
    pub channel: UnixListener,
    pub disks: Vec<UnixListener>,
    pub process: ReaderProcess,
    pub has_template: bool,
}

/// Dropping it ends the VM, but leaves its directory until the daemon's next start.
pub struct ReaderProcess {
    adapter: Arc<ProcessAdapter>,
    run_dir: PathBuf,
    guard: WarmVmGuard,
    _template: Option<Arc<Template>>,
}

impl ReaderProcess {
    /// Waits for its end, and returns the reason.
    pub async fn ended(&self) -> String {
        let exit = async { self.adapter.adopt(&self.run_dir).await?.ok_or(AdapterError::Ended)?.ended().await };
        match exit.await.map(|exit| exit.outcome) {
            Ok(AttemptOutcome::HostFault(reason) | AttemptOutcome::NotStarted(reason)) => reason,
            Ok(other) => format!("it has ended with {other:?}"),
            Err(error) => error.to_string(),
        }
    }

    pub async fn remove(self) -> Result<(), AdapterError> {
        drop(self.guard);
        self.adapter.remove(&self.run_dir).await
    }
}

/// The path of the channel in the sandbox.
pub(super) fn channel_path() -> PathBuf {
    Path::new("/image").join(SOCKETS).join(CHANNEL)
}

pub(super) async fn start(adapter: &VmAdapter, spec: ReaderSpec) -> Result<ReaderVm, AdapterError> {
    let boot = JobBootImage { cmdline: format!("{} {READER_KERNEL_ARGUMENT}", spec.boot.cmdline), ..spec.boot };
    let shape = Shape {
        files: Shape::versions_of(&boot).await.unwrap_or_default(),
        boot,
        container: Some(spec.modules),
        cpus: 1,
        memory_bytes: MEMORY_BYTES,
        disk_bytes: OVERLAY_BYTES,
        network: false,
        reader_slots: spec.disks.max(SLOTS_MIN),
    };
    let template = adapter.templates.get(shape.clone()).filter(|_| spec.may_load_template);
    let attempt = shape.idle_attempt(&adapter.templates.dir)?;
    let started = launch(adapter, &shape, &attempt, spec.disks, template).await;
    if started.is_err() {
        adapter.remove(&attempt.run_dir).await?;
    }
    started
}

async fn launch(
    adapter: &VmAdapter,
    shape: &Shape,
    attempt: &AttemptSpec,
    disk_count: usize,
    template: Option<Arc<Template>>,
) -> Result<ReaderVm, AdapterError> {
    let dir = attempt.run_dir.join(SOCKETS);
    let serials = Vec::from_iter((0..disk_count).map(reader_serial));
    let (channel, disks) = listen(&dir, &serials).map_err(|error| request_file_error(&attempt.run_dir, &error))?;
    let mut slots = shape.empty_slots();
    for (serial, socket) in slots.iter_mut().take(disk_count) {
        *socket = Some(format!("/image/{SOCKETS}/{serial}"));
    }
    let mut process = adapter.process_with_disks(attempt, &shape.boot, &slots);
    process.arguments.insert(1, "--reader".to_owned());
    process.files.push((dir, SOCKETS.to_owned()));
    process.files.extend(template.as_ref().map(|template| (template.file(), "template".to_owned())));
    let guard = adapter.process.start_warm_vm(attempt, process).await?;
    let has_template = template.is_some();
    let run_dir = attempt.run_dir.clone();
    let process = ReaderProcess { adapter: adapter.process.clone(), run_dir, guard, _template: template };
    Ok(ReaderVm { channel, disks, process, has_template })
}

/// On the host, the run directory's mode protects the sockets.
fn listen(dir: &Path, serials: &[String]) -> io::Result<(UnixListener, Vec<UnixListener>)> {
    fs::create_dir(dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o755))?;
    let disks = serials.iter().map(|serial| tree::listen_at(dir, serial)).collect::<io::Result<_>>()?;
    Ok((tree::listen_at(dir, CHANNEL)?, disks))
}
