//! Cases for jobs: attribute values, lines, and writes to their files.

use super::Expected::{Accepted, Refused};
use super::{Case, Operation};
use blixard::text::Code::{self, Busy, Invalid, NotFound, Stale};

type Rows = &'static [(&'static str, Code, &'static str)];

const VALUES: Rows = &[
    ("id=''", Invalid, "1 to 128"),
    (r"id='a\nb'", Invalid, "1 to 128"),
    ("cpus=0", Invalid, "between 1 and 64"),
    ("cpus=65", Invalid, "between 1 and 64"),
    ("cpus=two", Invalid, "whole number"),
    ("cpus=-1", Invalid, "whole number"),
    ("memory=0", Invalid, "between 4M and 1T"),
    ("memory=2048", Invalid, "it has no unit; did you mean 2048M?"),
    ("memory=3M", Invalid, "between 4M and 1T"),
    ("memory=2T", Invalid, "between 4M and 1T"),
    ("memory=lots", Invalid, "memory"),
    ("disk=1K", Invalid, "between 1M and 4G"),
    ("disk=5G", Invalid, "between 1M and 4G"),
    ("output=1", Invalid, "between 1K and 16G"),
    ("output=17G", Invalid, "between 1K and 16G"),
    ("network=maybe", Invalid, "yes or no"),
    ("in=file", Invalid, "files"),
    ("timeout=0s", Invalid, "between 1ms and 30d"),
    ("timeout=31d", Invalid, "between 1ms and 30d"),
    ("timeout=soon", Invalid, "30s"),
    ("grace=11m", Invalid, "between 0s and 10m"),
    ("deadline=tomorrow", Invalid, "expected a time such as"),
    ("at=2h deadline=1h", Invalid, "it must be later than at="),
    ("at=25:00", Invalid, "expected a time such as"),
    ("at=1969-01-01T00:00:00Z", Invalid, "expected a time such as"),
    ("every=1ms", Invalid, "the minimum is 1s"),
    ("every=often", Invalid, "an interval such as 10m"),
    ("every='61 * * * *'", Invalid, "0 to 59"),
    ("every='0 3 * * * Europe/Nowhere'", Invalid, "Nowhere"),
    ("every=10m in=open", Invalid, "cannot be combined with in=open, after= or deadline="),
    ("every=10m missed=maybe", Invalid, "skip, once, all"),
    ("missed=all", Invalid, "require every="),
    ("retries=101", Invalid, "between 0 and 100"),
    ("retries=-1", Invalid, "whole number"),
    ("backoff=11m", Invalid, "between 0s and 10m"),
    ("on-lost=shrug", Invalid, "retry, fail"),
    ("after=x", Invalid, "expected job IDs"),
    ("after=0", Invalid, "expected job IDs"),
    ("after=1,,2", Invalid, "expected job IDs"),
    ("after=999999999", NotFound, "was not found"),
    ("when=ever", Invalid, "all-ok, any-end"),
    ("priority=10", Invalid, "between 0 and 9"),
    ("keep=366d", Invalid, "between 0s and 365d"),
    ("need=GPU", Invalid, "a-z"),
    ("node=NODE", Invalid, "NODE"),
    ("env=A", Invalid, "one NAME=VALUE per line"),
    ("env=1A=2", Invalid, "a variable name"),
    ("env=A/B=2", Invalid, "a variable name"),
    ("env=-A=2", Invalid, "a variable name"),
    ("env=BLIXARD_JOB=7", Invalid, "BLIXARD_"),
    ("argv=ls", Invalid, "not both"),
    ("queue=''", Invalid, "it is empty"),
    ("queue=BIG", Invalid, "must start with a lowercase letter"),
    ("queue=a/b", Invalid, "only lowercase letters"),
    ("labels=CI", Invalid, "as in ssd or rack:3"),
    ("image=NONE", Invalid, "must start with a lowercase letter"),
    ("image=''", Invalid, "it is empty"),
    ("isolation=jail", Invalid, "vm, pool, shared, process"),
    ("isolation=shared vm=999999999", NotFound, "was not found"),
    ("isolation=shared vm=x/y", NotFound, "was not found"),
    ("every=10m overlap=maybe", Invalid, "expected one of: no, yes"),
    ("overlap=yes", Invalid, "require every="),
    ("count=0", Invalid, "between 1 and 1000"),
    ("count=1000001", Invalid, "between 1 and 1000"),
    ("count=-1", Invalid, "whole number"),
    ("count=2 every=1h", Invalid, "cannot be combined with every="),
    ("running-max=2", Invalid, "add count="),
    ("adapter=none", Invalid, "--help, for the list"),
    ("colour=red", Invalid, "--help, for the list"),
    ("cpu=2", Invalid, "did you mean 'cpus'?"),
];

const LINES: Rows = &[
    ("cpus=1", Invalid, "cmd= is missing"),
    ("cmd=''", Invalid, "cmd= is missing"),
    ("argv=''", Invalid, "cmd= is missing"),
    ("cmd", Invalid, "value is missing"),
    ("cmd=true cmd=false", Invalid, "given twice"),
    ("cmd=\"true", Invalid, "not closed"),
    (r#"cmd="\q""#, Invalid, "escape"),
    ("cmd=true\ncmd=true cpus=0", Invalid, "line 2"),
    ("run", Invalid, "'run'"),
    ("\n", Invalid, "no attributes were given"),
];

/// For a job that waits for its start time and has no input.
const VERBS: Rows = &[
    ("start", Invalid, "expected one of: go, cancel, retry, delete"),
    ("cancle", Invalid, "did you mean 'cancel'?"),
    ("cancel now=1", Invalid, "'now'"),
    ("cancel version=99", Stale, "is now at version"),
    ("retry", Busy, "is pending"),
    ("delete", Busy, "cancel it first"),
    ("cancel\nfly", Invalid, "line 2"),
];

/// For the default queue.
const QUEUE: Rows = &[
    ("set", Invalid, "no attribute was given"),
    ("set running-max", Invalid, "a value is missing"),
    ("set running-max=0", Invalid, "or none"),
    ("set running-max=many", Invalid, "between 1 and 1000000"),
    ("set per-user-max=-1", Invalid, "between 1 and 1000000"),
    ("set per-second=1.5", Invalid, "between 1 and 10000"),
    ("set weight=0", Invalid, "between 1 and 1000"),
    ("set waiting-max=99999999999", Invalid, "between 1 and 1000000"),
    ("set wait=1", Invalid, "blixard write --wait"),
    ("set weight=2 weight=3", Invalid, "given twice"),
    ("stop", Invalid, "pause, resume, purge"),
    ("pause 10m", Invalid, "takes none"),
    ("resume\nset weight=0", Invalid, "nothing was done"),
];

const ROUTES: Rows = &[
    ("labels=ci", Invalid, "exactly one '->' between"),
    ("colour=red -> queue=ci", Invalid, "expected one of: user, queue"),
    ("labels>=ci -> queue=ci", Invalid, "can only be compared with '=' or '!='"),
    ("memory>=lots -> queue=ci", Invalid, "as 512M"),
    ("memory>=8192 -> reject=x", Invalid, "invalid memory>=8192: it has no unit; did you mean 8192M?"),
    ("labels=ci -> max-disk=512", Invalid, "column 14: invalid max-disk=512: it has no unit; did you mean 512M?"),
    ("cpus=two -> queue=ci", Invalid, "a positive integer"),
    ("labels=ci ->", Invalid, "it has no action"),
    ("labels=ci -> colour=red", Invalid, "expected one of: queue, isolation"),
    ("labels=ci -> queue=BIG", Invalid, "column 14"),
    ("labels=ci -> isolation=jail", Invalid, "vm, pool, shared, process"),
    ("labels=ci -> max-cpus=0", Invalid, "a positive integer"),
    ("labels=ci -> reject", Invalid, "as in reject="),
    ("labels=ci -> queue=ci\nlabels=x -> max-timeout=soon", Invalid, "line 2, column 13"),
];

pub fn cases() -> Vec<Case> {
    let refused = |path: &str, input: String, code, expected_text| {
        Case::new(Operation::Write, path, input, Refused(code, expected_text))
    };
    let values = VALUES
        .iter()
        .map(|(value, code, expected_text)| refused("jobs/new", format!("cmd=true {value}"), *code, expected_text));
    let rows = |path: &'static str, rows: Rows| {
        rows.iter().map(move |(input, code, expected_text)| refused(path, (*input).to_owned(), *code, expected_text))
    };
    let mut cases: Vec<Case> = values
        .chain(rows("jobs/new", LINES))
        .chain(rows("jobs/{job}/ctl", VERBS))
        .chain(rows("jobs/queues/default/ctl", QUEUE))
        .chain(rows("jobs/routes", ROUTES))
        .collect();
    cases.extend([
        refused("jobs/{job}/in", "more".to_owned(), Invalid, "in=open"),
        refused("jobs/new", format!("cmd='{}'", "x".repeat(16_400)), Invalid, "16384"),
        Case::new(Operation::Write, "jobs/{job}/ctl", "go", Accepted),
        Case::new(Operation::Rmdir, "jobs/{job}", "", Refused(Busy, "cancel it first")),
        Case::new(Operation::Read, "jobs/999999999/status", "", Refused(NotFound, "")).not_in_err_file(),
        Case::new(Operation::Mkdir, "jobs/mine", "", Refused(Code::NotPermitted, "write attributes to /jobs/new")),
        Case::new(Operation::Rm, "jobs/{job}/out", "", Refused(Code::NotPermitted, "belongs to its object")),
    ]);
    cases
}
