//! The node agent: reconciles this host with the desired state, and reports the actual state to the log.
//!
//! - VMs: the reconciler wakes one actor per changed VM. The actor picks a step with a pure function, performs it and
//!   reports. Starting a VM acquires its disk, images, cloud-init seed and host resources; stopping it releases them.
//!   The actors of one VM on two nodes carry out its live migration.
//! - Volumes: decides which copy of a disk is a VM's own, answers searches, and does the work of named volumes.
//! - Operations: snapshots, clones, writes, transfers and backups of those volumes.
//! - Recovery: restores the VMs of a lost node from their backups.
//! - Timers: report when a scheduled snapshot or the expiry of a VM is due.
//! - Jobs: runs the attempts that are placed on this node.
//! - Guest trees: connects the mounts inside guests to the tree.
//! - Retention: deletes the oldest rows of the history, while this node is the leader.
//! - Images: registers the kernel images of this host.
//! - Leases: renews this node's lease, on which its fenced VMs depend, and expires those of other nodes.
//! - Network: DHCP, DNS, NAT, published ports and anti-spoofing for this host's guests.
//! - Passthrough: reports this host's USB and PCI devices, and gives them to VMs.
//! - Gateway: runs the process through which guests reach named hosts, and answers its questions.
//! - Sleep: suspends idle VMs, and wakes them for their clients.
//! - Local records: state kept outside the log, and detection of a data directory that was copied or moved.
//! - Health: runs the checks of this host's VMs, and judges the host.
//! - Monitoring: VM and host stats, their last hour, and the offset of the wall clock from the leader's.
//! - Leaks: compares the host with the state, on request.
//! - Teardown: powering off and saving guests before the host shuts down, and decommissioning a removed node.
//!
//! The [`Supervisor`] restarts tasks that fail.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod container;
mod copy_detection;
mod decommission;
mod error;
mod final_saves;
mod follow;
mod gateway;
mod guest_agent;
mod guest_port;
mod guest_route;
mod guest_trees;
mod health;
mod host_shutdown;
mod images;
mod instances;
mod jobs;
mod leaks;
pub mod lease;
mod local;
mod metrics;
mod network;
mod operations;
mod options;
mod passthrough;
mod platform;
mod record;
pub mod recovery;
mod retention;
mod sleep;
mod stats;
mod stop_order;
mod timers;
mod usage;
mod vm;
mod volumes;

use blixard_engine_volumes::Locks;
use blixard_util::supervisor::{RestartPolicy, Supervisor, WeakSupervisor};
pub use copy_detection::check_origin;
pub use decommission::decommission;
pub use error::AgentError;
pub use follow::for_each_key;
pub use gateway::IngressSockets;
pub use gateway::authority::derive_key_pair;
pub use guest_agent::find_guest_agent;
pub use guest_port::GuestConnection;
pub use health::HealthOptions;
pub use host_shutdown::{HOST_SHUTDOWN_TIMEOUT, power_off_recorded_guests};
pub use operations::transfer::OpenRemoteDisk;
pub use options::{AgentOptions, ConnectForMigration, CreateJoinToken, SetLogFilter};
pub use retention::prune_history;
pub use vm::resources::{Leftovers, Resource};
use volumes::named::work::Worker;

use blixard_engine::Engine;
use blixard_engine_host::{HostError, HostParts};
use blixard_engine_hypervisor::{Capabilities, Hypervisor};
use blixard_engine_services::images::{ImageStore, ImageStoreOptions, PeerReader};
use blixard_engine_state::node::NO_HYPERVISOR;
use blixard_engine_state::{Command, Principal, SnapshotId, State, VmId};
use blixard_text::{Refusal, hex};
use guest_agent::GuestAgent;
use images::{KernelImages, Registration, scan_images};
use instances::Instances;
use jobs::JobRunner;
use lease::renew::LeaseHolder;
use metrics::Meters;
use network::GuestNetwork;
use operations::write_disk::DiskWrites;
use parking_lot::Mutex;
use record::VmRecords;
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use vm::reconciler::ActorSlot;
use volumes::Volumes;

use self::gateway::Gateway;

/// The delay before a failed host operation is retried. The host gives no notification when a busy resource is freed.
const HOST_RETRY_DELAY: Duration = Duration::from_secs(30);

/// A short tag that distinguishes this data directory's network devices from those of other daemons on the same host.
pub fn device_tag(data_dir: &Path) -> String {
    use std::os::unix::ffi::OsStrExt;
    let hash = hex(Sha256::digest(data_dir.as_os_str().as_bytes()));
    hash.chars().take(5).collect()
}

fn host_cpus() -> u32 {
    std::thread::available_parallelism().map_or(1, |n| u32::try_from(n.get()).unwrap_or(u32::MAX))
}

/// The size of the file system that holds the guests' disks, less the log's reserve. Never 0, which means unknown.
fn disk_bytes(data_dir: &Path) -> Result<u64, std::io::Error> {
    let stat = rustix::fs::statvfs(data_dir)?;
    Ok(stat.f_blocks.saturating_mul(stat.f_frsize).saturating_sub(blixard_engine_log::DISK_RESERVE_BYTES).max(1))
}

/// The parts of the agent. Only the VMs' reconciler and actors, which coordinate them, take the whole.
struct AgentShared {
    engine: Engine,
    hypervisor: Arc<dyn Hypervisor>,
    host: HostParts,
    capabilities: Mutex<Capabilities>,
    images: KernelImages,
    image_faults: Mutex<Vec<String>>,
    guest_agent: Arc<GuestAgent>,
    records: VmRecords,
    leftovers: Arc<Leftovers>,
    lease: Arc<LeaseHolder>,
    meters: Arc<Meters>,
    supervisor: WeakSupervisor,
    options: AgentOptions,
    jobs: JobRunner,
    network: Arc<GuestNetwork>,
    gateway: Arc<Gateway>,
    /// The VMs that have, or had, an actor.
    actors: Mutex<HashMap<VmId, ActorSlot>>,
    actors_created: AtomicU64,
    volumes: Arc<Volumes>,
    disk_writes: DiskWrites,
    volume_worker: Arc<Worker>,
    instances: Instances,
    usage: usage::UsageHistory,
    migrations: vm::migration::Migrations,
    templates: Locks<(VmId, SnapshotId), vm::resume::SharedTemplate>,
    gates: Locks<VmId, sleep::Gate>,
    /// Cancelled when the guests begin to power off while the actors still run.
    host_shutdown: tokio_util::sync::CancellationToken,
}

/// The pools that may have a bridge of their own.
fn pool_ids(state: &State) -> Vec<u64> {
    state.ipam.pools().filter(|pool| pool.settings().bridge().is_none()).map(|pool| pool.id()).collect()
}

impl AgentShared {
    async fn report(&self, command: Command) -> Result<(), Refusal> {
        blixard_engine::report(&self.engine, &[command]).await
    }

    fn capabilities(&self) -> parking_lot::MutexGuard<'_, Capabilities> {
        self.capabilities.lock()
    }

    fn image_faults(&self) -> parking_lot::MutexGuard<'_, Vec<String>> {
        self.image_faults.lock()
    }
}

/// A handle to this host's agent. Clones share the same state.
#[derive(Clone)]
pub struct Agent(Arc<AgentShared>);

impl Agent {
    /// Probes the host, registers its images, reports the node up, adopts running VMs and removes orphaned resources.
    pub async fn start(
        engine: Engine,
        hypervisor: Arc<dyn Hypervisor>,
        host: HostParts,
        supervisor: Supervisor,
        options: AgentOptions,
    ) -> Result<Agent, AgentError> {
        let io = |path: &Path| {
            let path = path.to_owned();
            move |error| AgentError::Io(path, error)
        };
        // Leases come first: VMs that are already running may depend on them.
        let lease = lease::start(&engine, &host, &supervisor, &options)?;
        let clock_offset = lease::start_clock_offset(&engine, &lease, &supervisor)?;
        let records = VmRecords::open(&options.data_dir).map_err(io(&options.data_dir.join("vms")))?;
        let leftovers =
            Leftovers::open(&options.data_dir).map(Arc::new).map_err(io(&options.data_dir.join("leftovers")))?;
        let host_boot = host.processes.boot_id()?;
        let capabilities = hypervisor.probe(host.guest_ids(0)).await;
        let guest_agent = Arc::new(GuestAgent::new(&options.guest_agent));
        let images = KernelImages::new(&options.images_dir, &options.data_dir, guest_agent.clone());
        let volumes = Volumes::open(&engine, &options, &host, leftovers.clone(), lease.clone()).await;
        let volumes = Arc::new(volumes.map_err(io(options.shared_dir.as_ref().unwrap_or(&options.data_dir)))?);
        let up = Command::NodeUp {
            host_boot,
            hypervisor: if capabilities.can_run_guests() { hypervisor.name() } else { NO_HYPERVISOR }.to_owned(),
            memory_bytes: options.memory_bytes.unwrap_or(capabilities.memory_bytes),
            cpus: host_cpus(),
            vcpus_max: options.cpus,
            arch: std::env::consts::ARCH.to_owned(),
            disk_bytes: disk_bytes(records.root()).map_err(io(records.root()))?,
        };
        // Register images before `NodeUp` restarts this node's VMs, which need them.
        let image_faults = scan_images(&engine, &images, &options).await;
        let platform = platform::command(&capabilities, &host, &volumes).await;
        engine.submit(Principal::Agent, vec![platform, up]).await.map_err(AgentError::Refused)?;
        let gateway = Arc::new(Gateway::new(&engine, &options));
        let jobs = JobRunner::start(
            &engine,
            &options,
            &images,
            &volumes.images,
            &supervisor,
            host.guest_ids(0),
            gateway.clone(),
        )
        .await?;
        let instances = Instances::default();
        let network = GuestNetwork::new(
            engine.clone(),
            host.clone(),
            instances.clone(),
            records.clone(),
            gateway.clone(),
            &options,
        );
        let meters = Meters {
            instances: instances.clone(),
            records: records.clone(),
            leftovers: leftovers.clone(),
            clock_offset,
            supervisor: supervisor.downgrade(),
        };
        let volume_worker = Arc::new(Worker {
            volumes: volumes.clone(),
            instances: instances.clone(),
            records: records.clone(),
            open_remote_disk: options.open_remote_disk.clone(),
        });
        let agent = Agent(Arc::new(AgentShared {
            network: Arc::new(network),
            gateway,
            engine,
            hypervisor,
            host,
            capabilities: Mutex::new(capabilities),
            images,
            image_faults: Mutex::new(image_faults),
            guest_agent,
            records,
            leftovers,
            lease,
            meters: Arc::new(meters),
            supervisor: supervisor.downgrade(),
            options,
            jobs,
            actors: Mutex::default(),
            actors_created: AtomicU64::new(0),
            disk_writes: DiskWrites::new(volumes.clone(), supervisor.downgrade()),
            volume_worker,
            volumes,
            instances,
            usage: usage::UsageHistory::default(),
            migrations: vm::migration::Migrations::default(),
            templates: Locks::default(),
            gates: Locks::default(),
            host_shutdown: tokio_util::sync::CancellationToken::new(),
        }));
        agent.0.guest_agent.check().await;
        // They answer guests' lookups until now, on ports that the network's first pass binds.
        agent.adopt_gateways().await;
        network::start(&agent.0.network, &supervisor).map_err(AgentError::Task)?;
        vm::reconciler::clean_up_orphans(&agent.0).await?;
        vm::reconciler::start(&agent.0).map_err(AgentError::Task)?;
        volumes::search::start(&agent.0.volumes, &supervisor).map_err(AgentError::Task)?;
        volumes::named::reconciler::start(&agent.0.volume_worker, &supervisor).map_err(AgentError::Task)?;
        agent.start_storage_tasks(&supervisor).map_err(AgentError::Task)?;
        passthrough::start(&agent.0, &supervisor).map_err(AgentError::Task)?;
        platform::start(&agent.0, &supervisor).map_err(AgentError::Task)?;
        Ok(agent)
    }

    fn start_storage_tasks(&self, supervisor: &Supervisor) -> Result<(), String> {
        let weak = Arc::downgrade(&self.0);
        supervisor.start("storage", RestartPolicy::VITAL, move |stop: tokio_util::sync::CancellationToken| {
            let shared = weak.upgrade();
            async move {
                let Some(shared) = shared else { return Ok(()) };
                let tasks = futures::future::try_join3(
                    volumes::pool_monitor::run(&shared.volumes),
                    vm::storage_move::run(&shared),
                    recovery::run(&shared.volumes, &*shared.options.backups),
                );
                stop.run_until_cancelled(tasks).await.transpose().map(drop)
            }
        })
    }

    /// Takes over the gateways of earlier daemons, or of an earlier [`Agent::run_gateway`].
    pub async fn adopt_gateways(&self) {
        self.0.gateway.adopt().await;
    }

    /// The listeners of the adopted gateways. Nothing about them can be trusted.
    pub fn take_inherited_listeners(&self) -> Vec<OwnedFd> {
        self.0.gateway.take_inherited_listeners()
    }

    /// Shows in the node's status and health why it cannot serve names.
    pub fn set_listener_problem(&self, problem: Option<String>) {
        self.0.gateway.set_listener_problem(problem);
    }

    /// Runs the gateway whenever it is needed, until the engine stops. This process must be `blixard`.
    pub async fn run_gateway(
        &self,
        dns_upstream: &[SocketAddr],
        ingress: Option<&IngressSockets>,
    ) -> Result<(), String> {
        tokio::select! {
            () = self.0.gateway.run(dns_upstream, ingress) => Ok(()),
            ended = gateway::trust::follow(&self.0) => ended,
        }
    }

    /// Keeps the log in line with the images directory until `stop`. Problems appear in the node's `status`.
    pub async fn watch_images(self, stop: tokio_util::sync::CancellationToken) -> Result<(), String> {
        let AgentShared { engine, images, options, image_faults, guest_agent, .. } = &*self.0;
        let registration = Registration {
            engine,
            images,
            options,
            faults: image_faults,
            after_scan: &|| {
                Box::pin(async move {
                    guest_agent.check().await;
                    images.check_tiny().await;
                })
            },
        };
        stop.run_until_cancelled(registration.run()).await;
        Ok(())
    }

    pub fn open_image_store(
        &self,
        sandbox_ids: Option<(u32, u32)>,
        read_peer: PeerReader,
    ) -> std::io::Result<ImageStore> {
        let AgentShared { engine, options, volumes, .. } = &*self.0;
        let store_options = ImageStoreOptions {
            node: options.node,
            sandbox_ids,
            read_peer,
            keys: options.key_store.clone(),
            disks: Arc::new(self.clone()),
            verifier: volumes.images.clone(),
        };
        ImageStore::open(engine.clone(), &options.data_dir, store_options)
    }

    /// Reports that the node is going down and accepts no more work, retrying until the entry commits. VMs keep
    /// running; the supervisor stops the tasks.
    pub async fn report_down(&self) -> Result<(), Refusal> {
        self.0.report(Command::NodeDown).await
    }

    /// Removes the bridges and firewall rules, and stops DHCP and DNS, unless a VM is still running.
    pub async fn shut_down_network(&self) -> Result<(), HostError> {
        let pools = pool_ids(&self.0.engine.state());
        let services = network::shut_down(&self.0.network).await;
        self.0.host.net.prune_bridges(&pools).await.and(services)
    }

    /// Resources that could not be released, each with the reason.
    pub fn leftovers(&self) -> Vec<(Resource, String)> {
        self.0.leftovers.list()
    }
}
