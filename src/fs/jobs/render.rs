//! Renders a job as text: `status`, `spec`, `result`, `why`, `members`, `json` and its row in `list`.

use super::killed;
use crate::access::privacy::Reader;
use crate::core::json;
use crate::core::listing::{Element, Listing, ListingFormat};
use crate::core::table::RequestContext;
use crate::core::views::{build, keyword, owned};
use blixard_api::view;
use blixard_engine_adapters::SIMULATED;
use blixard_engine_state::{Job, JobExit, JobId, JobSpec, JobState, JobStopReason, JobSummary, State};
use blixard_fs_tree::gone;
use blixard_risks::{Object, warning_line};
use blixard_text::{Refusal, attrs::quote, columns::Table, comma_list, duration, kv::KeyValues, size, time::rfc3339};

/// The job that the request refers to. The core has loaded it if it is evicted and the file is a `Text`.
pub(crate) fn job<'a>(request: &'a RequestContext<'_>) -> Result<&'a Job, Refusal> {
    request.state.jobs.get(JobId(request.object)).map(AsRef::as_ref).ok_or_else(gone)
}

/// For a job in an existing VM, only the guest knows the resource usage, and it may not have reported it.
fn is_measured(job: &Job, exit: &JobExit) -> bool {
    job.spec.vm.is_none() || exit.memory_peak_bytes > 0
}

fn node_name<'a>(state: &'a State, job: &Job) -> Option<&'a str> {
    job.node.and_then(|id| state.nodes.get(id)).map(|node| node.name.as_str())
}

/// The command as shown to users.
pub(crate) fn command(job: &Job) -> String {
    job.spec.command_text()
}

/// A message about a job, which only its owner and admins see. It may quote the job's environment, or the names of the
/// files in its input.
fn message<'a>(reader: Reader<'_>, job: &Job, text: Option<&'a str>) -> Option<&'a str> {
    text.map(|text| if reader.sees_data_of(&job.owner) { text } else { "(hidden)" })
}

/// The input's size, marked if more may follow.
fn input_text(input: view::JobInput) -> String {
    size::print(input.bytes) + if input.whole { "" } else { " so far" }
}

fn nonzero(count: u32) -> Option<u32> {
    (count > 0).then_some(count)
}

fn warning(state: &State, job: &Job) -> Option<String> {
    if job.adapter.as_deref() == Some(SIMULATED) {
        return Some(
            "the command was not run: its node has the simulated hypervisor, which makes up the result".into(),
        );
    }
    own_warning(state, job)
}

/// A schedule has risks, and any other job only what its one run has left to say.
fn own_warning(state: &State, job: &Job) -> Option<String> {
    if job.spec.schedule.is_some() { warning_line(state, Object::Job(job)) } else { killed::warning(job) }
}

fn termination_reason(job: &Job) -> Option<&'static str> {
    job.stop_reason.filter(|_| job.is_active()).map(|ending| match ending {
        JobStopReason::Cancelled => "it was cancelled",
        JobStopReason::Deadline => "its deadline has passed",
        JobStopReason::InputFailed => "its input could not be stored",
        JobStopReason::DependencyFailed => "a dependency did not succeed",
    })
}

pub(crate) fn status(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let job = job(request)?;
    let view = view_without_spec(request.state, request.reader(), job);
    let text = KeyValues::new()
        .line("id", view.id)
        .line("state", view.state)
        .optional_line("uncommitted", view.uncommitted.then_some("yes"))
        .optional_line("ending", termination_reason(job))
        .optional_line("node", view.node)
        .optional_line("attempt", Some(view.attempt).filter(|attempt| *attempt > 0))
        .optional_line("pid", view.pid)
        .line("command", command(job))
        .line("queue", &job.spec.queue)
        .line("isolation", job.spec.isolation)
        .optional_line("image", job.spec.image.as_deref())
        .optional_line("vm", job.spec.vm)
        .optional_line("adapter", view.adapter)
        .optional_line("warning", warning(request.state, job))
        .optional_line("route", view.route.map(|rule| format!("line {}: {}", rule.line, rule.text)))
        .optional_line("nodes", comma_list::print_any(&job.spec.nodes))
        .optional_line("waits-for", nonzero(view.waits_for))
        .optional_line("not-before", view.not_before)
        .optional_line("every", view.every)
        .optional_line("next-run", view.next_run)
        .optional_line("runs", view.runs)
        .optional_line("last-run", view.last_run)
        .optional_line("run-of", view.run_of)
        .optional_line("run-for", view.run_for)
        .optional_line("members", view.members.map(|count| format!("{}-{}", view.id + 1, view.id + u64::from(count))))
        .optional_line("running-max", job.array.and(job.spec.extras.running_max))
        .optional_line("members-failed", view.members_failed.and_then(nonzero))
        .optional_line("members-cancelled", view.members_cancelled.and_then(nonzero))
        .optional_line("member-of", view.member_of)
        .optional_line("index", view.index)
        .optional_line("failures", nonzero(view.failures))
        .optional_line("losses", nonzero(view.losses))
        .optional_line("exit", view.exit.map(|exit| exit.how))
        .optional_line("input", view.input.map(input_text))
        .line("version", view.version)
        .line("owner", view.owner)
        .line("created", view.created)
        .line("changed", view.changed)
        .optional_line("kept-until", view.kept_until)
        .optional_line("error", view.error);
    Ok(text.print())
}

pub(crate) fn state(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(format!("{}\n", job(request)?.state))
}

pub(crate) fn spec(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let job = job(request)?;
    let mut spec = JobSpec::clone(&job.spec);
    // The limit belongs to the array, and `new` refuses it for a single job.
    if job.index.is_some() {
        spec.extras.running_max = None;
    }
    if job.spec.env.is_empty() || request.reader().sees_data_of(&job.owner) {
        return Ok(format!("{spec}\n"));
    }
    // `new` rejects names without values, so a copy of this text cannot run with the wrong environment.
    let names: Vec<&str> = job.spec.env.iter().map(|(name, _)| name.as_str()).collect();
    let without_env = JobSpec { env: Default::default(), ..spec };
    Ok(format!("{without_env} env={}\n", quote(&names.join("\n"))))
}

/// The `spec` object of `json`. A hidden value of the environment is null.
fn spec_view(reader: Reader<'_>, job: &Job) -> view::JobSpec {
    let mut spec = job.spec.to_json();
    if let Some(env) = spec.get_mut("env").filter(|_| !reader.sees_data_of(&job.owner)) {
        *env = job.spec.env.iter().map(|(name, _)| serde_json::json!([name, null])).collect();
    }
    spec.into()
}

/// The result of the last finished attempt. Until one has finished, there are no exit fields.
pub(crate) fn result(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let job = job(request)?;
    let mut text = KeyValues::new()
        .line("state", job.state)
        .line("attempt", job.attempt)
        .optional_line("node", node_name(request.state, job))
        .optional_line("warning", warning(request.state, job))
        .line("owner", &job.owner);
    if let Some(exit) = &job.exit {
        text = text
            .line("exit", exit.how)
            .optional_line("memory-limit", exit.out_of_memory.then_some("reached"))
            .optional_line("oom-kills", nonzero(exit.oom_kills))
            .optional_line("leftover-processes", nonzero(exit.leftover_processes))
            .optional_line("cpu", is_measured(job, exit).then(|| duration::print(exit.cpu_ms)))
            .optional_line("memory-peak", Some(exit.memory_peak_bytes).filter(|bytes| *bytes > 0))
            .line("started", rfc3339(exit.started_ms))
            .line("ended", rfc3339(exit.ended_ms))
            .line("took", duration::print(exit.ended_ms.saturating_sub(exit.started_ms)))
            .line("out", exit.out_bytes)
            .line("err", exit.err_bytes)
            .optional_line("files-lost", message(request.reader(), job, exit.files_lost.as_deref()));
    }
    Ok(text.optional_line("error", message(request.reader(), job, job.error.as_deref())).print())
}

/// The `why` file. Its text also depends on the nodes and on other jobs.
pub(crate) fn why(request: &RequestContext<'_>) -> Result<String, Refusal> {
    if request.state.jobs.state_of(JobId(request.object)).is_some_and(JobState::is_final) {
        return Ok(String::new());
    }
    let (job, state) = (job(request)?, request.state);
    Ok(match job.state {
        JobState::Ready => state.explain_job(job),
        JobState::Pending if job.is_uncommitted() => {
            "its attempt has ended; waiting for the cluster to record the result\n".to_owned()
        }
        JobState::Pending if job.waits_for_slot() => {
            let limit = job.spec.extras.running_max.unwrap_or_default();
            format!("waiting for another member of its array to end: running-max={limit}\n")
        }
        JobState::Pending => {
            let dependencies = job.spec.after.iter().filter(|_| job.array.is_none());
            let unfinished = dependencies.filter(|id| state.jobs.get(**id).is_some_and(|job| !job.state.is_final()));
            let after: String = unfinished.map(|id| format!("waiting for job {id}\n")).collect();
            let time = job.not_before_ms.map(|ms| format!("waiting until {}\n", rfc3339(ms))).unwrap_or_default();
            let next_ms = job.next_run_ms();
            let runs = match state.blocking_run(job) {
                Some(last) => {
                    format!("the next run is due and will be created when job {last} has ended: overlap=no\n")
                }
                None => {
                    next_ms.map(|ms| format!("the next run will be created at {}\n", rfc3339(ms))).unwrap_or_default()
                }
            };
            let members =
                job.array.map(|members| format!("waiting for {} of its {} jobs\n", job.unmet_deps, members.count));
            let files = match job.awaits_files {
                true => format!("waiting for its files: jobs/{}/in is still open\n", job.input_holder()),
                false => String::new(),
            };
            files + &after + &time + &runs + &members.unwrap_or_default()
        }
        _ => String::new(),
    })
}

fn view(state: &State, reader: Reader<'_>, job: &Job) -> view::Job {
    let mut view = view_without_spec(state, reader, job);
    view.spec = spec_view(reader, job);
    view
}

/// The spec is slow to build, and `status` shows little of it.
fn view_without_spec(state: &State, reader: Reader<'_>, job: &Job) -> view::Job {
    let runs = job.runs.as_deref().filter(|_| !job.state.is_final());
    build!(view::Job {
        id: job.id.0,
        state: keyword(job.state),
        uncommitted: job.is_uncommitted(),
        ending: termination_reason(job).is_some(),
        node: owned(node_name(state, job)),
        attempt: job.attempt,
        pid: job.pid,
        adapter: owned(job.adapter.as_deref()),
        failures: job.failures,
        losses: job.losses,
        members: job.array.map(|members| members.count),
        member_of: job.array_parent().map(|parent| parent.0),
        index: job.index,
        members_failed: job.array.map(|members| members.failed),
        members_cancelled: job.array.map(|members| members.cancelled),
        waits_for: job.unmet_deps,
        not_before: job.not_before_ms.map(rfc3339),
        every: job.spec.schedule.as_ref().and_then(|schedule| schedule.every_text()),
        next_run: job.next_run_ms().map(rfc3339),
        runs: runs.map(|runs| runs.created),
        last_run: runs.and_then(|runs| runs.last).map(|last| last.0),
        run_of: job.run_of.map(|parent| parent.0),
        run_for: job.run_for_ms.map(rfc3339),
        input: input_view(state, job.id),
        kept_until: kept_until_ms(state, job).map(rfc3339),
        version: job.version,
        owner: job.owner.to_string(),
        created: rfc3339(job.created.millis()),
        changed: rfc3339(job.changed.millis()),
        error: owned(message(reader, job, job.error.as_deref())),
        route: job
            .rule
            .as_ref()
            .map(|rule| build!(view::JobRoute { line: rule.line.into(), text: rule.text.to_string() })),
        exit: exit_view(reader, job),
        warning: own_warning(state, job),
    })
}

/// Unknown for a member until its array has ended.
fn kept_until_ms(state: &State, job: &Job) -> Option<u64> {
    let expiring = match job.array_parent().filter(|_| job.expires_with_array) {
        Some(array) => state.jobs.summary(array)?,
        None => job.summary(),
    };
    expiring.state.is_final().then(|| expiring.changed.millis().saturating_add(job.spec.keep_ms))
}

fn input_view(state: &State, job: JobId) -> Option<view::JobInput> {
    let tail = state.jobs.input(job)?;
    Some(build!(view::JobInput { bytes: state.jobs.input_bytes(job), whole: tail.is_closed() }))
}

fn exit_view(reader: Reader<'_>, job: &Job) -> Option<view::JobExit> {
    let exit = job.exit.as_ref()?;
    Some(build!(view::JobExit {
        how: exit.how.to_string(),
        memory_limit_reached: exit.out_of_memory,
        oom_kills: exit.oom_kills,
        leftover_processes: exit.leftover_processes,
        cpu_ms: is_measured(job, exit).then_some(exit.cpu_ms),
        memory_peak: is_measured(job, exit).then_some(exit.memory_peak_bytes),
        started: rfc3339(exit.started_ms),
        ended: rfc3339(exit.ended_ms),
        out: exit.out_bytes,
        err: exit.err_bytes,
        files_lost: owned(message(reader, job, exit.files_lost.as_deref())),
    }))
}

/// The `members` file. It needs no evicted job's other fields.
pub(crate) fn members(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let state = request.state;
    let array = state.jobs.summary(JobId(request.object)).ok_or_else(gone)?;
    let mut table = Table::new(&["index", "id", "state", "attempt", "node", "results"]);
    for (index, id) in (0..).map_while(|index| Some((index, array.member(index)?))) {
        let mut cells = vec![index.to_string(), id.to_string()];
        match state.jobs.summary(id) {
            Some(member) => cells.extend(member_cells(state, member)),
            None => cells.extend(["deleted", "", "", ""].map(str::to_owned)),
        }
        table.row(cells);
    }
    Ok(table.print())
}

fn member_cells(state: &State, member: JobSummary) -> [String; 4] {
    let node = member.node.and_then(|id| state.nodes.get(id)).map_or("", |node| node.name.as_str());
    let results = match member.has_results() {
        true if state.has_lost_results(member) => "lost",
        true => "kept",
        false => "",
    };
    [member.state.to_string(), member.attempt.to_string(), node.to_owned(), results.to_owned()]
}

pub(crate) fn json(request: &RequestContext<'_>) -> Result<String, Refusal> {
    Ok(json::print_presorted(&view(request.state, request.reader(), job(request)?)))
}

pub(crate) static ALL_JSON: Listing = Listing {
    count: |state| state.jobs.count(),
    format: ListingFormat::Json(|state, reader, after| {
        Box::new(
            state.jobs.after(JobId(after)).map(move |job| (job.id.0, Element::new(reader, &view(state, reader, job)))),
        )
    }),
};

pub(crate) static LIST: Listing = Listing {
    count: |state| state.jobs.count(),
    format: ListingFormat::Columns(
        &["id", "state", "attempt", "node", "owner", "created", "command"],
        |state, _, after| Box::new(state.jobs.after(JobId(after)).map(|job| (job.id.0, cells(row(state, job))))),
    ),
};

fn row(state: &State, job: &Job) -> view::JobRow {
    build!(view::JobRow {
        id: job.id.0,
        state: keyword(job.state),
        attempt: job.attempt,
        node: owned(node_name(state, job)),
        owner: job.owner.to_string(),
        created: rfc3339(job.created.millis()),
        command: command(job),
    })
}

fn cells(row: view::JobRow) -> Vec<String> {
    vec![
        row.id.to_string(),
        row.state.as_str().to_owned(),
        row.attempt.to_string(),
        row.node.unwrap_or_default(),
        row.owner,
        row.created,
        row.command,
    ]
}
