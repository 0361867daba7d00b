//! tokio's API on madsim. Under `cfg(madsim)`, the crates under test import this crate as `tokio` and `tokio_util`.
//!
//! Tasks, timers and Unix sockets are simulated. The rest is tokio's own: channels and locks need no runtime, while TCP
//! and signals compile but panic if used. madsim-tokio lacks `JoinSet`, `timeout_at` and working Unix sockets.

pub mod net;
pub mod task;
pub mod time;

pub use tokio::*;

pub mod sync {
    pub use tokio::sync::*;
    pub use tokio_util::sync::CancellationToken;
}

pub mod runtime {
    use crate::task::{JoinHandle, spawn};
    pub use tokio::runtime::RuntimeFlavor;

    #[derive(Debug, Clone)]
    pub struct Handle;

    impl Handle {
        pub fn current() -> Handle {
            Handle
        }

        pub fn runtime_flavor(&self) -> RuntimeFlavor {
            RuntimeFlavor::CurrentThread
        }

        pub fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
            spawn(work)
        }

        pub fn block_on<F: Future>(&self, _work: F) -> F::Output {
            panic!("madsim has only one thread, which must not block")
        }
    }
}
