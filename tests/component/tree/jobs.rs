//! A job's files that block, respond to a write, or are written in parts.

use super::harness::{Cluster, blocks, read_all, read_next, resolve, write};
use crate::support::wait::TEST_TIMEOUT;
use blixard::engine::state::rules::RULES_RISKS;
use blixard::engine::state::{Command, ExitKind, InputMode, JobExit, JobId, JobReport, JobState};
use blixard::fs::tree::{Caller, Handle, OpenMode, StreamRequest, Tree};
use blixard::text::Code;
use std::time::Duration;

const READ: OpenMode = OpenMode { read: true, write: false, truncate: false, append: false, nonblock: false };
const WRITE: OpenMode = OpenMode { read: false, write: true, truncate: true, append: false, nonblock: false };
const NONBLOCKING: OpenMode = OpenMode { nonblock: true, ..READ };

async fn text(handle: &dyn Handle) -> String {
    String::from_utf8(read_all(handle).await.unwrap()).unwrap()
}

async fn report(cluster: &Cluster, report: JobReport) {
    cluster.report(Command::JobReport { job: JobId(1), attempt: 1, report }).await;
}

fn ended(mode: ExitKind) -> JobReport {
    let exit = JobExit {
        how: mode,
        out_of_memory: false,
        cpu_ms: 1_500,
        memory_peak_bytes: 4_096,
        started_ms: 1_767_225_600_000,
        ended_ms: 1_767_225_602_500,
        out_bytes: 7,
        err_bytes: 0,
        files_lost: None,
        leftover_processes: 0,
        oom_kills: 0,
        limit: None,
    };
    JobReport::Ended { exit }
}

#[tokio::test(flavor = "multi_thread")]
async fn out_and_wait_block_unless_opened_nonblocking() {
    let cluster = Cluster::new().await;
    cluster.write("jobs/new", "cmd='echo hi'").await.unwrap();
    let root = cluster.caller(0);
    let open = |path: &str, mode| cluster.server.open(&root, cluster.find(path).unwrap(), mode).unwrap().handle;
    assert_eq!(text(&*open("jobs/1/out", NONBLOCKING)).await, "", "the job has not started");
    assert_eq!(text(&*open("jobs/1/wait", NONBLOCKING)).await, "");
    let (out, wait) = (open("jobs/1/out", READ), open("jobs/1/wait", READ));
    let mut reading = tokio::spawn(async move { (text(&*out).await, text(&*wait).await) });
    assert!(tokio::time::timeout(Duration::from_millis(50), &mut reading).await.is_err(), "the job has not started");
    report(&cluster, JobReport::Started { pid: 7, adapter: "process".to_owned() }).await;
    assert_eq!(text(&*open("jobs/1/out", NONBLOCKING)).await, "out of attempt 1 of job 1\n");
    report(&cluster, ended(ExitKind::Code(0))).await;
    let (out, wait) = tokio::time::timeout(TEST_TIMEOUT, reading).await.unwrap().unwrap();
    assert_eq!((&*out, &*wait), ("out of attempt 1 of job 1\n", "succeeded\n"));
    let result = cluster.read("jobs/1/result").await;
    let expected = "state succeeded\nattempt 1\nnode alpha\nowner root\nexit code 0\ncpu 1s500ms\nmemory-peak 4096\n\
                    started 2026-01-01T00:00:00.000Z\nended 2026-01-01T00:00:02.500Z\ntook 2s500ms\nout 7\nerr 0\n";
    assert_eq!(result, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_that_succeeds_although_processes_were_killed_has_a_warning() {
    let cluster = Cluster::new().await;
    cluster.write("jobs/new", "cmd='work & work &'").await.unwrap();
    report(&cluster, JobReport::Started { pid: 7, adapter: "process".to_owned() }).await;
    let JobReport::Ended { exit } = ended(ExitKind::Code(0)) else { panic!() };
    let exit = JobExit { leftover_processes: 2, out_of_memory: true, oom_kills: 1, ..exit };
    report(&cluster, JobReport::Ended { exit }).await;
    let result = cluster.read("jobs/1/result").await;
    assert!(
        result.starts_with("state succeeded\n") && result.contains("oom-kills 1\nleftover-processes 2\n"),
        "{result}"
    );
    let view: blixard::api::view::Job = serde_json::from_str(&cluster.read("jobs/1/json").await).unwrap();
    let warning = view.warning.unwrap();
    assert!(warning.contains("killed 2 processes") && warning.contains("limit killed 1 process"), "{warning}");
    assert!(result.contains(&format!("warning {warning}\n")), "{result}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_read_of_new_returns_the_writes_response() {
    let cluster = Cluster::new().await;
    let new = cluster.open_rw("jobs/new");
    let both = |line: &'static str| (new.write(0, line.into()), tokio::spawn(resolve(new.read(0, 100))));
    // The state machine rejects the last line. The parser rejects the one before.
    for (line, number) in [("cmd=true\n", "1\n"), ("cmd=true\n", "2\n"), ("cnd=true\n", ""), ("cmd=true after=9\n", "")]
    {
        let (written, read) = both(line);
        assert_eq!(resolve(written).await.is_ok(), !number.is_empty(), "{line}");
        assert_eq!(read.await.unwrap().unwrap(), number, "{line}");
    }
    let (dropped, read) = both("cmd=true\n");
    drop(dropped);
    assert_eq!(read.await.unwrap().unwrap(), "", "a read does not wait for a cancelled write");
}

#[tokio::test(flavor = "multi_thread")]
async fn input_is_stored_and_ends_on_close() {
    let cluster = Cluster::new().await;
    cluster.write("jobs/new", "cmd=cat in=open").await.unwrap();
    let root = cluster.caller(0);
    let place = cluster.find("jobs/1/in").unwrap();
    let writer = cluster.server.open(&root, place, WRITE).unwrap().handle;
    for (offset, part) in [(0, "one "), (4, "two "), (0, "three")] {
        assert_eq!(resolve(writer.write(offset, part.into())).await.unwrap(), part.len());
    }
    let input = |cluster: &Cluster| cluster.engine.state().jobs.input(JobId(1)).cloned().unwrap();
    assert!(!input(&cluster).is_closed());
    assert_eq!(cluster.read("jobs/1/in").await, "one two three");
    // A reader's close does not end the input.
    drop(cluster.server.open(&root, place, READ).unwrap());
    drop(writer);
    let (stop, server) = (tokio_util::sync::CancellationToken::new(), cluster.server.clone());
    let close_task = tokio::spawn({
        let stop = stop.clone();
        async move { server.run_on_close(stop).await }
    });
    let mut changes = cluster.engine.changes();
    let closed =
        changes.wait_for(|_| cluster.engine.state().jobs.input(JobId(1)).is_some_and(|input| input.is_closed()));
    tokio::time::timeout(TEST_TIMEOUT, closed).await.unwrap().unwrap();
    let again = cluster.server.open(&root, place, WRITE).unwrap().handle;
    let refusal = resolve(again.write(0, "four".into())).await.unwrap_err();
    assert_eq!(refusal.message, "job 1 is busy: its input is already closed");
    stop.cancel();
    close_task.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn close_after_a_failed_write_does_not_end_the_input() {
    let cluster = Cluster::new().await;
    cluster.write("jobs/new", "cmd=cat in=open\ncmd=cat in=open\ncmd=cat in=open").await.unwrap();
    let open = |job: u64| {
        let place = cluster.find(&format!("jobs/{job}/in")).unwrap();
        cluster.server.open(&cluster.caller(0), place, WRITE).unwrap().handle
    };
    let (refused, dropped, whole) = (open(1), open(2), open(3));
    assert_eq!(resolve(refused.write(0, "begun".into())).await.unwrap(), 5);
    let refusal = resolve(refused.write(5, vec![0; 1 << 20].into())).await.unwrap_err();
    assert_eq!(refusal.code, blixard::text::Code::Invalid);
    drop(dropped.write(0, "nobody waits for the answer".into()));
    // Closes are processed in order, so once the last is visible, so are the others.
    drop(refused);
    drop(dropped);
    drop(whole);
    let (stop, server) = (tokio_util::sync::CancellationToken::new(), cluster.server.clone());
    let close_task = tokio::spawn({
        let stop = stop.clone();
        async move { server.run_on_close(stop).await }
    });
    let is_closed = |job| cluster.engine.state().jobs.input(JobId(job)).unwrap().is_closed();
    let mut changes = cluster.engine.changes();
    tokio::time::timeout(TEST_TIMEOUT, changes.wait_for(|_| is_closed(3))).await.unwrap().unwrap();
    assert!(!is_closed(1) && !is_closed(2));
    assert_eq!(cluster.read("jobs/1/in").await, "begun");
    stop.cancel();
    close_task.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn input_defaults_to_open_if_new_is_opened_read_write() {
    let cluster = Cluster::new().await;
    cluster.write("jobs/new", "cmd=cat").await.unwrap();
    let both = cluster.open_rw("jobs/new");
    write(&*both, "cmd=cat\ncmd=cat in=none").await.unwrap();
    assert_eq!(read_next(&*both).await, "2\n3\n");
    let reads = |id| cluster.engine.state().jobs.get(JobId(id)).unwrap().spec.input;
    assert_eq!([1, 2, 3].map(reads), [InputMode::None, InputMode::Open, InputMode::None]);
    cluster.write("jobs/2/ctl", "go").await.unwrap();
    assert!(cluster.engine.state().jobs.input(JobId(2)).unwrap().is_closed());
}

#[tokio::test(flavor = "multi_thread")]
async fn job_spec_round_trips() {
    let cluster = Cluster::new().await;
    let line = "cmd='it''s | a \"line\"\\nof two' env='A=1\\nB=two words' queue=default \
                labels=ci,nightly isolation=process cpus=2 memory=128M disk=32M output=1M network=yes \
                in=open timeout=1m grace=5s deadline=2030-01-01T00:00:00.000Z at=2029-01-01T00:00:00.000Z retries=3 \
                backoff=2s on-lost=fail after=1 when=any-end priority=7 keep=1h need=gpu,ssd node=beta";
    cluster.write("jobs/new", "cmd=true").await.unwrap();
    cluster.write("jobs/new", line).await.unwrap();
    let spec = cluster.read("jobs/2/spec").await;
    assert_eq!(spec, format!("{line}\n"));
    cluster.write("jobs/new", &spec).await.unwrap();
    cluster.write("jobs/new", "argv='ls\\n-l'").await.unwrap();
    assert_eq!(cluster.read("jobs/3/spec").await, spec);
    assert!(cluster.read("jobs/4/spec").await.starts_with("argv='ls\\n-l' queue=default isolation=process cpus=1 "));
    let json: serde_json::Value = serde_json::from_str(&cluster.read("jobs/json").await).unwrap();
    assert_eq!(
        (json[1]["spec"]["argv"][2].as_str(), json[1]["state"].as_str()),
        (Some("it's | a \"line\"\nof two"), Some("pending"))
    );
    assert_eq!(cluster.read("jobs/2/why").await, "waiting for job 1\nwaiting until 2029-01-01T00:00:00.000Z\n");
    assert_eq!(cluster.engine.state().jobs.get(JobId(4)).unwrap().state, JobState::Assigned);
}

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Submits a job, and returns the `keep=` and the `timeout=` of the newest one.
async fn keep_and_timeout(cluster: &Cluster, attributes: &str) -> (u64, Option<u64>) {
    cluster.write("jobs/new", &format!("cmd=true {attributes}\n")).await.unwrap();
    let spec = cluster.engine.state().jobs.iter().next_back().unwrap().spec.clone();
    (spec.keep_ms, spec.timeout_ms)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_users_job_is_kept_for_a_week_and_a_schedule_has_a_timeout() {
    let cluster = Cluster::new().await;
    let routes = "labels=capped -> max-timeout=1h\nlabels=long -> default-timeout=2d\nlabels=roomy -> max-timeout=9d\n";
    cluster.write("jobs/routes", routes).await.unwrap();
    let cases = [
        ("", 7 * DAY_MS, None),
        ("id=k", 7 * DAY_MS, None),
        ("count=2", 7 * DAY_MS, None),
        ("keep=1d", DAY_MS, None),
        ("every=1m", DAY_MS, Some(DAY_MS)),
        ("every='0 2 * * 1,4'", DAY_MS, Some(3 * DAY_MS)),
        ("every=100d", DAY_MS, Some(30 * DAY_MS)),
        ("every=1m timeout=2d", DAY_MS, Some(2 * DAY_MS)),
        ("every=1m labels=capped", DAY_MS, Some(HOUR_MS)),
        ("every=1m labels=long", DAY_MS, Some(2 * DAY_MS)),
        ("every=1m labels=roomy", DAY_MS, Some(DAY_MS)),
    ];
    for (attributes, keep_ms, timeout_ms) in cases {
        assert_eq!(keep_and_timeout(&cluster, attributes).await, (keep_ms, timeout_ms), "{attributes}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_releases_rules_keep_their_decisions() {
    let cluster = Cluster::with_rules(RULES_RISKS).await;
    cluster.write("jobs/routes", "timeout>=1h -> reject=no\n").await.unwrap();
    assert_eq!(keep_and_timeout(&cluster, "every=1m").await, (DAY_MS, None));
    assert_eq!(keep_and_timeout(&cluster, "id=k").await, (DAY_MS, None));
    assert_eq!(keep_and_timeout(&cluster, "").await, (7 * DAY_MS, None));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_covers_the_input_but_not_the_nodes_defaults() {
    let cluster = Cluster::new().await;
    let submit = async |attributes: &str| {
        cluster.write("jobs/new", &format!("cmd=true {attributes}\n")).await.map_err(|refusal| refusal.code)
    };
    for _ in 0..2 {
        assert_eq!(submit("id=a in=files input-id=1").await, Ok(()));
    }
    assert_eq!(submit("id=a in=files input-id=2").await, Err(Code::Exists));
    assert_eq!(submit("id=b in=files input-id=").await, Err(Code::Invalid));
    // The last release stores this request for a line without keep= and input-id=.
    assert_eq!(submit("id=old in=files keep=1d").await, Ok(()));
    assert_eq!(submit("id=old in=files input-id=1").await, Ok(()));
    assert_eq!(cluster.engine.state().jobs.iter().count(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retired_risk_can_still_be_accepted() {
    let cluster = Cluster::new().await;
    cluster.write("risks", "accept name=route-evaded\n").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_can_be_replaced_appended_and_explained() {
    let cluster = Cluster::new().await;
    let root = cluster.root();
    let write_routes = async |mode: OpenMode, text: &str| {
        let opened = cluster.open(&root, "jobs/routes", mode).unwrap();
        write(&*opened.handle, text).await
    };
    let (replace, append_mode) = (WRITE, OpenMode { truncate: false, append: true, ..WRITE });
    write_routes(replace, "# who\nuser=ann -> reject='not on a Sunday'\n").await.unwrap();
    write_routes(append_mode, "memory>=4G -> queue=big max-memory=8G\n").await.unwrap();
    let both = "# who\nuser=ann -> reject='not on a Sunday'\nmemory>=4G -> queue=big max-memory=8G\n";
    assert_eq!(cluster.read("jobs/routes").await, both);
    assert_eq!(cluster.stat("jobs/routes").size, both.len() as u64);
    let refusal = write_routes(append_mode, "memory>=4G -> queue=big colour=red\n").await.unwrap_err();
    assert!(refusal.message.contains("line 1") && refusal.message.contains("colour"), "{refusal}");
    assert_eq!(cluster.read("jobs/routes").await, both, "a bad line changes nothing");
    let refusal = cluster.write_as(&cluster.caller(1001), "jobs/new", "cmd=true").await.unwrap_err();
    assert_eq!(refusal.message, "permission denied by line 2 of jobs/routes: not on a Sunday");
    let refusal = cluster.write("jobs/new", "cmd=true memory=9G").await.unwrap_err();
    assert!(refusal.message.contains("8G"), "{refusal}");
    cluster.write("jobs/new", "cmd=true memory=5G").await.unwrap();
    let status = cluster.read("jobs/1/status").await;
    assert!(status.contains("\nqueue big\n"), "{status}");
    assert!(status.contains("\nroute line 3: memory>=4G -> queue=big max-memory=8G\n"), "{status}");
    let ctl = cluster.open_rw("jobs/ctl");
    write(&*ctl, "explain memory=5G").await.unwrap();
    let explained = read_next(&*ctl).await;
    assert!(explained.contains("rule 3\n") && explained.contains("queue big\n"), "{explained}");
    // As with `cat` after `echo`, where each opens the file separately.
    let read = cluster.read("jobs/ctl").await;
    assert!(read.starts_with("# explain ") && read.ends_with(&format!("cat jobs/ctl\n{explained}")), "{read}");
    assert!(write(&*ctl, "explain colour=red").await.is_err());
    assert_eq!(read_next(&*ctl).await, "");
    // Later writes on the same open file append.
    let opened = cluster.open(&root, "jobs/routes", replace).unwrap();
    write(&*opened.handle, "-> queue=a\n").await.unwrap();
    write(&*opened.handle, "-> queue=b\n").await.unwrap();
    assert_eq!(cluster.read("jobs/routes").await, "-> queue=a\n-> queue=b\n");
    let refusal = cluster.write("jobs/new", "cmd=true image=tiny").await.unwrap_err();
    assert_eq!(
        refusal.message,
        "no capacity: no node of this cluster runs jobs with isolation=vm; isolation=process with adapter=process is \
         offered; nodes/NAME/status says what is missing"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn queues_are_a_subdirectory_of_jobs() {
    let cluster = Cluster::new().await;
    let names = |path: &str| -> Vec<String> {
        cluster.list(cluster.find(path).unwrap()).into_iter().map(|entry| entry.name).collect()
    };
    assert_eq!(names("jobs/queues"), ["list", "new", "json"]);
    cluster.write("jobs/new", "cmd=true queue=ci").await.unwrap();
    cluster.write("jobs/queues/new", "name=night running-max=2 weight=3").await.unwrap();
    assert_eq!(names("jobs/queues"), ["list", "new", "json", "ci", "night"]);
    assert!(names("jobs").contains(&"queues".to_owned()) && !names("").contains(&"queues".to_owned()));
    let status = cluster.read("jobs/queues/night/status").await;
    assert_eq!(status, "state open\nwaiting 0\nrunning 0\nrunning-max 2\nweight 3\nwaiting-max 100000\ndead 0\n");
    cluster.write("jobs/queues/night/ctl", "set allow-isolation=vm,pool").await.unwrap();
    let refusal = cluster.write("jobs/new", "cmd=true queue=night isolation=process").await.unwrap_err();
    assert!(refusal.message.contains("'night': it has allow-isolation=vm,pool"), "{refusal}");
    cluster.write("jobs/ctl", "explain queue=night isolation=process").await.unwrap();
    assert!(cluster.read("jobs/ctl").await.contains("\nrejected no permission for isolation=process"));
    assert_eq!(cluster.read("jobs/queues/night/dead").await, "id  owner  failures  ended  command\n");
    cluster.write("jobs/queues/night/ctl", "set allow-isolation=none running-max=none\npause").await.unwrap();
    assert!(
        cluster.read("jobs/queues/night/status").await.starts_with("state paused\nwaiting 0\nrunning 0\nweight 3\n")
    );
    assert_eq!(
        cluster.read("jobs/queues/list").await,
        "name   waiting  running\nci     0        1\nnight  0        0\n"
    );
    for (path, text, expected_text) in [
        ("jobs/queues/night/ctl", "set weight=0", "between 1 and 1000"),
        ("jobs/queues/night/ctl", "set running-max=lots", "or none"),
        ("jobs/queues/night/ctl", "set", "no attribute was given"),
        ("jobs/queues/night/ctl", "stop", "expected one of: set, pause, resume, purge, retry, delete"),
        ("jobs/queues/new", "weight=3", "name= is missing"),
        ("jobs/queues/new", "name=night", "already exists"),
        ("jobs/queues/new", "name=Night", "Night"),
        ("jobs/new", "cmd=true queue=Night", "Night"),
    ] {
        let refusal = cluster.write(path, text).await.unwrap_err();
        assert!(refusal.message.contains(expected_text), "{text}: {refusal}");
    }
    let root = cluster.root();
    let queues = cluster.find("jobs/queues").unwrap();
    assert_eq!(cluster.server.walk(&root, queues, "..").unwrap(), cluster.find("jobs").unwrap());
    assert_eq!(cluster.server.name(&root, queues).unwrap(), "queues");
    let refusal = cluster.write("jobs/queues/ci/ctl", "delete").await.unwrap_err();
    assert!(refusal.message.contains("it still has jobs (1,"), "{refusal}");
    cluster.write("jobs/queues/night/ctl", "delete").await.unwrap();
    assert_eq!(names("jobs/queues"), ["list", "new", "json", "ci"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn adapters_list_their_nodes_and_can_be_disabled() {
    let cluster = Cluster::new().await;
    let names = cluster.list(cluster.find("adapters").unwrap());
    assert_eq!(names.into_iter().map(|entry| entry.name).collect::<Vec<_>>(), ["list", "json", "process"]);
    cluster.write("jobs/new", "cmd=true").await.unwrap();
    report(&cluster, JobReport::Started { pid: 7, adapter: "process".to_owned() }).await;
    let status = cluster.read("adapters/process/status").await;
    assert_eq!(status, "name process\nenabled yes\nisolation process\nnodes alpha\nrunning 1\n");
    assert!(cluster.read("jobs/1/status").await.contains("\nadapter process\n"));
    cluster.write("adapters/process/ctl", "disable node=alpha").await.unwrap();
    assert!(cluster.read("adapters/process/status").await.contains("\ndisabled-on alpha\n"));
    cluster.write("adapters/process/ctl", "enable\ndisable").await.unwrap();
    assert_eq!(
        cluster.read("adapters/list").await,
        "name     enabled  running  nodes\nprocess  no       1        alpha\n"
    );
    let refusal = cluster.write("adapters/process/ctl", "enable node=alpha").await.unwrap_err();
    assert!(refusal.message.contains("disabled on all nodes"), "{refusal}");
    let broken = vec![("process".to_owned(), "no space left".to_owned())];
    cluster.report(Command::NodeAdapters { adapters: Vec::new(), broken }).await;
    let status = cluster.read("adapters/process/status").await;
    assert!(status.contains("\nbroken alpha since ") && status.ends_with("Z: no space left\n"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn out_fails_at_its_end_if_a_retry_follows() {
    let cluster = Cluster::new().await;
    cluster.write("jobs/new", "cmd=false retries=1 backoff=10m").await.unwrap();
    report(&cluster, JobReport::Started { pid: 7, adapter: "process".to_owned() }).await;
    let caller = Caller { dialect: "9P2000.L", from: "pid 1".to_owned(), ..cluster.root() };
    let open = |path: &str, mode| cluster.open(&caller, path, mode).unwrap().handle;
    let (out, first) = (open("jobs/1/out", READ), "out of attempt 1 of job 1\n");
    assert_eq!(read_next(&*out).await, first);
    assert!(blocks(out.read(0, 100)), "the attempt has no outcome yet");
    report(&cluster, ended(ExitKind::Code(1))).await;
    assert_eq!(read_all(&*out).await.unwrap_err().code, Code::Stale);
    assert_eq!(text(&*open("jobs/1/out", NONBLOCKING)).await, first);
    assert_eq!(text(&*open("jobs/1/attempts/1/out", READ)).await, first);

    cluster.write("jobs/1/ctl", "cancel").await.unwrap();
    assert_eq!(text(&*open("jobs/1/out", READ)).await, first);
    assert_eq!(read_all(&*out).await.unwrap_err().code, Code::Stale, "an open file keeps failing");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_arrays_output_only_grows() {
    let cluster = Cluster::new().await;
    cluster.write("jobs/new", "cmd=true count=2 retries=1").await.unwrap();
    let open = |mode| cluster.open(&cluster.root(), "jobs/1/out", mode).unwrap().handle;
    let report = |job, report| cluster.report(Command::JobReport { job: JobId(job), attempt: 1, report });
    report(2, JobReport::Started { pid: 7, adapter: "process".to_owned() }).await;
    report(3, ended(ExitKind::Code(0))).await;
    let out = open(READ);
    assert!(blocks(out.read(0, 100)), "the first member may yet be retried");
    assert_eq!(text(&*open(NONBLOCKING)).await, "");
    assert_eq!(StreamRequest::Size.measure(&*out).await, Ok(0));
    report(2, ended(ExitKind::Code(0))).await;
    assert_eq!(text(&*out).await, "out of attempt 1 of job 2\nout of attempt 1 of job 3\n");
    assert_eq!(StreamRequest::Size.measure(&*out).await, Ok(52));
    for (offset, expected) in [(46, "job 3\n"), (20, "job 2\n"), (52, "")] {
        assert_eq!(resolve(out.read(StreamRequest::At(offset).encode(), 100)).await.unwrap(), expected);
    }
    cluster.write("jobs/3/ctl", "delete").await.unwrap();
    assert_eq!(read_all(&*open(READ)).await.unwrap_err().code, Code::NotFound);
}
