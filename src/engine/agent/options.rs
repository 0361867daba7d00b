//! The agent's configuration, and the callbacks that the daemon supplies.

use super::lease::expiry::LeaseOptions;
use super::operations::transfer::OpenRemoteDisk;
use super::recovery::BackupSource;
use blixard_engine_adapters::Adapter;
use blixard_engine_hypervisor::Channel;
use blixard_engine_services::inputs::InputStore;
use blixard_engine_services::secrets::KeyStore;
use blixard_engine_state::NodeId;
use blixard_engine_volumes::VolumeDriver;
use blixard_text::Refusal;
use futures::future::BoxFuture;
use std::path::PathBuf;
use std::sync::Arc;

/// The agent's configuration.
#[derive(Clone)]
pub struct AgentOptions {
    pub node: NodeId,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The images directory.
    pub images_dir: PathBuf,
    /// The directory for disks that all nodes share.
    pub shared_dir: Option<PathBuf>,
    pub volume_driver: Arc<dyn VolumeDriver>,
    /// The places of the `blixard-guest` executable for seeds and `tiny`. The first that exists is used.
    pub guest_agent: Vec<PathBuf>,
    /// Total memory available to guests. `None` uses the amount that the hypervisor detects.
    pub memory_bytes: Option<u64>,
    /// Total vCPUs available to guests. `None` means no limit.
    pub cpus: Option<u32>,
    /// Settings for renewing this node's lease and expiring those of other nodes.
    pub lease: LeaseOptions,
    pub set_log_filter: SetLogFilter,
    pub create_join_token: CreateJoinToken,
    pub open_remote_disk: OpenRemoteDisk,
    pub backups: Arc<dyn BackupSource>,
    pub connect_for_migration: ConnectForMigration,
    /// Without it, jobs can only read the input that is in the state.
    pub input_store: Option<Arc<InputStore>>,
    /// Without it, jobs cannot use secrets.
    pub key_store: Option<Arc<KeyStore>>,
    /// The adapters available for running jobs.
    pub adapters: Vec<Arc<dyn Adapter>>,
    /// One message per unavailable adapter, with the reason.
    pub adapters_missing: Vec<String>,
}

/// Changes the log filter. It is a callback because `main` owns the tracing subscriber.
pub type SetLogFilter = Arc<dyn Fn(&str) -> Result<(), Refusal> + Send + Sync>;

/// Creates a single-use join token, and returns it with the SHA-256 of its secret. The daemon's wiring supplies it.
pub type CreateJoinToken = Arc<dyn Fn() -> Result<(String, [u8; 32]), Refusal> + Send + Sync>;

/// Opens a connection that the other node passes to [`Agent::accept_migration`](super::Agent::accept_migration). It has
/// a deadline of its own.
pub type ConnectForMigration = Arc<dyn Fn(NodeId) -> BoxFuture<'static, Result<Channel, String>> + Send + Sync>;
