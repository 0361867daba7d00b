//! Work that starts on a FUSE request thread. Its panic fails one request, and spares the thread.

use async_task::Runnable;
use blixard_util::task::TaskKind;
use futures::FutureExt;
use tokio::runtime::Handle as Runtime;

static HANDLER: TaskKind = TaskKind::new("fuse-handler");

/// Runs a request's handler. After a panic, fuser answers the dropped reply with EIO. It would neither notice nor
/// replace a thread that has died.
pub(super) fn contain(handler: impl FnOnce()) {
    let _logged = HANDLER.track_blocking(handler)();
}

/// Polls `work` once on this thread, and continues it on the runtime when it is woken. This avoids a thread switch just
/// to send a request or start waiting. `finish` gets the output, or an error if `work` panics.
#[expect(clippy::disallowed_methods, reason = "the work is counted")]
pub(super) fn spawn_eagerly<T: Send + 'static>(
    kind: &'static TaskKind,
    runtime: &Runtime,
    work: impl Future<Output = T> + Send + 'static,
    finish: impl FnOnce(Result<T, String>) + Send + 'static,
) {
    let scheduler = runtime.clone();
    let schedule = move |work: Runnable| {
        scheduler.spawn(async move { work.run() });
    };
    let (runnable, task) = async_task::spawn(kind.track(work).map(finish), schedule);
    task.detach();
    let _entered = runtime.enter();
    runnable.run();
}
