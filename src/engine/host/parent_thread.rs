//! Spawns a child that has a parent-death signal (prctl(2), PR_SET_PDEATHSIG).
//!
//! The kernel sends that signal when the spawning thread exits, and the runtime's threads come and go. Each such child
//! therefore gets a thread of its own.

use blixard_util::task::TaskKind;
use std::io;
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

static PARENT: TaskKind = TaskKind::new("child-parent");

/// Keeps a child's parent thread alive until it is dropped.
#[derive(Debug)]
pub struct ParentThread {
    _keep_alive: oneshot::Sender<()>,
}

pub async fn spawn(mut command: Command) -> io::Result<(Child, ParentThread)> {
    let ((spawned, child), (_keep_alive, dropped)) = (oneshot::channel(), oneshot::channel::<()>());
    let runtime = Handle::current();
    PARENT.thread(move || {
        let context = runtime.enter();
        drop(spawned.send(command.spawn()));
        drop(context);
        let _closed = dropped.blocking_recv();
    })?;
    Ok((child.await.map_err(io::Error::other)??, ParentThread { _keep_alive }))
}
