//! The verbs of the guest's `/freeze`, which holds the file systems still while the host takes a snapshot.
//!
//! A frozen guest is useless, so a freeze ends without the host: at its deadline, when the connection closes, or when
//! the next agent starts. A watchdog thread does the thawing. It keeps the deadline even if a slow disk holds up the
//! freeze, or the agent's main thread blocks on a frozen file system.

use super::file_system::FileSystem;
use blixard_text::attrs::shown;
use blixard_text::{Code, Refusal};
use blixard_util::task::TaskKind;
use parking_lot::Mutex;
use rustix::io::Errno;
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::task::spawn_blocking;

static WATCHDOG: TaskKind = TaskKind::new("freeze-watchdog");

/// Bounds the outage that a mistaken request can cause.
const DEADLINE_MAX: Duration = Duration::from_secs(600);

/// The freeze of one host connection, if it has one.
#[derive(Debug, Default)]
pub(super) struct Freezer(Mutex<Option<Freeze>>);

impl Freezer {
    /// Executes a verb written to `/freeze`.
    pub(super) async fn run_verb(&self, verb: &str) -> Result<(), Refusal> {
        match verb.split_once(' ').unwrap_or((verb, "")) {
            ("freeze", ms) => self.freeze(parse_deadline(ms)?).await,
            ("thaw", "") => self.thaw().await.then_some(()).ok_or_else(|| Refusal::stale("the guest was not frozen")),
            _ => Err(Refusal::invalid(format!("invalid verb '{}': expected freeze MS or thaw", shown(verb)))),
        }
    }

    async fn freeze(&self, deadline: Duration) -> Result<(), Refusal> {
        // The host may have abandoned an earlier freeze.
        self.thaw().await;
        let frozen = Arc::new(Mutex::new(Some(Vec::new())));
        let freeze = Freeze::watch(frozen.clone(), deadline)?;
        match spawn_blocking(move || freeze_all(&frozen)).await.map_err(fault)? {
            Ok(()) => {
                *self.0.lock() = Some(freeze);
                Ok(())
            }
            Err(refusal) => {
                freeze.end().await;
                Err(refusal)
            }
        }
    }

    /// Ends the freeze. Returns whether there was one, and it held until now.
    pub(super) async fn thaw(&self) -> bool {
        let Some(freeze) = self.0.lock().take() else { return false };
        freeze.end().await
    }
}

/// Thaws the file systems that a killed agent may have left frozen.
pub(super) fn thaw_leftovers() {
    thaw_all(&FileSystem::open_all().unwrap_or_default());
}

/// The file systems that have been frozen so far, in that order. None once the watchdog has taken them to thaw them.
type FrozenList = Mutex<Option<Vec<FileSystem>>>;

/// A freeze that has begun. Dropping it thaws.
#[derive(Debug)]
struct Freeze {
    release: SyncSender<Infallible>,
    watchdog: JoinHandle<Result<bool, String>>,
}

impl Freeze {
    fn watch(frozen: Arc<FrozenList>, deadline: Duration) -> Result<Freeze, Refusal> {
        let (release, released) = mpsc::sync_channel(0);
        let watchdog = WATCHDOG.thread(move || thaw_when_due(&frozen, &released, deadline)).map_err(fault)?;
        Ok(Freeze { release, watchdog })
    }

    /// Waits for the thaw. Returns whether the freeze held until now.
    async fn end(self) -> bool {
        let Freeze { release, watchdog } = self;
        drop(release);
        matches!(spawn_blocking(move || watchdog.join()).await, Ok(Ok(Ok(true))))
    }
}

/// The watchdog. Returns whether the file systems stayed frozen until their release.
fn thaw_when_due(frozen: &FrozenList, released: &Receiver<Infallible>, deadline: Duration) -> bool {
    let is_in_time = released.recv_timeout(deadline) == Err(RecvTimeoutError::Disconnected);
    let file_systems = frozen.lock().take().unwrap_or_default();
    thaw_all(&file_systems) && is_in_time
}

fn freeze_all(frozen: &FrozenList) -> Result<(), Refusal> {
    let file_systems = FileSystem::open_all().map_err(fault)?;
    // Flushing first shortens the time for which writers block. It also covers those that cannot be frozen.
    for file_system in &file_systems {
        file_system.flush().map_err(|errno| kernel_error(file_system, errno))?;
    }
    let too_late = || Refusal::timed_out("the deadline passed before all file systems were frozen");
    for file_system in file_systems {
        frozen.lock().as_ref().ok_or_else(too_late)?;
        match file_system.freeze() {
            Ok(()) => {}
            Err(Errno::OPNOTSUPP) => continue,
            Err(errno) => return Err(kernel_error(&file_system, errno)),
        }
        match frozen.lock().as_mut() {
            Some(frozen) => frozen.push(file_system),
            None => {
                thaw_all(&[file_system]);
                return Err(too_late());
            }
        }
    }
    Ok(())
}

/// Thaws in reverse order, because thawing writes the superblock. Returns whether all were still frozen.
fn thaw_all(file_systems: &[FileSystem]) -> bool {
    file_systems.iter().rev().filter(|file_system| file_system.thaw().is_ok()).count() == file_systems.len()
}

fn parse_deadline(ms: &str) -> Result<Duration, Refusal> {
    let deadline = ms.parse().ok().map(Duration::from_millis).filter(|deadline| *deadline <= DEADLINE_MAX);
    let limit = DEADLINE_MAX.as_millis();
    deadline.ok_or_else(|| Refusal::invalid(format!("invalid deadline: expected at most {limit} milliseconds")))
}

fn kernel_error(file_system: &FileSystem, errno: Errno) -> Refusal {
    let code = if errno == Errno::BUSY { Code::Busy } else { Code::Fault };
    Refusal::new(code, format!("cannot freeze {}: {errno}", file_system.mount_point.display()))
}

fn fault(error: impl Display) -> Refusal {
    Refusal::fault(format!("cannot freeze: {error}"))
}
