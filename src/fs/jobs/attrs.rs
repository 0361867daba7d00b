//! The attributes of a job: what `new` takes.

use crate::engine::state::job::schedule::JobSchedule;
use crate::engine::state::job::spec::{parse_after, parse_env};
use crate::engine::state::vm::constraints::parse_labels;
use crate::engine::state::{Command, InputMode, Isolation, JobRequest, JobSpec, State, VmId};
use crate::fs::core::table::RequestContext;
use crate::fs::core::tree::OpenMode;
use crate::fs::core::verbs::Attributes;
use crate::text::{Attr, Refusal, attrs::shown, duration, name, size, time};

/// What `new` takes, and `explain`.
pub(crate) const ATTRIBUTES: &[&str] = &[
    "cmd",
    "argv",
    "env",
    "queue",
    "labels",
    "image",
    "isolation",
    "vm",
    "in",
    "cpus",
    "memory",
    "disk",
    "output",
    "network",
    "timeout",
    "grace",
    "deadline",
    "at",
    "every",
    "missed",
    "overlap",
    "count",
    "retries",
    "backoff",
    "on-lost",
    "after",
    "when",
    "priority",
    "keep",
    "need",
    "node",
    "id",
];

/// What reading `jobs/new` shows.
pub(crate) fn usage(_state: &State) -> String {
    let spec = JobSpec::default();
    let duration = duration::print;
    format!(
        "# Write attr=value here, one job a line; read its number back on the same open file.\n\
         # cmd=LINE         a line for /bin/sh, as in cmd='sort | uniq -c'; or\n\
         # argv=WORDS       a program and its words, one a line, as in argv=\"ls\\n-l\"\n\
         # env=A=1          variables, one a line, as in env=\"A=1\\nB=two words\"; on a command line env=$'A=1\\nB=two words'\n\
         # in=open          it reads what is written to its file `in`, up to the close, or to the verb go;\n\
         #                  files: a tar archive is written there, of what is in its folder when it begins;\n\
         #                  none: nothing. Default: open if the number is read back, else none\n\
         # queue=QUEUE      in which it waits for its turn\n\
         # labels=A,B       for the routes, which see them: jobs/routes\n\
         # image=IMAGE      what it runs in; then isolation=vm\n\
         # isolation=process  a process of a node, shut in; vm: a machine of its own; pool, shared\n\
         # vm=VM            inside this VM, beside what else runs there, as in vm=web; then isolation=shared\n\
         # cpus={}           1 to 64\n\
         # memory={}     4M to 1T, of all its processes together\n\
         # disk={}        1M to 4G, of the folder that it begins in\n\
         # output={}      what is kept of each of out and err\n\
         # network={}      yes: that of its node\n\
         # timeout=1h       how long an attempt may run; default: as long as it likes\n\
         # grace={}        how long it may take to end when it is told to\n\
         # deadline=TIME    when it must have ended: a time, or a duration from now\n\
         # at=TIME          not before: a time, or a duration from now\n\
         # every=10m        again and again, a job of its own each time; or a cron expression with a time zone, as in\n\
         #                  every='30 2 * * 1-5 Europe/Berlin'; BLIXARD_DUE tells each for what time it is\n\
         # missed=once      of runs that were due while nobody could begin them: once, all, or skip\n\
         # overlap=no       yes: a run may begin while the one before it is not over\n\
         # count=N          1 to 1000 of it, each with its number in BLIXARD_INDEX, from 0 on, and one job that stands for all\n\
         # retries={}        how often it is tried again after a failure\n\
         # backoff={}       the pause before the first retry; it doubles each time, up to 10m\n\
         # on-lost={}    when its node is lost: retry runs it once more, so that it may run twice; or fail\n\
         # after=3,7        only when these jobs have ended; when={}: with success; any-end: however\n\
         # priority={}       0 to 9: who goes first among those that are ready\n\
         # keep={}          how long its result and output stay\n\
         # need=A,B         only on nodes that have all of these labels\n\
         # node=NODE        only there; default: anywhere\n\
         # id=KEY           writing the same again gives the first one's number\n",
        spec.cpus,
        size::print(spec.memory_bytes),
        size::print(spec.disk_bytes),
        size::print(spec.output_bytes),
        if spec.network { "yes" } else { "no" },
        duration(spec.grace_ms),
        spec.retries,
        duration(spec.backoff_ms),
        spec.on_lost,
        spec.when,
        spec.priority,
        duration(spec.keep_ms),
    )
}

fn parse_name(text: &str) -> Result<String, Refusal> {
    name::check(text).map(|()| text.to_owned())
}

/// By its number or its name.
fn resolve_vm(state: &State, text: &str) -> Result<VmId, Refusal> {
    let numbered = text.parse().ok().map(VmId).filter(|id| state.vm(*id).is_some());
    let found = numbered.or_else(|| state.vm_named(text).map(|vm| vm.id));
    found.ok_or_else(|| Refusal::not_found(format!("vm '{}' was not found", shown(text))))
}

/// One of two words.
fn parse_flag(text: &str, yes: &str, no: &str) -> Result<bool, Refusal> {
    match text {
        text if text == yes => Ok(true),
        text if text == no => Ok(false),
        other => Err(Refusal::invalid(format!("invalid '{}': {yes} or {no} is allowed", shown(other)))),
    }
}

/// `every=` with what belongs to it.
fn schedule(attributes: &Attributes<'_>, now_ms: u64) -> Result<Option<Box<JobSchedule>>, Refusal> {
    let (missed, overlap) = (attributes.parsed("missed", str::parse)?, attributes.parsed("overlap", str::parse)?);
    let Some(every) = attributes.text("every") else {
        return match (missed, overlap) {
            (None, None) => Ok(None),
            _ => Err(Refusal::invalid("invalid job: missed= and overlap= belong to every=, which is missing")),
        };
    };
    let (missed, overlap) = (missed.unwrap_or_default(), overlap.unwrap_or_default());
    JobSchedule::parse(attributes.text("at"), Some(every), missed, overlap, now_ms)
        .map(|schedule| schedule.map(Box::new))
}

/// A deadline, which is no use when it has passed.
fn check_deadline(at_ms: u64, now_ms: u64) -> Result<u64, Refusal> {
    if at_ms > now_ms {
        return Ok(at_ms);
    }
    let (at, now) = (time::rfc3339(at_ms), time::rfc3339(now_ms));
    Err(Refusal::invalid(format!("invalid deadline {at}: it has passed, since it is {now}")))
}

/// A command, given as a line or as words.
fn argv(attributes: &Attributes<'_>) -> Result<Box<[String]>, Refusal> {
    match (attributes.text("cmd"), attributes.text("argv")) {
        (Some(""), _) | (_, Some("")) | (None, None) => Err(Refusal::invalid(
            "invalid job: cmd= is missing, as in cmd='sort | uniq -c'; reading jobs/new shows what it takes",
        )),
        (Some(_), Some(_)) => Err(Refusal::invalid("invalid job: cmd= and argv= are two commands; give one")),
        (Some(line), None) => Ok(JobSpec::shell(line)),
        (None, Some(words)) => Ok(words.split('\n').map(str::to_owned).collect()),
    }
}

/// A line of `new`.
pub(crate) fn new(request: &RequestContext<'_>, attrs: &[Attr], mode: OpenMode) -> Result<Command, Refusal> {
    let job_request = parse_job_request(request, attrs, mode, "jobs/new")?;
    let key = attrs.iter().find(|attr| attr.key == "id").and_then(|attr| attr.value.clone());
    Ok(Command::JobNew { request: Box::new(job_request), key })
}

/// Where no command is needed.
pub(super) const EXPLAIN: &str = "explain";

/// What a line asks for.
pub(crate) fn parse_job_request(
    request: &RequestContext<'_>,
    attrs: &[Attr],
    mode: OpenMode,
    context: &str,
) -> Result<JobRequest, Refusal> {
    let attributes = Attributes::new(attrs, ATTRIBUTES, context)?;
    let (default, now_ms) = (JobSpec::default(), request.server.now()?.millis());
    let parse_time = |text: &str| time::parse(text, now_ms);
    let schedule = schedule(&attributes, now_ms)?;
    let count = attributes.number("count")?;
    let is_single = schedule.is_none() && count.is_none();
    let spec = JobSpec {
        argv: if context == EXPLAIN { default.argv } else { argv(&attributes)? },
        env: attributes.parsed("env", parse_env)?.unwrap_or_default().into(),
        labels: attributes.parsed("labels", parse_labels)?.unwrap_or_default().into(),
        network: attributes.parsed("network", |text| parse_flag(text, "yes", "no"))?.unwrap_or(default.network),
        input: attributes.parsed("in", str::parse)?.unwrap_or(if mode.read && is_single {
            InputMode::Open
        } else {
            InputMode::None
        }),
        output_bytes: attributes.parsed("output", size::parse)?.unwrap_or(default.output_bytes),
        grace_ms: attributes.parsed("grace", duration::parse)?.unwrap_or(default.grace_ms),
        deadline_ms: attributes.parsed("deadline", |text| check_deadline(parse_time(text)?, now_ms))?,
        at_ms: if schedule.is_some() { None } else { attributes.parsed("at", parse_time)? },
        schedule,
        count,
        retries: attributes.number("retries")?.unwrap_or(default.retries),
        backoff_ms: attributes.parsed("backoff", duration::parse)?.unwrap_or(default.backoff_ms),
        on_lost: attributes.parsed("on-lost", str::parse)?.unwrap_or(default.on_lost),
        after: attributes.parsed("after", parse_after)?.unwrap_or_default().into(),
        when: attributes.parsed("when", str::parse)?.unwrap_or(default.when),
        priority: attributes.number("priority")?.unwrap_or(default.priority),
        keep_ms: attributes.parsed("keep", duration::parse)?.unwrap_or(default.keep_ms),
        need: attributes.parsed("need", parse_labels)?.unwrap_or_default().into(),
        node: attributes.parsed("node", parse_name)?.map(Into::into),
        vm: attributes.parsed("vm", |text| resolve_vm(request.state, text))?,
        ..default
    };
    let times = ["at", "deadline", "every", "missed", "overlap"].into_iter();
    let times: Vec<String> = times.filter_map(|key| Some(format!("{key}={}", attributes.text(key)?))).collect();
    Ok(JobRequest {
        input_given: attributes.text("in").is_some(),
        times: times.join(" "),
        queue: attributes.parsed("queue", parse_name)?,
        image: attributes.parsed("image", parse_name)?,
        isolation: attributes.parsed("isolation", str::parse)?.or(spec.vm.map(|_| Isolation::Shared)),
        cpus: attributes.number("cpus")?,
        memory_bytes: attributes.parsed("memory", size::parse)?,
        disk_bytes: attributes.parsed("disk", size::parse)?,
        timeout_ms: attributes.parsed("timeout", duration::parse)?,
        spec,
    })
}
