//! Tasks that start on a FUSE request thread.

use async_task::Runnable;
use tokio::runtime::Handle as Runtime;

/// Polls the future once on this thread, and continues it on the runtime when it is woken. This avoids a thread switch
/// just to send a request or start waiting.
pub(super) fn spawn_eagerly(runtime: &Runtime, work: impl Future<Output = ()> + Send + 'static) {
    let scheduler = runtime.clone();
    let schedule = move |work: Runnable| {
        scheduler.spawn(async move { work.run() });
    };
    let (runnable, task) = async_task::spawn(work, schedule);
    task.detach();
    let _entered = runtime.enter();
    runnable.run();
}
