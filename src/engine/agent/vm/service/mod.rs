//! The host's side of a container's supervisor: answers its requests, and reports its status.

pub(crate) mod environment;
mod files;
mod output;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use blixard_engine_adapters::AdapterError;
use blixard_engine_host::HostError;
use blixard_engine_hypervisor::{HypervisorError, Instance};
use blixard_engine_state::backup::RESTORED_CONTAINER;
use blixard_engine_state::vm::ServiceStatus;
use blixard_engine_state::{Command, State, Vm, VmId, VmReport};
use blixard_guest::Feature;
use blixard_guest::client::{ClientError, GuestClient, is_unsupported};
use blixard_guest::script::ScriptError;
use blixard_guest::service::{Message, Mount, RESTORED_SYSTEM, RunningService, Settings, Supervisor};
use blixard_text::Refusal;
use blixard_util::backoff::Backoff;

use super::guest_sampler;
use crate::AgentShared;
use crate::container::overrides;
use crate::gateway::trust::{self, TrustError};
use environment::Environment;

const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// A guest needs one for each mount and each `VOLUME`, and a few more. Others must not flood the log.
const PROMPT_MESSAGES_MAX: usize = 64;
const THROTTLE_DELAY: Duration = Duration::from_secs(10);

/// All but the first are failures of the service.
#[derive(Debug, thiserror::Error)]
enum ServiceError {
    #[error(transparent)]
    Connection(#[from] ClientError),
    #[error("{0}")]
    Secret(#[from] AdapterError),
    #[error("{0}")]
    Refused(#[from] Refusal),
    #[error("cannot create a file system: {0}")]
    Format(#[from] HostError),
    #[error("cannot prepare a file for the guest: {0}")]
    File(#[from] io::Error),
    #[error("{0}")]
    Guest(String),
}

/// Follows one boot.
pub(super) struct ServiceFollower {
    pub(super) shared: Arc<AgentShared>,
    pub(super) instance: Arc<dyn Instance>,
    pub(super) vm: VmId,
    pub(super) generation: u64,
}

impl ServiceFollower {
    pub(super) async fn run(self) -> Result<(), String> {
        let mut backoff = RECONNECT_BACKOFF;
        loop {
            let followed = match self.instance.guest().await {
                Ok(guest) => tokio::select! {
                    biased;
                    followed = self.follow(&guest) => followed,
                    never = output::relay(&guest, &*self.instance) => match never {},
                },
                Err(HypervisorError::Gone) => return Ok(()),
                // A simulated VM has no guest.
                Err(HypervisorError::Permanent(_)) => Ok(()),
                Err(error) => Err(ClientError::Closed(error.to_string()).into()),
            };
            match followed {
                Ok(()) => {
                    self.report(ServiceStatus::Running { is_steady: true, with_data: None }).await;
                    return Ok(());
                }
                Err(ServiceError::Connection(error)) => {
                    blixard_util::debug!(vm = %self.vm, %error, "lost the guest's supervisor; retrying");
                }
                Err(failure) => {
                    self.report(ServiceStatus::Failed(failure.to_string().into())).await;
                    if self.instance.power_down().await.is_ok() {
                        // Another attempt could start the service while the guest powers off.
                        tokio::time::sleep(THROTTLE_DELAY).await;
                    }
                }
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Returns without an error only if the guest is too old to have a supervisor.
    async fn follow(&self, guest: &GuestClient) -> Result<(), ServiceError> {
        let mut supervisor = match guest.supervisor().await {
            Err(error) if is_unsupported(&error) => return Ok(()),
            other => other?,
        };
        let mut messages = 0_usize;
        loop {
            let message = supervisor.next().await?;
            self.handle(guest, &supervisor, message).await?;
            messages = messages.saturating_add(1);
            if messages > PROMPT_MESSAGES_MAX {
                tokio::time::sleep(THROTTLE_DELAY).await;
            }
        }
    }

    async fn handle(&self, guest: &GuestClient, supervisor: &Supervisor, message: Message) -> Result<(), ServiceError> {
        let vm =
            self.shared.engine.state().vms.get(self.vm).filter(|vm| vm.power.generation() == self.generation).cloned();
        // The actor is stopping this process.
        let Some(vm) = vm else { return Ok(()) };
        match message {
            Message::Settings => {
                // The guest may have rebooted while no daemon ran.
                if !vm.power.is_preparing_root() {
                    self.report(ServiceStatus::Preparing).await;
                }
                check_places_files(guest, &vm).await?;
                let mut environment = Environment::of(&self.shared, &vm).await?;
                environment.add_files(&self.shared.engine.state(), &vm)?;
                let trust = match trust::install(&self.shared, vm.id, guest).await {
                    Err(TrustError::Guest(ScriptError::Agent(lost))) => return Err(lost.into()),
                    // A full disk must not keep the service from starting. Its status gets the failure.
                    installed => installed.unwrap_or_default(),
                };
                environment.variables.splice(..0, trust);
                // An update may have renamed its image meanwhile.
                let state = self.shared.engine.state();
                let text = settings(&state, state.vms.get(vm.id).unwrap_or(&vm), environment).encode();
                let text = text.ok_or_else(|| Refusal::invalid("invalid settings: one has a NUL byte"))?;
                supervisor.send_extent(0, text.as_bytes()).await?;
                Ok(supervisor.end_file(text.len() as u64).await?)
            }
            Message::Image => files::send_image(&self.shared, &vm, supervisor).await,
            Message::FileSystem { bytes } => files::send_file_system(&self.shared, &vm, bytes, supervisor).await,
            Message::AwaitingShare(path) => {
                self.report(ServiceStatus::AwaitingShare(path.into())).await;
                Ok(())
            }
            Message::ShareGivenUp(path) => {
                if vm.shares.awaited().contains(&path) {
                    self.submit(VmReport::ShareForgotten { path, by_itself: true }).await;
                }
                Ok(())
            }
            Message::Running(service) => {
                self.report_running(&vm, service).await;
                Ok(())
            }
            Message::Failed(reason) => {
                // A full disk may be the cause, and the guest does not last until the next sample.
                guest_sampler::sample(&self.shared, &vm, &*self.instance).await;
                Err(ServiceError::Guest(reason))
            }
        }
    }

    async fn report_running(&self, vm: &Vm, RunningService { is_steady, with_data, unmounted_data }: RunningService) {
        let with_data = known_volumes(&self.shared.engine.state(), vm, &with_data);
        self.report(ServiceStatus::Running { is_steady, with_data }).await;
        // The status has gone first, because with another image it empties the list.
        let state = self.shared.engine.state();
        let (Some(dirs), Some(vm)) = (unmounted_data, state.vms.get(vm.id)) else { return };
        if dirs != vm.boot.unmounted_data() {
            self.submit(VmReport::UnmountedData(dirs)).await;
        }
    }

    async fn report(&self, status: ServiceStatus) {
        self.submit(VmReport::Service(status)).await;
    }

    async fn submit(&self, report: VmReport) {
        let command = Command::VmReport { vm: self.vm, generation: self.generation, report };
        if let Err(refusal) = self.shared.report(command).await {
            blixard_util::debug!(vm = %self.vm, %refusal, "the service's report arrived after its run had ended");
        }
    }
}

/// An older supervisor ignores the settings that it does not know.
async fn check_places_files(guest: &GuestClient, vm: &Vm) -> Result<(), ServiceError> {
    let service = &vm.effective_spec().service;
    let has_options = service.file_places().any(|place| place.owner.is_some() || place.is_writable);
    let task = if service.has_files() && !guest.has(Feature::Files).await? {
        "place files"
    } else if has_options && !guest.has(Feature::FileOptions).await? {
        "give files an owner or :rw"
    } else {
        return Ok(());
    };
    let message = format!("the agent in 'tiny' is too old to {task}; run 'blixard image import tiny' on its node");
    Err(Refusal::invalid(message).into())
}

/// Those of the guest's directories that its image declares.
fn known_volumes(state: &State, vm: &Vm, dirs: &[String]) -> Option<Vec<String>> {
    let image = state.container_info(&vm.effective_spec().image)?;
    Some(image.volumes.iter().filter(|dir| dirs.contains(dir)).cloned().collect())
}

fn wanted_system(state: &State, vm: &Vm) -> Option<String> {
    match vm.boot.system_image(vm.effective_spec()) {
        Some(name) => Some(state.images.named(name)?.sha256.clone()),
        // Only a VM that began with the stand-in has a system to return to. Any other keeps the one on its disk.
        None => (vm.boot.first_image() == Some(RESTORED_CONTAINER)).then(|| RESTORED_SYSTEM.to_owned()),
    }
}

fn settings(state: &State, vm: &Vm, environment: Environment) -> Settings {
    let spec = vm.effective_spec();
    let service = &spec.service;
    let mut overrides = overrides(&service.process, service.cmd.as_deref(), &service.argv);
    overrides.env = environment.variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let mounts = service.mounts.iter().map(|mount| Mount {
        serial: mount.volume.clone(),
        path: mount.path.clone(),
        is_read_only: mount.is_read_only,
    });
    Settings {
        overrides,
        is_pid1: service.pid1,
        mounts: mounts.collect(),
        secret_files: environment.files,
        files: environment.placed_files,
        unmounted: state.unmounted_volumes(spec),
        last_mounted: vm.boot.last_mounted().to_vec(),
        first_system: vm.boot.first_system().unwrap_or_default().to_owned(),
        system: wanted_system(state, vm),
        awaited_shares: vm.shares.awaited().to_vec(),
    }
}
