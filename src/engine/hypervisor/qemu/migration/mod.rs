//! Pre-copy live migration, with an NBD mirror of the disk's active layer.
//!
//! ```text
//! source QEMU ── socket ── daemon ══ memory channel ══ daemon ── socket ── target QEMU
//!  mirror job ── socket ── daemon ═══ disk channel ═══ daemon ── socket ── NBD server
//! ```
//!
//! The mirror makes each guest write wait for the target, and QEMU cannot cancel a request on a dead link. So QEMU gets
//! only local sockets, whose other ends the transfer owns. When the transfer fails, is dropped or dies with its daemon,
//! they close, and the guest's writes continue.
//!
//! - `source`, `target`: the two sides; `mirror` is the source's block job, and `control` has their QMP helpers
//! - `relay`: copies between sockets and channels; `reply`: the target's messages to the source
//! - `watchdog`, `convergence`: the two reasons to give up
//! - `writeback`: keeps the final flush short

mod control;
mod convergence;
mod mirror;
mod relay;
mod reply;
mod saved;
mod source;
mod target;
mod watchdog;
mod writeback;

pub(super) use mirror::{SCAN_POLL_INTERVAL, SCAN_TIMEOUT};
pub(super) use saved::{load, save};
pub use saved::{resume_job_vm, save_job_vm};
pub(super) use source::{abort, send};
pub(super) use target::{announce, receive};
pub(super) use writeback::{FLUSH_TIMEOUT, flush_once};
