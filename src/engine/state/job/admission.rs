//! The checks and steps that the creation of every job shares, be it a single job, an array member or a run.

use super::adapters::check_adapter_offered;
use super::lifecycle::{apply_job_change, store_job};
use super::spec::VM_JOB_MEMORY_BYTES_MIN;
use crate::transaction::Transaction;
use crate::{EventKind, Image, Isolation, Job, JobId, JobSpec};
use blixard_text::{Message, Refusal, message, size};

/// Allocates a job ID if the queue has capacity.
pub(super) fn new_job_id(tx: &mut Transaction<'_>, queue: &str, owner: &str) -> Result<JobId, Refusal> {
    tx.state.queues.ready().check_admission(queue, owner, 1)?;
    tx.state.queues.ensure(tx.cx, queue)?;
    Ok(tx.state.jobs.allocate_id())
}

/// Stores a new job. `failed` is a dependency that has already finished without success.
pub(super) fn insert_job(tx: &mut Transaction<'_>, job: Job, failed: Option<JobId>) {
    let id = job.id;
    store_job(tx, job, EventKind::Created);
    let with_failed_dependency = failed.and_then(|failed| Some((failed, Job::clone(tx.state.jobs.get(id)?))));
    if let Some((failed, mut job)) = with_failed_dependency {
        let change = job.dependency_finished(failed, false, tx.rules());
        apply_job_change(tx, job, change);
    }
}

/// Checks that the job's isolation, adapter, image and VM exist and are allowed.
pub(super) fn check_job_environment(tx: &Transaction<'_>, spec: &JobSpec) -> Result<(), Refusal> {
    tx.state.queues.check_isolation(spec)?;
    spec.image.as_deref().and_then(|name| tx.state.images.named(name)).map_or(Ok(()), Image::check_for_job)?;
    check_adapter_offered(tx.state, spec)?;
    check_job_image(tx, spec)?;
    match (spec.vm, spec.isolation == Isolation::Shared) {
        (None, false) => Ok(()),
        (None, true) => Err(Refusal::invalid("invalid job: isolation=shared requires vm=")),
        (Some(_), false) => {
            Err(Refusal::invalid(format!("invalid job: vm= requires isolation=shared, not {}", spec.isolation)))
        }
        (Some(vm), true) if tx.state.vms.get(vm).is_none() => {
            Err(Refusal::not_found(message!("vm ", vm, " was not found")))
        }
        (Some(_), true) => Ok(()),
    }
}

/// A job that boots a VM needs an image and enough memory for a kernel.
fn check_job_image(tx: &Transaction<'_>, spec: &JobSpec) -> Result<(), Refusal> {
    let boots_vm = matches!(spec.isolation, Isolation::Vm | Isolation::Pool);
    if boots_vm && spec.memory_bytes < VM_JOB_MEMORY_BYTES_MIN {
        let (given, minimum) = (size::print(spec.memory_bytes), size::print(VM_JOB_MEMORY_BYTES_MIN));
        return Err(Refusal::invalid(format!(
            "invalid memory={given}: a job with isolation={} needs at least {minimum} because it boots a kernel",
            spec.isolation
        )));
    }
    if let Some(name) = spec.extras.process.first_given().filter(|_| tx.state.container_of(spec).is_none()) {
        return Err(Refusal::invalid(format!("invalid {name}=: it needs image= with a container image")));
    }
    if !boots_vm && !spec.extras.process.user.is_empty() {
        return Err(Refusal::invalid("invalid user=: a sandboxed process has a user of its own; use isolation=vm"));
    }
    if !boots_vm && spec.has_tree() {
        return Err(Refusal::invalid("invalid tree=: the job needs a VM of its own for the mount; give image="));
    }
    match &spec.image {
        Some(image) if spec.vm.is_some() && tx.state.images.named(image).is_some_and(Image::is_container) => {
            Err(Refusal::invalid("invalid job: with vm= it runs in that VM's own image; leave out image="))
        }
        Some(image) if boots_vm => {
            tx.state.images.check_ready(image).and(tx.state.images.check_container_kernel(image))
        }
        Some(image) => tx.state.images.check_ready(image),
        None if boots_vm => Err(Refusal::invalid(message!(
            format!("invalid job: isolation={} requires image=; see ", spec.isolation),
            Message::read("images/list")
        ))),
        None => Ok(()),
    }
}
