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

/// The last arguments of setpriv(1) before a command that must get this signal when this process dies. The kernel sends
/// none if it has died before setpriv asks, so a shell checks for that.
pub fn death_signal_args(signal: &str) -> [String; 6] {
    let script = format!("[ \"$PPID\" = {} ] && exec \"$@\"", std::process::id());
    ["--pdeathsig", signal, "/bin/sh", "-c", &script, "sh"].map(str::to_owned)
}

pub async fn spawn(mut command: Command) -> io::Result<(Child, ParentThread)> {
    let ((spawned, child), (_keep_alive, dropped)) = (oneshot::channel(), oneshot::channel::<()>());
    let runtime = Handle::current();
    PARENT.thread(move || {
        let context = runtime.enter();
        drop(spawned.send(command.spawn()));
        // It has the descriptors that were given to the child, whose peers must see their end when the child exits.
        drop(command);
        drop(context);
        let _closed = dropped.blocking_recv();
    })?;
    Ok((child.await.map_err(io::Error::other)??, ParentThread { _keep_alive }))
}

#[cfg(test)]
mod tests {
    use super::death_signal_args;
    use std::process::Command;

    #[test]
    fn a_command_does_not_run_under_another_parent() {
        let output = |setpriv: &mut Command| {
            setpriv.args(death_signal_args("KILL")).args(["echo", "ran"]).output().unwrap().stdout
        };
        assert_eq!(output(&mut Command::new("setpriv")), b"ran\n");
        assert_eq!(output(Command::new("sh").args(["-c", "setpriv \"$@\"; echo $?", "sh"])), b"1\n");
    }
}
