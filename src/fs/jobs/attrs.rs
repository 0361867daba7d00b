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

const DAY_MS: u64 = 86_400_000;
/// The default `keep=` of a user's job outlasts a long weekend. Schedules and guests create too many jobs for that.
const USER_KEEP_MS: u64 = 7 * DAY_MS;
/// The bounds of a schedule's default `timeout=`. A run may take longer than a short interval without hanging.
const RUN_TIMEOUT_MS_MIN: u64 = DAY_MS;
const RUN_TIMEOUT_MS_MAX: u64 = 30 * DAY_MS;
/// Enough runs to find the shortest interval of a weekly pattern.
const SAMPLED_RUNS: usize = 8;
/// A SHA-512 in hexadecimal fits. A schedule stores the text.
const INPUT_ID_BYTES_MAX: usize = 128;

/// The usage text of `jobs/new`.
pub(crate) fn usage(_state: &State) -> String {
    let header = "# Write attr=value here, one job per line; read its number back from the same open file.\n";
    header.to_owned() + &JobSpec::ATTRIBUTES.usage()
}

/// Parses a line written to `new`.
pub(crate) fn new(request: &RequestContext<'_>, attrs: &[Attr], mode: OpenMode) -> Result<Command, Refusal> {
    let mut job_request = parse_job_request(request, attrs, mode, "a new job")?;
    let value = |name: &str| attrs.iter().find(|attr| attr.key == name).and_then(|attr| attr.value.clone());
    let key = value("id");
    if key.is_some() {
        job_request.input_id = value("input-id");
    }
    // A key does not cover a default, and older rules cannot tell one from a given value.
    let may_fill_keep = key.is_none() || request.state.rules().has_safe_job_defaults();
    if let Some(parent) = Guest::named(&request.caller.user) {
        parent.shrink_job_defaults(request.state, &mut job_request)?;
    } else if value("keep").is_none() && job_request.spec.schedule.is_none() && may_fill_keep {
        job_request.spec.keep_ms = USER_KEEP_MS;
        job_request.has_default_keep = key.is_some();
    }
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
    if job.timeout_ms.is_none() && request.state.rules().has_safe_job_defaults() {
        job.default_timeout_ms = job.spec.schedule.as_deref().map(|schedule| run_timeout_ms(schedule, now_ms));
    }
    attributes.parsed("input-id", check_input_id)?;
    Ok(job)
}

/// The schedule's shortest interval, within bounds, so that only a run that delays the next one times out.
fn run_timeout_ms(schedule: &JobSchedule, now_ms: u64) -> u64 {
    let runs = std::iter::successors(schedule.next_after(now_ms), |ms| schedule.next_after(*ms));
    let runs: Vec<u64> = runs.take(SAMPLED_RUNS).collect();
    let intervals = runs.iter().zip(runs.iter().skip(1)).map(|(run, next)| next.saturating_sub(*run));
    intervals.min().unwrap_or(RUN_TIMEOUT_MS_MAX).clamp(RUN_TIMEOUT_MS_MIN, RUN_TIMEOUT_MS_MAX)
}

fn check_input_id(text: &str) -> Result<(), Refusal> {
    if text.is_empty() || text.len() > INPUT_ID_BYTES_MAX {
        return Err(Refusal::invalid(format!("invalid value: it must be 1 to {INPUT_ID_BYTES_MAX} bytes long")));
    }
    Ok(())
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
