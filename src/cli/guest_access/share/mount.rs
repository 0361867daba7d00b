//! One directory that is mounted in a guest: its session, and the server on this machine.

use super::export::Export;
use crate::guest_access::dial;
use blixard_client::Cluster;
use blixard_client::internal::Session;
use blixard_command::failure::Failure;
use blixard_command::output::warn;
use blixard_share::protocol::{Notice, SHUTTING_DOWN};
use blixard_share::server::{CatchUp, Event, FailedWrite};
use blixard_util::task::{Task, TaskKind};
use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::io::{self, PipeWriter};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

static RELAY: TaskKind = TaskKind::new("share-relay");

const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the guest may take to end what is left of its commands, and for its last writes.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits of what a hostile guest can have printed.
const GUEST_TEXT_CHARS_MAX: usize = 500;
const NOTICES_MAX: usize = 16;
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

/// Dropping it cuts the connection.
pub(super) struct Mount {
    /// The number of its session.
    pub(super) session: String,
    /// That of the directory which is served.
    pub(super) inode: (u64, u64),
    control: PipeWriter,
    last_event: watch::Receiver<Option<Event>>,
    last_token: u8,
    relay: Task<Result<(), Failure>>,
    /// In the guest.
    path: OsString,
    pub(super) notices: Vec<Notice>,
    later_notices: mpsc::Receiver<Notice>,
    pub(super) incomplete: IncompleteFiles,
}

/// The files of one mount that lack data. It outlasts the mount.
#[derive(Clone)]
pub(super) struct IncompleteFiles {
    dir: PathBuf,
    current: watch::Receiver<Vec<FailedWrite>>,
    reported: Vec<FailedWrite>,
}

impl IncompleteFiles {
    /// Describes those that are new since the last call.
    pub(super) fn take_new(&mut self) -> Option<String> {
        let current = self.current.borrow_and_update().clone();
        let new = Vec::from_iter(current.iter().filter(|file| !self.reported.contains(file)));
        let message = new.first().map(|first| {
            let path = printable(&self.dir.join(&first.path).to_string_lossy());
            let others =
                if new.len() > 1 { format!("; further incomplete files: {}", new.len() - 1) } else { String::new() };
            format!(
                "{path} is incomplete, because a write from the guest has failed: {}{others}; the guest cannot rename \
                 it over another file, so write it again",
                first.error()
            )
        });
        self.reported = current;
        message
    }

    pub(super) async fn warn_of_each(&mut self) -> Infallible {
        while self.current.changed().await.is_ok() {
            self.take_new().into_iter().for_each(warn);
            // A full disk fails many files at once.
            tokio::time::sleep(WARNING_INTERVAL).await;
        }
        std::future::pending().await
    }
}

impl Mount {
    /// With `within`, it is mounted in that share's namespace.
    pub(super) async fn start(
        client: &Cluster,
        vm: &str,
        export: &Export,
        within: Option<&Mount>,
    ) -> Result<Mount, Failure> {
        let server = export.server()?;
        let inode = server.inode();
        let namespace = within.map(|first| format!(" within={}", first.session)).unwrap_or_default();
        let session = Session::dial(client, vm, &format!("share=2{namespace}")).await?;
        let (requests, control) = io::pipe().map_err(Failure::Runtime)?;
        let (events, last_event) = watch::channel(None);
        let (report_notice, later_notices) = mpsc::channel(NOTICES_MAX);
        let (report_failed_writes, failed_writes) = watch::channel(Vec::new());
        let on_event = move |event| match event {
            Event::FailedWrites(files) => drop(report_failed_writes.send(files)),
            Event::Notice(notice) => drop(report_notice.try_send(notice)),
            event => drop(events.send(Some(event))),
        };
        let run = move |stream| server.run(stream, requests, on_event);
        let mut mount = Mount {
            session: session.number.clone(),
            inode,
            control,
            last_event,
            last_token: 0,
            relay: RELAY.spawn(serve(session, run)),
            path: export.mount.path.clone(),
            notices: Vec::new(),
            later_notices,
            incomplete: IncompleteFiles { dir: export.dir.clone(), current: failed_writes, reported: Vec::new() },
        };
        match mount.wait_for(|event| matches!(event, Event::Mounted(_))).await? {
            Some(Event::Mounted(Err(reason))) => {
                let message = format!("the guest cannot mount the directory: {}", printable(&reason));
                Err(if reason == SHUTTING_DOWN {
                    Failure::GuestAccess(message)
                } else {
                    Failure::ShareRefused(message)
                })
            }
            Some(_) => {
                mount.notices = take_notices(&mut mount.later_notices);
                Ok(mount)
            }
            None => Err(mount.failure().await),
        }
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        self.notices.iter().filter_map(|notice| describe(notice, &self.path)).collect()
    }

    /// For a mount that follows a lost one. A guest does not report a new mount if the old one has gone before.
    pub(super) fn assume_new_unless_resumed(&mut self) {
        if !self.notices.iter().any(|notice| matches!(notice, Notice::Resumed | Notice::NewMount)) {
            self.notices.push(Notice::NewMount);
        }
    }

    /// Waits until each side has all changes that the other has made so far. See [`CatchUp::searches`].
    pub(super) async fn catch_up(&mut self, searches: bool) -> Result<(), Failure> {
        self.last_token = self.last_token.wrapping_add(1);
        let token = self.last_token;
        CatchUp { token, searches }.send(&self.control).map_err(|_| has_ended())?;
        match self.wait_for(|event| *event == Event::CaughtUp(token)).await? {
            Some(_) => Ok(()),
            None => Err(has_ended()),
        }
    }

    /// Resolves if the share ends by itself. Nothing else may be called afterwards.
    pub(super) async fn failure(&mut self) -> Failure {
        match (&mut self.relay).await {
            Ok(Ok(())) => has_ended(),
            Ok(Err(failure)) => failure,
            Err(panic) => has_failed(panic),
        }
    }

    pub(super) async fn end(mut self) -> Result<(), Failure> {
        drop(self.control);
        let unconfirmed =
            |_| Failure::GuestAccess("the guest did not end the share; its open files may lack data".to_owned());
        let ended = timeout(UNMOUNT_TIMEOUT, self.relay).await;
        for notice in take_notices(&mut self.later_notices) {
            describe(&notice, &self.path).into_iter().for_each(warn);
        }
        ended.map_err(unconfirmed)?.map_err(has_failed)?
    }

    /// The guest sees a lost client. Only for a process that is about to exit.
    pub(super) fn disconnect(self) {
        // Closing it would make the server end the share cleanly.
        std::mem::forget(self.control);
    }

    /// None if the server has ended.
    async fn wait_for(&mut self, is_awaited: impl Fn(&Event) -> bool) -> Result<Option<Event>, Failure> {
        let arrival = self.last_event.wait_for(|event| event.as_ref().is_some_and(&is_awaited));
        match timeout(ANSWER_TIMEOUT, arrival).await {
            Ok(event) => Ok(event.ok().and_then(|event| event.clone())),
            Err(_) => Err(Failure::GuestAccess("timed out: the guest's side of the share did not answer".to_owned())),
        }
    }
}

/// Connects a server, which gets a thread, to the session.
async fn serve(
    session: Session,
    server: impl FnOnce(UnixStream) -> io::Result<()> + Send + 'static,
) -> Result<(), Failure> {
    let (near, far) = UnixStream::pair().map_err(Failure::Runtime)?;
    near.set_nonblocking(true).map_err(Failure::Runtime)?;
    let (input, output) = tokio::net::UnixStream::from_std(near).map_err(Failure::Runtime)?.into_split();
    let mut thread = tokio::task::spawn_blocking(move || server(far));
    let mut relay = Box::pin(dial::relay(&session, input, output));
    tokio::select! {
        served = &mut thread => {
            served.map_err(has_failed)?.map_err(has_failed)?;
            relay.await
        }
        relayed = &mut relay => {
            // The server frees the guest's locks as it ends, which must happen before this process exits.
            drop(relay);
            relayed.and(thread.await.map_err(has_failed)?.map_err(has_failed))
        }
    }
}

fn take_notices(queue: &mut mpsc::Receiver<Notice>) -> Vec<Notice> {
    std::iter::from_fn(|| queue.try_recv().ok()).take(NOTICES_MAX).collect()
}

fn describe(notice: &Notice, mount_point: &OsStr) -> Option<String> {
    let mount_point = mount_point.display();
    let warning = match notice {
        Notice::Resumed => return None,
        Notice::StillInUse => format!(
            "programs in the guest were still using {mount_point}, and can save nothing there now; restart them once \
             the directory is shared again; to restart this command without that, end it with SIGKILL"
        ),
        Notice::NewMount => format!(
            "{mount_point} is a new mount; unless the guest has just booted, restart its programs that had files or \
             their working directory there"
        ),
        Notice::Harmed(path) if path.is_empty() => format!(
            "a deleted file in {mount_point} has gone with the last connection; restart the guest's program that had it \
             open"
        ),
        Notice::Harmed(path) => format!(
            "{mount_point}/{} has lost a lock or a write with the last connection, or has changed meanwhile; restart \
             the guest's program that uses it; a file that lacks a write cannot be renamed over another",
            printable(&path.to_string_lossy())
        ),
        Notice::Reserved(path) => format!(
            "{} takes no writes until its share with --keep returns; if that has ended for good, share any directory \
             at that path and interrupt it",
            printable(&path.to_string_lossy())
        ),
        Notice::CoversOwnFiles => format!(
            "the share covers files on the guest's own disk, in {mount_point}; a service that has started before the \
             share may have written them, and may still use them; they reappear when you interrupt this command"
        ),
        Notice::CoversOuterShare => format!(
            "the share covers files of the share around it, in {mount_point}; they are in that share's directory, and \
             a service may have written them while this share was not mounted"
        ),
        Notice::Unsealed(reason) => format!(
            "the guest cannot make {mount_point} immutable: {}; after a boot, what a service writes there before the \
             share returns stays in the guest, so let services wait for the mount",
            printable(reason)
        ),
        Notice::Unrecorded(reason) => format!(
            "the guest cannot record the share at {mount_point} on its disk: {}; after a boot, services will not wait \
             for it",
            printable(reason)
        ),
        Notice::ServiceStartedBefore => format!(
            "the VM's service has started before the share, so it has not read the files in {mount_point}; while the \
             share runs with --keep, restart the VM; if the service saves there as it stops, use 'blixard kill' and \
             'blixard start', or it may overwrite your files"
        ),
    };
    Some(warning)
}

fn printable(text_from_guest: &str) -> String {
    String::from_iter(blixard_text::one_line(text_from_guest).chars().take(GUEST_TEXT_CHARS_MAX))
}

fn has_ended() -> Failure {
    Failure::GuestAccess("the guest has ended the share".to_owned())
}

fn has_failed(reason: impl std::fmt::Display) -> Failure {
    Failure::GuestAccess(format!("the share has failed: {reason}"))
}
