//! Turns the lines of `jobs/new` into job requests. [`JobSpec::ATTRIBUTES`] defines the attributes; those that depend
//! on the clock, the cluster's state or each other are resolved here.

use crate::core::table::RequestContext;
use crate::core::verbs::Attributes;
use blixard_engine_state::schedule::JobSchedule;
use blixard_engine_state::{Command, Guest, InputMode, Isolation, JobRequest, JobSpec, State, VmId};
use blixard_fs_tree::OpenMode;
use blixard_text::{Attr, Message, Refusal, attrs::shown, message, time, yes_no};

/// The attributes accepted by `new` and `explain`.
pub(crate) const ATTRIBUTES: &[&str] = JobSpec::ATTRIBUTES.names().as_slice();

/// The context name of `explain`, which needs no command.
pub(super) const EXPLAIN: &str = "explain";

/// The usage text of `jobs/new`.
pub(crate) fn usage(_state: &State) -> String {
    let header = "# Write attr=value here, one job per line; read its number back from the same open file.\n";
    header.to_owned() + &JobSpec::ATTRIBUTES.usage()
}

/// Parses a line written to `new`.
pub(crate) fn new(request: &RequestContext<'_>, attrs: &[Attr], mode: OpenMode) -> Result<Command, Refusal> {
    let mut job_request = parse_job_request(request, attrs, mode, "a new job")?;
    if let Some(parent) = Guest::named(&request.caller.user) {
        parent.shrink_job_defaults(request.state, &mut job_request)?;
    }
    let key = attrs.iter().find(|attr| attr.key == "id").and_then(|attr| attr.value.clone());
    Ok(Command::JobNew { request: Box::new(job_request), key })
}

/// Parses the attributes of one line. `context` names the file or verb in error messages.
pub(crate) fn parse_job_request(
    request: &RequestContext<'_>,
    attrs: &[Attr],
    mode: OpenMode,
    context: &str,
) -> Result<JobRequest, Refusal> {
    let attributes = Attributes::new(attrs, ATTRIBUTES, context)?;
    let wall = request.state.clocks.wall();
    let now_ms = wall.wall_ms(request.server.now()?.millis());
    if context != EXPLAIN {
        check_one_command(request.state, &attributes)?;
    }
    let mut job = JobRequest {
        input_given: attributes.text("in").is_some(),
        times: times_text(&attributes),
        ..JobRequest::default()
    };
    resolve_times(&mut job.spec, &attributes, now_ms)?;
    // Unlike a schedule, these are compared with the cluster's time.
    job.spec.at_ms = job.spec.at_ms.map(|ms| wall.cluster_ms(ms));
    job.spec.deadline_ms = job.spec.deadline_ms.map(|ms| wall.cluster_ms(ms));
    JobSpec::ATTRIBUTES.parse(&mut job.spec, attrs)?;
    check_unique_variables(&job.spec)?;
    job.spec.vm = attributes.parsed("vm", |text| resolve_vm(request.state, text))?;
    JobSpec::ATTRIBUTES.parse_given(&mut job, attrs)?;

    job.isolation = job.isolation.or(job.spec.vm.map(|_| Isolation::Shared));
    let is_single = job.spec.schedule.is_none() && job.spec.count.is_none();
    if !job.input_given && mode.read && is_single {
        job.spec.input = InputMode::Open;
    }
    Ok(job)
}

/// Checks that exactly one of `cmd=` and `argv=` is given.
fn check_one_command(state: &State, attributes: &Attributes<'_>) -> Result<(), Refusal> {
    let image = attributes.text("image").and_then(|name| state.images.named(name));
    match (attributes.text("cmd"), attributes.text("argv")) {
        // It stands for the image's own command.
        (Some(""), None) if image.is_some_and(|image| image.is_container()) => Ok(()),
        (Some(""), None) if let Some(name) = attributes.text("image").filter(|_| image.is_none()) => {
            Err(Refusal::invalid(message!(
                format!("invalid image={}: it was not found; see ", shown(name)),
                Message::read("images/list")
            )))
        }
        (Some(""), _) | (_, Some("")) | (None, None) => Err(Refusal::invalid(message!(
            "invalid job: cmd= is missing, as in cmd='sort | uniq -c'; see ",
            Message::read("jobs/new"),
            " for its usage"
        ))),
        (Some(_), Some(_)) => Err(Refusal::invalid("invalid job: give cmd= or argv=, not both")),
        (Some(_), None) | (None, Some(_)) => Ok(()),
    }
}

/// Checks that no variable is given twice, in one `env=` or in several. The variables are sorted.
fn check_unique_variables(spec: &JobSpec) -> Result<(), Refusal> {
    match spec.env.iter().zip(spec.env.iter().skip(1)).find(|(a, b)| a.0 == b.0) {
        Some(((name, _), _)) => Err(Refusal::invalid(format!("invalid env=: '{}' is given twice", shown(name)))),
        None => Ok(()),
    }
}

/// The text for [`JobRequest::times`].
fn times_text(attributes: &Attributes<'_>) -> String {
    let keys = ["at", "deadline", "every", "missed", "overlap"].into_iter();
    keys.filter_map(|key| Some(format!("{key}={}", attributes.text(key)?))).collect::<Vec<_>>().join(" ")
}

/// Parses the attributes that may be relative to the current time.
fn resolve_times(spec: &mut JobSpec, attributes: &Attributes<'_>, now_ms: u64) -> Result<(), Refusal> {
    spec.schedule = schedule(attributes, now_ms)?;
    spec.deadline_ms = attributes.parsed("deadline", |text| check_deadline(time::parse(text, now_ms)?, now_ms))?;
    if spec.schedule.is_none() {
        spec.at_ms = attributes.parsed("at", |text| time::parse(text, now_ms))?;
    }
    Ok(())
}

/// Parses `every=` and its related attributes.
fn schedule(attributes: &Attributes<'_>, now_ms: u64) -> Result<Option<Box<JobSchedule>>, Refusal> {
    let missed = attributes.parsed("missed", str::parse)?;
    let overlap = attributes.parsed("overlap", |text| match yes_no::parse(text) {
        Ok(value) => yes_no::print(value).parse(),
        Err(_) => text.parse(),
    })?;
    let Some(every) = attributes.text("every") else {
        return match (missed, overlap) {
            (None, None) => Ok(None),
            _ => Err(Refusal::invalid("invalid job: missed= and overlap= require every=")),
        };
    };
    let (missed, overlap) = (missed.unwrap_or_default(), overlap.unwrap_or_default());
    let at = attributes.parsed("at", |text| time::parse(text, now_ms).map(time::rfc3339))?;
    JobSchedule::parse(at.as_deref(), Some(every), missed, overlap, now_ms).map(|schedule| schedule.map(Box::new))
}

/// Rejects a deadline in the past.
fn check_deadline(at_ms: u64, now_ms: u64) -> Result<u64, Refusal> {
    if at_ms > now_ms {
        return Ok(at_ms);
    }
    let (at, now) = (time::rfc3339(at_ms), time::rfc3339(now_ms));
    Err(Refusal::invalid(format!("invalid deadline={at}: it is in the past; the time is now {now}")))
}

/// Resolves a VM by id or name.
fn resolve_vm(state: &State, text: &str) -> Result<VmId, Refusal> {
    let numbered = text.parse().ok().map(VmId).filter(|id| state.vms.get(*id).is_some());
    let found = numbered.or_else(|| state.vms.named(text).map(|vm| vm.id));
    found.ok_or_else(|| Refusal::not_found(format!("vm '{}' was not found", shown(text))))
}
