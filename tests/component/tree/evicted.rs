//! Jobs that have been evicted to the history database look and behave like resident ones.

use super::harness::{Cluster, blocks, read_all, read_next, resolve, write};
use blixard::engine::state::{Command, ExitKind, JobExit, JobId, JobReport, JobState, NodeId};
use blixard::fs::Server;
use blixard::fs::tree::{FileKind, OpenMode, Stat, Tree};
use blixard::text::Code;
use std::collections::BTreeMap;

const READ: OpenMode = OpenMode { read: true, write: false, truncate: false, append: false, nonblock: false };
const NONBLOCKING: OpenMode = OpenMode { nonblock: true, ..READ };
/// An admin, the owner, a viewer and a stranger.
const UIDS: [u32; 4] = [0, 1001, 1002, 4_000_000_000];

impl Cluster {
    async fn end_job(&self, id: u64, code: u8) {
        let exit = JobExit {
            how: ExitKind::Code(code),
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
        let (job, attempt) = (JobId(id), self.engine.state().jobs.get(JobId(id)).unwrap().attempt);
        for report in [JobReport::Started { pid: 7, adapter: "process".to_owned() }, JobReport::Ended { exit }] {
            self.report(Command::JobReport { job, attempt, report }).await;
        }
    }

    async fn evict(&self, count: usize) {
        self.write("ctl", "set resident-jobs=0").await.unwrap();
        // One entry evicts a limited number.
        let (evicted, mut before) = (|| self.engine.state().jobs.evicted_count(), None);
        while before.replace(evicted()) != Some(evicted()) {
            self.report(Command::JobsDue).await;
        }
        assert_eq!(evicted(), count);
    }

    /// A cached text would be served without the database.
    fn clear_cache(&mut self) {
        self.server = Server::new(self.engine.clone(), self.host.clone(), NodeId(1), "/nowhere".into());
    }

    fn state_of(&self, id: u64) -> Option<JobState> {
        self.engine.state().jobs.state_of(JobId(id))
    }

    /// The attributes and contents of everything in `jobs`, for each user.
    async fn observe(&mut self) -> BTreeMap<(String, u32), (Stat, Result<String, Code>)> {
        let mut seen = BTreeMap::new();
        for (path, _, entry) in self.all_entries().into_iter().filter(|(path, ..)| path.starts_with("/jobs/")) {
            let is_of_job = path.split('/').nth(2).is_some_and(|name| name.parse::<u64>().is_ok());
            if !is_of_job && !["/jobs/list", "/jobs/json"].contains(&&*path) {
                continue;
            }
            for uid in UIDS {
                let caller = self.caller(uid);
                self.clear_cache();
                let mut stat = resolve(self.server.exact_stat(&caller, entry.qid_path)).await.unwrap();
                // These have no record of their last change, so their time is that of an open.
                if stat.kind == FileKind::Stream || ["/members", "/why"].iter().any(|name| path.ends_with(name)) {
                    stat.mtime_ms = 0;
                }
                self.clear_cache();
                let text = match self.server.open(&caller, entry.qid_path, NONBLOCKING) {
                    Ok(opened) => Ok(String::from_utf8(read_all(&*opened.handle).await.unwrap()).unwrap()),
                    Err(refusal) => Err(refusal.code),
                };
                if let (FileKind::File, Ok(text)) = (stat.kind, &text) {
                    assert_eq!(stat.size, text.len() as u64, "{path}");
                }
                seen.insert((path.clone(), uid), (stat, text));
            }
        }
        seen
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_file_is_the_same_for_every_user_after_eviction() {
    let mut cluster = Cluster::new().await;
    let jobs = "cmd=true env=TOKEN=secret\ncmd='sleep 1000'\ncmd=false in=open\ncmd=cat in=open\ncmd=true count=2\n\
                cmd=true at=1h";
    cluster.write_as(&cluster.caller(1001), "jobs/new", jobs).await.unwrap();
    cluster.write("jobs/4/in", "some input").await.unwrap();
    for (id, code) in [(1, 0), (3, 1), (4, 2), (6, 0), (7, 0)] {
        cluster.end_job(id, code).await;
    }
    cluster.write("jobs/8/ctl", "cancel").await.unwrap();
    cluster.write("ctl", "set private=yes").await.unwrap();
    let before = cluster.observe().await;
    cluster.evict(7).await;
    let after = cluster.observe().await;
    assert!(before.keys().eq(after.keys()));
    for (file, seen) in &before {
        assert_eq!(&after[file], seen, "{file:?}");
    }
    let spec = |uid| after[&("/jobs/1/spec".to_owned(), uid)].1.clone().map(|spec| spec.contains("secret"));
    assert_eq!(UIDS.map(spec), [Ok(true), Ok(true), Ok(false), Err(Code::Denied)]);
    assert!(cluster.read("status").await.contains("\njobs 8\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn open_files_outlive_the_eviction_and_see_the_removal() {
    let cluster = Cluster::new().await;
    cluster.write("jobs/new", "cmd=false").await.unwrap();
    let open = |file: &str| cluster.open(&cluster.root(), &format!("jobs/1/{file}"), READ).unwrap().handle;
    let (state, wait, out) = (open("state"), open("wait"), open("out"));
    assert_eq!(read_next(&*state).await, "assigned\n");
    assert!(blocks(wait.read(0, 100)) && blocks(out.read(0, 100)));
    cluster.end_job(1, 1).await;
    cluster.evict(1).await;
    assert_eq!(read_next(&*state).await, "failed\n");
    assert_eq!(read_next(&*wait).await, "failed\n");
    assert_eq!(read_next(&*out).await, "out of attempt 1 of job 1\n");

    // The job is loaded at the first read, when it is newer than the open.
    let (events, result) = (open("events"), open("result"));
    cluster.write("jobs/1/ctl", "retry").await.unwrap();
    cluster.end_job(1, 0).await;
    cluster.evict(1).await;
    let history = read_next(&*events).await;
    resolve(cluster.server.remove(&cluster.root(), cluster.find("jobs").unwrap(), "1", true)).await.unwrap();
    let all = history + str::from_utf8(&read_all(&*events).await.unwrap()).unwrap();
    let words: Vec<&str> = all.lines().map(|line| line.split(' ').nth(3).unwrap()).collect();
    let expected = "created starting running failed ready starting running succeeded removed";
    assert_eq!(words.join(" "), expected, "{all}");
    assert_eq!(read_all(&*result).await.unwrap_err().code, Code::NotFound);
    assert_eq!(cluster.find("jobs/1").unwrap_err().code, Code::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn verbs_and_idempotency_keys_work_as_before() {
    let cluster = Cluster::new().await;
    cluster.write("jobs/new", "cmd=true id=first\ncmd=false").await.unwrap();
    cluster.end_job(1, 0).await;
    cluster.end_job(2, 1).await;
    let refused = [("1", "retry"), ("2", "retry version=1"), ("2", "cancel\nretry\nretry")];
    let refusals = async || {
        let mut refusals = Vec::new();
        for (id, text) in refused {
            let refusal = cluster.write(&format!("jobs/{id}/ctl"), text).await.unwrap_err();
            refusals.push((refusal.code, refusal.message));
        }
        refusals
    };
    let before = refusals().await;
    cluster.evict(2).await;
    assert_eq!(refusals().await, before);

    let new = cluster.open_rw("jobs/new");
    write(&*new, "cmd=true id=first").await.unwrap();
    assert_eq!(read_next(&*new).await, "1\n");
    cluster.write("jobs/2/ctl", "retry").await.unwrap();
    assert_eq!(cluster.state_of(2), Some(JobState::Assigned));
    cluster.write("jobs/1/ctl", "delete").await.unwrap();
    assert_eq!(cluster.state_of(1), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_starts_over_if_the_job_is_evicted_before_the_commit() {
    let cluster = Cluster::new().await;
    cluster.write("ctl", "set resident-jobs=0").await.unwrap();
    cluster.write("jobs/new", "cmd=false").await.unwrap();
    cluster.end_job(1, 1).await;
    assert!(cluster.engine.state().jobs.get(JobId(1)).is_some());
    // The first is queued first, and the second reads the state without waiting for it.
    let (_, retried) = tokio::join!(biased; cluster.report(Command::JobsDue), cluster.write("jobs/1/ctl", "retry"));
    retried.unwrap();
    assert_eq!(cluster.state_of(1), Some(JobState::Assigned));
}

#[tokio::test(flavor = "multi_thread")]
async fn long_listings_and_whole_arrays_are_read_in_batches() {
    let mut cluster = Cluster::new().await;
    for _ in 0..5 {
        cluster.write("jobs/new", "cmd=true count=1000 at=1h").await.unwrap();
    }
    // The parent of a cancelled array stays in memory, as does the whole third array.
    for parent in [1, 1_002, 3_004, 4_005] {
        cluster.write(&format!("jobs/{parent}/ctl"), "cancel").await.unwrap();
        // One entry tells the parent of only some of its members.
        while cluster.state_of(parent) != Some(JobState::Cancelled) {
            cluster.report(Command::JobsDue).await;
        }
    }
    let before = cluster.read("jobs/list").await;
    cluster.evict(4_000).await;
    cluster.clear_cache();
    assert!(cluster.read("jobs/list").await == before);
    let list = cluster.open(&cluster.root(), "jobs/list", READ).unwrap().handle;
    assert!(resolve(list.read(0, 1 << 20)).await.unwrap() == before, "one read of many pages");
    let names =
        cluster.list(cluster.find("jobs").unwrap()).into_iter().filter_map(|entry| entry.name.parse::<u64>().ok());
    assert!(names.eq(1..=5_005_u64));

    // More than a page of jobs is deleted under an open listing.
    assert_eq!(resolve(list.read(0, 1)).await.unwrap().len(), 1);
    cluster.write("jobs/1002/ctl", "delete").await.unwrap();
    let rest = resolve(list.read(1, 1 << 20)).await.unwrap();
    let rows = str::from_utf8(&rest).unwrap().lines().skip(1);
    let ids = rows.map(|row| row.split(' ').next().unwrap().parse::<u64>().unwrap());
    assert!(ids.eq((1..=1_002).chain(2_003..=5_005_u64)));

    cluster.write("jobs/1/ctl", "retry").await.unwrap();
    assert!((1..=1_001).all(|id| cluster.state_of(id) == Some(JobState::Pending)));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_file_for_workers_rejects_bad_requests() {
    let cluster = Cluster::new().await;
    let too_many = format!("seq=1 jobs={}1", "1,".repeat(256));
    for request in ["jobs=1", "seq=1", "seq=1 jobs=x", "seq=1 jobs=1\nseq=1 jobs=2", &too_many] {
        assert_eq!(cluster.write("jobs/evicted", request).await.unwrap_err().code, Code::Invalid, "{request}");
    }
}
