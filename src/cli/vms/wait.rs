//! Waiting for a VM: the progress line, and the explanation of a failure or a timeout.

use super::logs::last_output;
use blixard_client::view::{self, CloudInit, Health, ServiceState, VmState};
use blixard_client::{Call, Cluster, Error, Vm};
use blixard_command::failure::Failure;
use blixard_command::output::warn;
use blixard_command::progress::Spinner;
use blixard_command::warnings;
use blixard_text::{kv, one_line};
use std::convert::Infallible;
use std::io::{self, IsTerminal};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The time for one request, so that a VM that has reached its goal is not reported as timed out.
const TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// Most waits are shorter than this, and then cost no further request.
const STALL_DELAY: Duration = Duration::from_secs(5);
/// A `share --keep` that still runs has mounted its directory by then, even in an emulated guest on a busy host.
const SHARE_DELAY: Duration = Duration::from_secs(20);

/// The `--timeout` of a command, which all of its waits share.
#[derive(Clone, Copy)]
pub(crate) struct Deadline(Option<Instant>);

impl Deadline {
    pub(super) const NEVER: Deadline = Deadline(None);

    pub(crate) fn after(limit: Option<Duration>) -> Deadline {
        Deadline(limit.and_then(|limit| Instant::now().checked_add(limit)))
    }

    /// None if the time has run out.
    pub(crate) async fn run<T>(self, work: impl Future<Output = T>) -> Option<T> {
        let Some(end) = self.0 else { return Some(work.await) };
        timeout(end.saturating_duration_since(Instant::now()).max(TIMEOUT_MIN), work).await.ok()
    }
}

/// Waits for the outcome of a VM's call, and prints its warnings.
pub(super) async fn outcome(vm: &Vm, call: &mut Call, deadline: Deadline) -> Result<(), Failure> {
    let outcome = with_phase(vm, deadline.run(warnings::wait(call))).await;
    let name = vm.name();
    let hint = format!("the request stays in effect; see 'blixard show {name}'");
    let timed_out = || Failure::Vm(format!("timed out: VM {name} is still busy, and {hint}"));
    Ok(outcome.ok_or_else(timed_out)??)
}

/// The name or number of the one object that the call creates.
pub(super) async fn created(call: &mut Call) -> Result<String, Failure> {
    let mut names = call.created().await?;
    warnings::print(call);
    if let Some(name) = names.pop() {
        return Ok(name);
    }
    call.wait().await?;
    Err(Failure::Vm("the new object is gone already; see the VM's events".to_owned()))
}

/// Waits until the guest is ready. A guest whose cloud-init failed is a failure.
pub(crate) async fn ready(client: &Cluster, vm: &Vm, deadline: Deadline) -> Result<view::Vm, Failure> {
    let status = conclude(client, vm, with_phase(vm, deadline.run(vm.ready())).await).await?;
    warn_of_cloud_init(&status);
    Ok(status)
}

pub(super) fn warn_of_cloud_init(status: &view::Vm) {
    if let Some(warnings) = &status.cloud_init_warnings {
        warn(format!("cloud-init in VM {}: {warnings}", status.label()));
    }
}

pub(crate) fn warn_of_pending_check(status: &view::Vm) {
    if status.health.as_ref().is_some_and(|health| *health != Health::Healthy) {
        warn(format!("the check of VM {} has not passed yet; --healthy waits for that", status.label()));
    }
}

/// Explains the failure of a wait for a state. None stands for a timeout.
pub(crate) async fn conclude<T>(client: &Cluster, vm: &Vm, outcome: Option<Result<T, Error>>) -> Result<T, Failure> {
    let status = match outcome {
        None => return Err(Failure::Vm(format!("timed out: {}", explain(&vm.view().await?)))),
        Some(Err(Error::NotReady(status))) => *status,
        Some(Err(error @ (Error::Failed { .. } | Error::Unknown { .. }))) => match vm.view().await {
            Ok(status) if status.state == VmState::Failed => status,
            Ok(status) => return Err(Failure::Vm(format!("VM {} is {}: {error}", vm.name(), status.state))),
            Err(_) => return Err(error.into()),
        },
        Some(other) => return Ok(other?),
    };
    warn_of_cloud_init(&status);
    let mut message = explain(&status);
    if status.health == Some(Health::Unhealthy) {
        message.extend(check_failure(client, status.id).await);
    }
    if status.container && status.error.is_some() {
        message.extend(last_output(client, status.id).await);
    }
    Err(Failure::Vm(message))
}

/// Like [`conclude`], after a wait for the VM's checks.
pub(crate) async fn conclude_health(
    client: &Cluster,
    vm: &Vm,
    outcome: Option<Result<view::Vm, Error>>,
) -> Result<view::Vm, Failure> {
    if let Some(Err(Error::NotReady(status))) = &outcome
        && status.state == VmState::Running
        && status.health.is_none()
    {
        return Err(Failure::Vm(format!("VM {} has no check to wait for; set check=, or omit --healthy", vm.name())));
    }
    conclude(client, vm, outcome).await
}

/// The reason in the VM's file `health`, to follow a message.
async fn check_failure(client: &Cluster, vm: u64) -> Option<String> {
    let health = client.read(&format!("vms/{vm}/health")).await.ok()?;
    Some(format!("\n  {}", one_line(kv::value(str::from_utf8(&health).ok()?, "reason")?)))
}

/// Describes the VM's state and names the command to run next.
fn explain(status: &view::Vm) -> String {
    let vm = status.label();
    match (&status.state, status.error.as_deref().map(one_line)) {
        (VmState::Running, _) if status.health == Some(Health::Unhealthy) => {
            format!("VM {vm} is running, but unhealthy; see 'blixard cat vms/{vm}/health' and 'blixard logs {vm}'")
        }
        (VmState::Running, _) if status.guest_ready => format!("VM {vm} is running, but {}", explain_guest(status)),
        (VmState::Running, None) => format!(
            "VM {vm} is running, but its guest agent has not answered; see 'blixard vm logs {vm}' and \
             'blixard node show {}'; use --no-wait for a guest without cloud-init",
            status.node.as_deref().unwrap_or_default()
        ),
        (VmState::Waiting, _) => format!("VM {vm} is waiting for capacity; see 'blixard cat vms/{vm}/why'"),
        (VmState::Failed, Some(error)) if status.retry.is_some() => format!(
            "VM {vm} failed: {error}; see 'blixard vm logs {vm}'; it is retried until you run 'blixard stop {vm}'"
        ),
        (state, None) => format!("VM {vm} is {state}; see 'blixard show {vm}' and 'blixard vm logs {vm}'"),
        (state, Some(error)) => format!("VM {vm} is in state '{state}': {error}; see 'blixard vm logs {vm}'"),
    }
}

fn explain_guest(status: &view::Vm) -> String {
    let vm = status.label();
    let guest_log = format!("see 'blixard exec {vm} -- tail /var/log/cloud-init-output.log'");
    if status.cloud_init == Some(CloudInit::Error) {
        let errors = one_line(status.cloud_init_errors.as_deref().unwrap_or_default());
        return format!("cloud-init failed: {errors}; {guest_log}");
    }
    let has_booted = status.cloud_init != Some(CloudInit::Running)
        && status.service.as_ref().is_none_or(|service| *service == ServiceState::Running);
    if has_booted && status.health.is_some() {
        return format!("its check has not passed yet; see 'blixard cat vms/{vm}/health'");
    }
    if let Some(obstacle) = boot_obstacle(status) {
        return one_line(obstacle).into_owned();
    }
    match &status.service {
        Some(service) => format!("its service is {service}; see 'blixard logs {vm}'"),
        None => format!("cloud-init has not finished; {guest_log}"),
    }
}

/// Shows on a terminal what the VM is doing during `work`, and warns if its boot cannot go on by itself.
pub(crate) async fn with_phase<T>(vm: &Vm, work: impl Future<Output = T>) -> T {
    let mut shown: Option<(String, Spinner)> = None;
    let show = vm.until(|status| {
        let label = format!("{}: {}", status.label(), phase(status));
        if shown.as_ref().is_none_or(|(before, _)| *before != label) {
            drop(shown.take());
            shown = Some((label.clone(), Spinner::new(&label)));
        }
        false
    });
    let work = async {
        tokio::select! {
            biased;
            done = work => done,
            never = warn_of_stalled_boot(vm) => match never {},
        }
    };
    tokio::pin!(work);
    tokio::select! {
        biased;
        done = &mut work => done,
        _gone = show, if io::stderr().is_terminal() => work.await,
    }
}

async fn warn_of_stalled_boot(vm: &Vm) -> Infallible {
    sleep(STALL_DELAY).await;
    let mut warned = None;
    while let Ok(status) =
        vm.until(|status| boot_obstacle(status).is_some_and(|now| Some(now) != warned.as_ref())).await
    {
        let awaits_share = status.guest_ready && status.service == Some(ServiceState::Preparing);
        sleep(if awaits_share { SHARE_DELAY } else { STALL_DELAY }).await;
        if vm.view().await.is_ok_and(|later| later.error == status.error) {
            warn(format!("VM {}: {}", status.label(), one_line(status.error.as_deref().unwrap_or_default())));
            warned = status.error;
        }
    }
    std::future::pending().await
}

/// The error of a VM that runs, but has not booted. After a failure, the error is that of the earlier run.
fn boot_obstacle(status: &view::Vm) -> Option<&String> {
    let is_booting = !status.guest_ready || status.service == Some(ServiceState::Preparing);
    status.error.as_ref().filter(|_| status.state == VmState::Running && is_booting && status.failures == 0)
}

fn phase(status: &view::Vm) -> &str {
    if let Some(work) = status.update.as_ref().or(status.disk_job.as_ref()) {
        return work;
    }
    match &status.state {
        VmState::Running if !status.guest_ready => "booting",
        VmState::Running if status.cloud_init == Some(CloudInit::Running) => "waiting for cloud-init",
        VmState::Running if status.service == Some(ServiceState::Preparing) => "preparing its image and volumes",
        _ if status.devices.is_some() => "waiting for its devices",
        state => state.as_str(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_explanation_names_the_next_step() {
        for (fields, expected) in [
            (r#""state":"running","node":"alpha""#, "'blixard node show alpha'; use --no-wait"),
            (r#""state":"running","guest_ready":true"#, "has not finished; see 'blixard exec web --"),
            (r#""state":"running","guest_ready":true,"cloud_init":"error","cloud_init_errors":"a\nb""#, "failed: a b;"),
            (r#""state":"failed","error":"no disk""#, "'failed': no disk; see 'blixard vm logs web'"),
            (r#""state":"failed","retry":"2026","error":"no tap""#, "vm logs web'; it is retried"),
            (r#""state":"waiting""#, "vms/web/why"),
            (r#""state":"stopping","name":null"#, "VM 7 is stopping"),
        ] {
            let json = serde_json::from_str(&format!(r#"{{"id":7,"name":"web",{fields}}}"#)).unwrap();
            let message = explain(&serde_json::from_value(json).unwrap());
            assert!(message.contains(expected), "{message}");
        }
    }
}
