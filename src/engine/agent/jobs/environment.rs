//! What an attempt runs, and in which container image.

use std::path::PathBuf;

use blixard_engine_adapters::secrets::AttemptSecret;
use blixard_engine_adapters::{AdapterError, JobBootImage};
use blixard_engine_hypervisor::HypervisorError;
use blixard_engine_state::vm::usable_secrets;
use blixard_engine_state::{AccessTarget, InputMode, Isolation, Job, JobSpec, Permission, State};
use blixard_guest::container::{ContainerConfig, WORKDIR_VARIABLE};
use blixard_text::size;
use blixard_util::blocking;

use super::JobsShared;
use crate::container::overrides;
use crate::images::ContainerNeeds;
use blixard_engine::until;
use blixard_engine_services::secrets::open_secrets;

/// A script whose name is the directory, and whose arguments are the command.
const RUN_IN_DIR: &str = r#"[ -d "$0" ] || mkdir -p "$0"; cd "$0" && exec "$@""#;

/// Waits until the image store has an intact copy of the job's container image, if it has one.
pub(super) async fn await_container(
    shared: &JobsShared,
    job: &Job,
) -> Result<Option<(PathBuf, ContainerConfig)>, AdapterError> {
    let Some(name) = job.spec.image.as_deref() else { return Ok(None) };
    let refused = |reason: &str| Err(AdapterError::Refused(format!("its image '{name}' {reason}")));
    let is_fetching = |state: &State| {
        state.jobs.get(job.id).is_some_and(|now| now.stop_reason.is_none() && shared.is_active_here(now.summary()))
            && state
                .container_of(&job.spec)
                .is_some_and(|image| image.failure().is_none() && !image.nodes.contains(&shared.node))
    };
    loop {
        until(&shared.engine, || !is_fetching(&shared.engine.state())).await;
        let state = shared.engine.state();
        let image = match state.images.named(name) {
            Some(image) if image.is_container() && image.nodes.contains(&shared.node) => image,
            Some(image) if image.import.is_none() => return Ok(None),
            None if job.spec.isolation != Isolation::Process => return Ok(None),
            // It must not run with the node's own programs instead.
            _ => return refused("was deleted, or is not ready"),
        };
        // The name may have passed to another user's image since the job was submitted.
        if !image.users.is_empty()
            && image.users.iter().all(|user| **user != *job.owner)
            && !state.may(&job.owner, AccessTarget::Image(image.id), Permission::Control)
        {
            return refused("is no longer shared with its owner");
        }
        if shared.verifier.verify(name, &image.sha256).await.map_err(|refusal| AdapterError::Failed(refusal.message))? {
            let path = shared.verifier.path(&image.sha256);
            let read = blocking::run(move || {
                ContainerConfig::read(&path).map(|config| Some((path, config))).map_err(|error| error.to_string())
            });
            return read.await.flatten().map_err(AdapterError::Failed);
        }
    }
}

pub(super) async fn container_kernel(shared: &JobsShared, spec: &JobSpec) -> Result<JobBootImage, HypervisorError> {
    let user = &spec.extras.process.user;
    let needs = if user.is_empty() { ContainerNeeds::Image } else { ContainerNeeds::Settings };
    let mut kernel = shared.images.for_container(needs).await?;
    if !user.is_empty() {
        kernel.cmdline += &format!(" blixard.user={user}");
    }
    Ok(kernel)
}

/// The variables and secrets that a job adds to its image's: its own, and with `vm=` also those of that VM.
pub(super) struct Variables {
    pub(super) env: Vec<(String, String)>,
    pub(super) secrets: Vec<AttemptSecret>,
}

pub(super) async fn variables(shared: &JobsShared, job: &Job) -> Result<Variables, AdapterError> {
    let spec = &job.spec;
    let store = shared.key_store.as_deref();
    let mut all = Variables { env: spec.env.to_vec(), secrets: open_secrets(store, &job.owner, &spec.secrets).await? };
    let state = shared.engine.state();
    // A container's agent adds those that its service has.
    let Some(vm) = spec.vm.and_then(|id| state.vms.get(id)).filter(|vm| !vm.boot.is_container()) else {
        return Ok(all);
    };
    // The VM may have passed to another user while the job was queued.
    if !state.may(&job.owner, AccessTarget::Vm(vm.id), Permission::Use) {
        return Ok(all);
    }
    let is_own =
        |name: &str| spec.env.iter().any(|(own, _)| own == name) || spec.secrets.iter().any(|own| own.variable == name);
    all.env.extend(vm.effective_spec().service.env.iter().filter(|(name, _)| !is_own(name)).cloned());
    let mut secrets = usable_secrets(vm);
    secrets.retain(|secret| !is_own(&secret.variable));
    all.secrets.extend(open_secrets(store, &vm.owner, &secrets).await?);
    Ok(all)
}

/// Names the directory of the image in which the command starts, so that its new files are saved. None if the command
/// starts in the job's own directory.
pub(super) fn workdir_variable(spec: &JobSpec, image: &ContainerConfig) -> Option<(String, String)> {
    let own = &spec.extras.process.dir;
    let dir = if own.is_empty() && spec.input != InputMode::Files { &image.dir } else { own };
    (!dir.is_empty()).then(|| (WORKDIR_VARIABLE.to_owned(), dir.clone()))
}

/// With `in=files`, the command first unpacks the input with the tar(1) of the job's environment, and stays there.
pub(super) fn argv(spec: &JobSpec, container: Option<&ContainerConfig>) -> Vec<String> {
    let container =
        container.map(|image| image.clone().overridden(overrides(&spec.extras.process, spec.shell_line(), &spec.argv)));
    let command = container.as_ref().map_or_else(|| spec.argv.to_vec(), |config| config.argv(&[]));
    let (script, name) = match container.as_ref().filter(|image| !image.dir.is_empty()) {
        _ if command.is_empty() => {
            ("echo 'blixard: the image has no command; give one' >&2; exit 127".to_owned(), "sh")
        }
        _ if spec.input == InputMode::Files && spec.extras.process.dir.is_empty() => {
            (unpacking_script(spec, r#"exec "$@""#), "sh")
        }
        Some(image) if spec.input == InputMode::Files => (unpacking_script(spec, RUN_IN_DIR), image.dir.as_str()),
        Some(image) => (RUN_IN_DIR.to_owned(), image.dir.as_str()),
        None => return command,
    };
    ["/bin/sh", "-c", &script, name].map(str::to_owned).into_iter().chain(command).collect()
}

fn unpacking_script(spec: &JobSpec, run: &str) -> String {
    // tar's own message about a full directory does not name the attribute that sets its size.
    let mut hint = "blixard: cannot unpack the files, so the command did not run".to_owned();
    if spec.vm.is_none() {
        hint += &format!("; if tar lacked space or refused a sparse file, raise disk={}", size::print(spec.disk_bytes));
    }
    format!("tar -xof - || {{ code=$?; echo '{hint}' >&2; exit $code; }}; {run} </dev/null")
}
