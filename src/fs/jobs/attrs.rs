//! Parses the job attributes that are written to `jobs/new`.

use crate::engine::state::job::schedule::JobSchedule;
use crate::engine::state::job::spec::{parse_after, parse_env};
use crate::engine::state::vm::constraints::parse_labels;
use crate::engine::state::{Command, InputMode, Isolation, JobRequest, JobSpec, State, VmId};
use crate::fs::core::table::RequestContext;
use crate::fs::core::tree::OpenMode;
use crate::fs::core::verbs::Attributes;
use crate::text::{Attr, Refusal, attrs::shown, duration, name, size, time};

/// The attributes accepted by `new` and `explain`.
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

/// The usage text of `jobs/new`.
pub(crate) fn usage(_state: &State) -> String {
    let spec = JobSpec::default();
    let duration = duration::print;
    format!(
        "# Write attr=value here, one job per line; read its number back from the same open file.\n\
         # cmd=LINE         a command line for /bin/sh, as in cmd='sort | uniq -c'; or\n\
         # argv=WORDS       a program and its arguments, one per line, as in argv=\"ls\\n-l\"\n\
         # env=A=1          variables, one per line, as in env=\"A=1\\nB=two words\"; on a command line \
         env=$'A=1\\nB=two words'\n\
         # in=open          stdin is the data written to the job's file `in`, until it is closed or the verb go is \
         sent;\n\
         #                  files: a tar archive written to `in` is unpacked into the working directory;\n\
         #                  none: no input. Default: open if the number is read back, else none\n\
         # queue=QUEUE      the queue to wait in\n\
         # labels=A,B       labels for the rules in jobs/routes to match\n\
         # image=IMAGE      the image to run in; implies isolation=vm\n\
         # isolation=process  a sandboxed process on a node; vm: a dedicated VM; pool, shared\n\
         # vm=VM            run inside this existing VM, as in vm=web; implies isolation=shared\n\
         # cpus={}           1 to 64\n\
         # memory={}     4M to 1T, for all its processes together\n\
         # disk={}        1M to 4G, the size of the working directory\n\
         # output={}      how much of each of out and err is kept\n\
         # network={}      yes: use the node's network\n\
         # timeout=1h       how long an attempt may run; default: no limit\n\
         # grace={}        how long it may take to exit after SIGTERM\n\
         # deadline=TIME    when it must have ended: a time, or a duration from now\n\
         # at=TIME          the earliest start: a time, or a duration from now\n\
         # every=10m        repeat, with a new job for each run; or a cron expression with a time zone, as in\n\
         #                  every='30 2 * * 1-5 Europe/Berlin'; each run gets its due time in BLIXARD_DUE\n\
         # missed=once      for runs that could not start when they were due: once, all, or skip\n\
         # overlap=no       yes: a run may start before the previous one has ended\n\
         # count=N          an array of 1 to 1000 jobs, numbered from 0 in BLIXARD_INDEX, plus one parent job\n\
         # retries={}        how many times to retry after a failure\n\
         # backoff={}       the delay before the first retry; it doubles each time, up to 10m\n\
         # on-lost={}    if its node is lost: retry runs it again, so it may run twice; or fail\n\
         # after=3,7        start only after these jobs have ended; when={}: they must succeed; any-end: they need \
         not\n\
         # priority={}       0 to 9: the order among ready jobs\n\
         # keep={}          how long its result and output are kept\n\
         # need=A,B         run only on nodes that have all of these labels\n\
         # node=NODE        run only on this node; default: any\n\
         # id=KEY           idempotency key: repeating the write returns the first job's number\n",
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

/// Resolves a VM by id or name.
fn resolve_vm(state: &State, text: &str) -> Result<VmId, Refusal> {
    let numbered = text.parse().ok().map(VmId).filter(|id| state.vm(*id).is_some());
    let found = numbered.or_else(|| state.vm_named(text).map(|vm| vm.id));
    found.ok_or_else(|| Refusal::not_found(format!("vm '{}' was not found", shown(text))))
}

/// Parses one of two keywords as a boolean.
fn parse_flag(text: &str, yes: &str, no: &str) -> Result<bool, Refusal> {
    match text {
        text if text == yes => Ok(true),
        text if text == no => Ok(false),
        other => Err(Refusal::invalid(format!("invalid '{}': expected {yes} or {no}", shown(other)))),
    }
}

/// Parses `every=` and its related attributes.
fn schedule(attributes: &Attributes<'_>, now_ms: u64) -> Result<Option<Box<JobSchedule>>, Refusal> {
    let (missed, overlap) = (attributes.parsed("missed", str::parse)?, attributes.parsed("overlap", str::parse)?);
    let Some(every) = attributes.text("every") else {
        return match (missed, overlap) {
            (None, None) => Ok(None),
            _ => Err(Refusal::invalid("invalid job: missed= and overlap= require every=")),
        };
    };
    let (missed, overlap) = (missed.unwrap_or_default(), overlap.unwrap_or_default());
    JobSchedule::parse(attributes.text("at"), Some(every), missed, overlap, now_ms)
        .map(|schedule| schedule.map(Box::new))
}

/// Rejects a deadline in the past.
fn check_deadline(at_ms: u64, now_ms: u64) -> Result<u64, Refusal> {
    if at_ms > now_ms {
        return Ok(at_ms);
    }
    let (at, now) = (time::rfc3339(at_ms), time::rfc3339(now_ms));
    Err(Refusal::invalid(format!("invalid deadline {at}: it is in the past; the time is now {now}")))
}

/// The command, from either `cmd=` or `argv=`.
fn argv(attributes: &Attributes<'_>) -> Result<Box<[String]>, Refusal> {
    match (attributes.text("cmd"), attributes.text("argv")) {
        (Some(""), _) | (_, Some("")) | (None, None) => Err(Refusal::invalid(
            "invalid job: cmd= is missing, as in cmd='sort | uniq -c'; read jobs/new for its usage",
        )),
        (Some(_), Some(_)) => Err(Refusal::invalid("invalid job: give cmd= or argv=, not both")),
        (Some(line), None) => Ok(JobSpec::shell(line)),
        (None, Some(words)) => Ok(words.split('\n').map(str::to_owned).collect()),
    }
}

/// Parses a line written to `new`.
pub(crate) fn new(request: &RequestContext<'_>, attrs: &[Attr], mode: OpenMode) -> Result<Command, Refusal> {
    let job_request = parse_job_request(request, attrs, mode, "jobs/new")?;
    let key = attrs.iter().find(|attr| attr.key == "id").and_then(|attr| attr.value.clone());
    Ok(Command::JobNew { request: Box::new(job_request), key })
}

/// The context name of `explain`, which needs no command.
pub(super) const EXPLAIN: &str = "explain";

/// Parses the attributes of one line. `context` names the file or verb in error messages.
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
