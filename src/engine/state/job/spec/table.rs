//! The table of job attributes.

use super::process::{DIRECTORY, USER, Words};
use super::secrets::SecretList;
use super::syntax::{Argv, Dependencies, Environment, ShellLine};
use super::{DependencyCondition, InputMode, JobRequest, JobSpec, OnLost};
use crate::attr_table::syntax::{Duration, Keyword, Name, Number, Printer, Repeated, Size, YesNo};
use crate::attr_table::{Attribute, Given, Optional, Resolved, Storage, bind, row};
use crate::job::BACKOFF_MAX_MS;
use crate::job::arrays::ARRAY_SIZE_RANGE;
use crate::labels::Labels;
use crate::network::ALLOW_RULES_MAX;
use crate::rules::{RULES_SAFE_DEFAULTS, RULES_SHARING, RULES_SWEEPS, RULES_VOLUME_LIFECYCLE};
use crate::vm::constraints::PRIORITY_MAX;
use crate::{Isolation, TreeAccess};
use blixard_text::time::rfc3339;
use serde_json::json;
use std::fmt;
use std::ops::RangeInclusive;

const DAY_MS: u64 = 86_400_000;

impl JobSpec {
    /// The bounds of `memory=`.
    pub const MEMORY_BYTES: RangeInclusive<u64> = 4 << 20..=1 << 40;
    /// The bounds of `disk=`.
    pub const DISK_BYTES: RangeInclusive<u64> = 1 << 20..=4 << 30;
}

/// A field of the spec that routes leave alone.
macro_rules! fixed {
    ($($field:ident).+, $syntax:expr) => {
        Storage::Fixed(bind!(JobSpec, $($field).+, $syntax))
    };
}

/// A field that routes can set. [`JobRequest`] has it too, and [`JobRequest::routed`] decides its value.
macro_rules! routable {
    ($field:ident, Optional($syntax:expr)) => {
        routable!(@ $field, Optional($syntax), $syntax)
    };
    ($field:ident, $syntax:expr) => {
        routable!(@ $field, $syntax, $syntax)
    };
    (@ $field:ident, $in_spec:expr, $in_request:expr) => {
        Storage::Routable {
            spec: bind!(JobSpec, $field, $in_spec),
            request: bind!(JobRequest, $field, Given($in_request)),
        }
    };
}

/// All attributes, in the order in which `spec` and the audit trail print them.
pub(super) const ROWS: &[Attribute<JobSpec, JobRequest>] = &[
    row(
        "cmd",
        fixed!(argv, ShellLine),
        "a command line for /bin/sh, as in cmd='sort | uniq -c'; this or argv= is required",
    )
    .without_json(),
    row("argv", fixed!(argv, Argv), r#"a program and its arguments, one per line, as in argv="ls\n-l""#)
        .without_default(),
    row(
        "env",
        fixed!(env, Environment),
        r#"one NAME=VALUE per line, as in env="A=1\nB=two words"; NAME:=VALUE takes all remaining lines"#,
    ),
    row("queue", routable!(queue, Name), "the queue to wait in"),
    row("labels", fixed!(labels, Labels), "labels for the rules in jobs/routes to match"),
    row("image", routable!(image, Optional(Name)), "the image to run in; implies isolation=vm"),
    row("vm", Storage::Fixed(&VM), "run inside this existing VM, as in vm=web; implies isolation=shared"),
    row(
        "isolation",
        routable!(isolation, Keyword(Isolation::WORDS)),
        "a dedicated VM, a warm VM, an existing VM or a sandboxed process",
    ),
    row("cpus", routable!(cpus, Number(1..=64)), "the CPUs that it needs"),
    row(
        "memory",
        routable!(memory_bytes, Size { range: JobSpec::MEMORY_BYTES, unit: 1 }),
        "the memory limit of all its processes together; in all sizes, G, GB and GiB alike are powers of 1,024",
    ),
    row(
        "disk",
        routable!(disk_bytes, Size { range: JobSpec::DISK_BYTES, unit: 1 }),
        "the size of the working directory",
    ),
    row(
        "output",
        fixed!(output_bytes, Size { range: 1 << 10..=16 << 30, unit: 1 }),
        "how much of each of out and err is kept, for each attempt; more than the default size fails the job, and more \
         than any other size is discarded",
    ),
    row("network", fixed!(network, YesNo), "whether it may use its node's network"),
    row(
        "in",
        fixed!(input, Keyword(InputMode::WORDS)),
        "open: stdin is the data written to `in`, until it is closed or the verb go is sent; files: a tar archive \
         (plain or compressed) written to `in` is unpacked into the working directory",
    )
    .default_text("open if a single job's number is read back, else none"),
    row("timeout", routable!(timeout_ms, Optional(Duration(1..=30 * DAY_MS))), "how long an attempt may run")
        .json_key("timeout_ms")
        .default_text("no limit; for a schedule, the interval or 1d, whichever is longer"),
    row("grace", fixed!(grace_ms, Duration(0..=600_000)), "how long it may take to exit after SIGTERM")
        .json_key("grace_ms"),
    row("deadline", Storage::Fixed(&DEADLINE), "when it must have ended: a time, or a duration from now"),
    row(
        "at",
        Storage::Fixed(&AT),
        "the earliest start: a time with a zone, as in at='2027-01-01 02:30 UTC', or a duration from now",
    ),
    row(
        "every",
        Storage::Fixed(&SCHEDULE),
        "repeat, with a new job for each run; a duration, or a cron expression as in every='30 2 * * 1-5 \
         Europe/Berlin'; cron without a zone is in UTC; each run gets its due time in BLIXARD_DUE",
    )
    .json_key("schedule"),
    row(
        "missed",
        Storage::External { form: "skip|once|all", is_settable: false },
        "with every=, for runs that could not start when they were due",
    )
    .default_text("once"),
    row(
        "overlap",
        Storage::External { form: "no|yes", is_settable: false },
        "with every=, whether a run may start before the previous one has ended",
    )
    .default_text("no"),
    row(
        "count",
        fixed!(count, Optional(Number(ARRAY_SIZE_RANGE))),
        "an array of jobs, numbered from 0 in BLIXARD_INDEX, plus one parent job",
    ),
    row("retries", fixed!(retries, Number(0..=100)), "how many times to retry after a failure"),
    row(
        "backoff",
        fixed!(backoff_ms, Duration(0..=BACKOFF_MAX_MS)),
        "the delay before the first retry; it doubles each time, up to the maximum",
    )
    .json_key("backoff_ms"),
    row(
        "on-lost",
        fixed!(on_lost, Keyword(OnLost::WORDS)),
        "if its node is lost: retry runs it again, so it may run twice",
    )
    .json_key("on_lost"),
    row("after", fixed!(after, Dependencies), "start only after these jobs have ended, as in after=3,7"),
    row("when", fixed!(when, Keyword(DependencyCondition::WORDS)), "whether the jobs in after= must succeed"),
    row("priority", fixed!(priority, Number(0..=PRIORITY_MAX)), "the order among ready jobs"),
    row("keep", fixed!(keep_ms, Duration(0..=365 * DAY_MS)), "how long its result and output are kept")
        .json_key("keep_ms")
        .default_text("7d; 1d for a schedule, and for a guest's job"),
    row("need", fixed!(need, Labels), "run only on nodes that have all of these labels"),
    row("node", fixed!(node, Optional(Name)), "run only on this node"),
    row(
        "secret",
        fixed!(secrets, SecretList),
        "put a secret's value in a variable, as in secret=TOKEN:token; with :file, the variable has the path of a file \
         with the value",
    )
    .json_key("secrets")
    .since(RULES_SHARING),
    row(
        "entrypoint",
        fixed!(extras.process.entry_point, Words),
        "replaces a container image's entry point and command",
    )
    .since(RULES_VOLUME_LIFECYCLE),
    row("user", fixed!(extras.process.user, USER), "replaces a container image's user").since(RULES_VOLUME_LIFECYCLE),
    row("workdir", fixed!(extras.process.dir, DIRECTORY), "replaces a container image's working directory")
        .since(RULES_VOLUME_LIFECYCLE),
    row(
        "tree",
        fixed!(tree, Optional(Keyword(TreeAccess::WORDS))),
        "what its guest may do in /n/blixard: manage itself, or also create VMs and jobs",
    )
    .since(RULES_VOLUME_LIFECYCLE)
    .default_text("none"),
    row(
        "egress",
        fixed!(extras.egress, Repeated { form: "NAME[:PORT]", limit: ALLOW_RULES_MAX }),
        "in place of network=yes: reach only this name, or *.NAME",
    )
    .since(RULES_VOLUME_LIFECYCLE),
    row(
        "running-max",
        fixed!(extras.running_max, Optional(Number(ARRAY_SIZE_RANGE))),
        "with count=, the most members that run at once",
    )
    .json_key("running_max")
    .since(RULES_SWEEPS)
    .default_text("no limit"),
    row(
        "input-id",
        Storage::External { form: "TEXT", is_settable: false },
        "identifies the input, as a checksum does; a repeated key with another value is refused",
    )
    .since(RULES_SAFE_DEFAULTS),
    row(
        "id",
        Storage::External { form: "KEY", is_settable: false },
        "idempotency key; repeating the write returns the first job's number",
    ),
];

const VM: Resolved<JobSpec> = Resolved {
    form: "VM",
    print: |spec, line| spec.vm.map_or(Ok(()), |vm| line.value(vm)),
    json: |spec| json!(spec.vm),
};

const DEADLINE: Resolved<JobSpec> = Resolved {
    form: "TIME",
    print: |spec, line| print_time(spec.deadline_ms, line),
    json: |spec| spec.deadline_ms.map(rfc3339).into(),
};

/// A schedule prints its own `at=`.
const AT: Resolved<JobSpec> = Resolved {
    form: "TIME",
    print: |spec, line| print_time(spec.at_ms.filter(|_| spec.schedule.is_none()), line),
    json: |spec| spec.at_ms.map(rfc3339).into(),
};

/// Shows `every=` together with `at=`, `missed=` and `overlap=`.
const SCHEDULE: Resolved<JobSpec> = Resolved {
    form: "INTERVAL",
    print: |spec, line| spec.schedule.as_ref().map_or(Ok(()), |schedule| line.words(format_args!("{schedule}"))),
    json: |spec| spec.schedule.as_ref().map(ToString::to_string).into(),
};

fn print_time(ms: Option<u64>, line: &mut Printer<'_>) -> fmt::Result {
    ms.map_or(Ok(()), |ms| line.value(rfc3339(ms)))
}
