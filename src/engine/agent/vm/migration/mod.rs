//! The transfer of a running VM between two nodes. The actors on both submit its outcome (`actor/migration.rs`).
//!
//! ```text
//!   source                                       target
//!                     ◀── control, files ──      has the images and its lease, and connects
//!   offer, seed       ─── control ─────────▶
//!   frozen layers     ─── files ───────────▶     stores them, and launches a QEMU that waits
//!                     ◀── memory, disk ────      connects
//!   QEMU sends        ─── memory, disk ────▶     QEMU receives
//!   outcome           ─── control ─────────▶     reports to the log
//! ```
//!
//! A QEMU whose send fails resumes its guest by itself, even if the target has received everything. The target
//! therefore needs the source's outcome as well as its own.

pub(super) mod incoming;
pub(super) mod outgoing;
pub(super) mod registry;
mod wire;

pub(crate) use registry::Migrations;

use crate::Agent;
use blixard_engine_hypervisor::Channel;
use blixard_engine_state::NodeId;

impl Agent {
    /// Passes a connection from the target of a migration to the VM's actor.
    ///
    /// # Errors
    /// This node is not sending that VM to `from`.
    pub async fn accept_migration(&self, from: NodeId, mut channel: Channel) -> Result<(), String> {
        let header = wire::read_message(&mut channel, wire::FRAME_TIMEOUT).await?;
        self.0.migrations.deliver(from, header, channel).await
    }
}
