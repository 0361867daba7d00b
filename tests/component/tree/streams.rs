//! Blocking and endless files: they wake on changes, resume at a requested position, and stop when dropped.

use super::harness::{Cluster, blocks, read_all, read_next, resolve, write};
use crate::support::wait::TEST_TIMEOUT;
use blixard::engine::log::worker_log::{FeedAssembler, FeedBatch, FeedLine};
use blixard::engine::state::{Command, VmId, VmReport};
use blixard::fs::tree::{Completion, Handle, OpenMode};
use bytes::Bytes;
use std::sync::Arc;

const BLOCKING: OpenMode = OpenMode { read: true, write: false, truncate: false, append: false, nonblock: false };

fn report(vm: u64, report: VmReport) -> Command {
    Command::VmReport { vm: VmId(vm), generation: 1, report }
}

/// Starts a read and checks that it blocks.
fn blocked_read(handle: &Arc<dyn Handle>) -> tokio::task::JoinHandle<String> {
    let Completion::Later(mut read) = handle.read(0, 1 << 16) else { panic!("the read did not block") };
    assert!(futures::FutureExt::now_or_never(&mut read).is_none(), "the read did not block");
    tokio::spawn(async move {
        let bytes = tokio::time::timeout(TEST_TIMEOUT, read).await.expect("the read did not wake").unwrap();
        String::from_utf8(bytes.to_vec()).unwrap()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_returns_the_settled_state_then_eof() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64M").await;
    assert_eq!(cluster.read("vms/1/wait").await, "defined\n");
    cluster.write("vms/1/ctl", "start").await.unwrap();
    let open = || cluster.open(&cluster.root(), "vms/1/wait", BLOCKING).unwrap().handle;
    let (first, second) = (open(), open());
    let (one, two) = (blocked_read(&first), blocked_read(&second));
    let also = blocked_read(&first);
    assert_eq!(cluster.read("vms/1/wait").await, "", "a nonblocking read returns nothing");
    cluster.report(report(1, VmReport::Started { pid: 7 })).await;
    assert_eq!(two.await.unwrap(), "running\n");
    let mut both = [one.await.unwrap(), also.await.unwrap()];
    both.sort();
    assert_eq!(both, ["", "running\n"], "two readers of one open share one line");
    assert_eq!(read_next(&*first).await, "", "end of file");
    cluster.write("vms/1/ctl", "stop").await.unwrap();
    let third = open();
    let stopped = blocked_read(&third);
    cluster.report(report(1, VmReport::Ended)).await;
    assert_eq!(stopped.await.unwrap(), "stopped\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_returns_when_the_vm_is_deleted() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64M").await;
    cluster.write("vms/1/ctl", "start").await.unwrap();
    cluster.report(report(1, VmReport::Started { pid: 7 })).await;
    cluster.write("vms/1/ctl", "kill").await.unwrap();
    let handle = cluster.open(&cluster.root(), "vms/1/wait", BLOCKING).unwrap().handle;
    let gone = blocked_read(&handle);
    cluster.engine.submit(blixard::engine::state::Principal::Agent, vec![report(1, VmReport::Ended)]).await.unwrap();
    let state = gone.await.unwrap();
    assert_eq!(state, "stopped\n");
    cluster.write("vms/1/ctl", "delete").await.unwrap();
    let handle = cluster.open(&cluster.root(), "vms/1/wait", BLOCKING).unwrap().handle;
    let gone = blocked_read(&handle);
    cluster.report(report(1, VmReport::Removed)).await;
    assert_eq!(gone.await.unwrap(), "deleted\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn events_arrive_live_with_their_sequence_number() {
    let cluster = Cluster::new().await;
    let handle = cluster.open(&cluster.root(), "events", BLOCKING).unwrap().handle;
    let event = blocked_read(&handle);
    cluster.create_vm("image=tiny memory=64M").await;
    let line = event.await.unwrap();
    let seq = cluster.engine.state().seq();
    assert!(line.starts_with(&format!("{seq} ")) && line.ends_with('\n') && line.contains("vms/1"), "{line}");
    // `vms/events` only has events of VMs.
    let vms = cluster.open(&cluster.root(), "vms/events", BLOCKING).unwrap().handle;
    let event = blocked_read(&vms);
    cluster.write("ipam/new", "name=lab network=10.50.0.0/24").await.unwrap();
    cluster.write("vms/1/ctl", "set cpus=2").await.unwrap();
    let line = event.await.unwrap();
    assert!(line.contains("vms/1") && line.lines().count() == 1, "{line}");
    assert!(read_next(&*handle).await.contains("lab"));
}

#[tokio::test(flavor = "multi_thread")]
async fn from_repositions_a_stream_under_a_blocked_reader() {
    let cluster = Cluster::new().await;
    let before = cluster.engine.state().seq();
    for _ in 0..3 {
        cluster.create_vm("image=tiny memory=64M").await;
    }
    for file in ["events", "vms/events"] {
        let handle = cluster.open_rw(file);
        let reader = blocked_read(&handle);
        write(&*handle, format!("from={}", before + 2)).await.unwrap();
        let text = reader.await.unwrap();
        let seqs: Vec<u64> = text.lines().map(|l| l.split(' ').next().unwrap().parse().unwrap()).collect();
        assert_eq!(seqs, [before + 2, before + 3], "{file}: {text}");
        assert!(blocks(handle.read(0, 100)), "then it blocks for new events");
        write(&*handle, format!("from={}\n", before + 3)).await.unwrap();
        assert_eq!(read_next(&*handle).await.lines().count(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_of_one_open_get_each_event_once() {
    let cluster = Cluster::new().await;
    let handle = cluster.open(&cluster.root(), "events", BLOCKING).unwrap().handle;
    let (sender, mut received) = tokio::sync::mpsc::unbounded_channel::<u64>();
    let reader = || {
        let (handle, sender) = (handle.clone(), sender.clone());
        tokio::spawn(async move {
            while !sender.is_closed() {
                for line in read_next(&*handle).await.lines() {
                    sender.send(line.split(' ').next().unwrap().parse().unwrap()).unwrap();
                }
            }
        })
    };
    let readers: Vec<_> = (0..4).map(|_| reader()).collect();
    let before = cluster.engine.state().seq();
    for _ in 0..50 {
        cluster.create_vm("image=tiny memory=64M").await;
    }
    let mut seqs = Vec::new();
    while !seqs.contains(&(before + 50)) {
        seqs.push(
            tokio::time::timeout(TEST_TIMEOUT, received.recv()).await.expect("the last event did not arrive").unwrap(),
        );
    }
    // A reader sends everything that it has read before it can be cancelled.
    for reader in readers {
        reader.abort();
        assert!(reader.await.unwrap_err().is_cancelled());
    }
    seqs.extend(std::iter::from_fn(|| received.try_recv().ok()));
    seqs.sort_unstable();
    assert_eq!(seqs, (before + 1..=before + 50).collect::<Vec<_>>(), "each event exactly once");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_reader_gets_a_gap_notice_and_a_resume_point() {
    let cluster = Cluster::new().await;
    let handle = cluster.open_rw("events");
    let create = "image=tiny memory=64M\n".repeat(2_500);
    for _ in 0..8 {
        write(&*cluster.open_rw("vms/new"), &create).await.unwrap();
    }
    let lost = String::from_utf8(read_all(&*handle).await.unwrap()).unwrap();
    assert!(lost.starts_with("# lost: ") && lost.lines().count() == 1, "{lost}");
    assert_eq!(read_next(&*handle).await, "", "then the end of the file");
    let from = lost.split("from=").nth(1).unwrap().split(|c: char| !c.is_ascii_digit()).next().unwrap();
    write(&*handle, format!("from={from}")).await.unwrap();
    assert!(read_next(&*handle).await.starts_with(&format!("{from} ")));
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_events_start_with_its_history() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64M name=web").await;
    cluster.create_vm("image=tiny memory=64M").await;
    cluster.write("vms/1/ctl", "start").await.unwrap();
    let past = cluster.read("vms/1/events").await;
    assert_eq!(past.lines().count(), 2, "{past}");
    assert!(past.lines().all(|l| l.contains("vms/1")), "{past}");
    let handle = cluster.open(&cluster.root(), "vms/1/events", BLOCKING).unwrap().handle;
    assert_eq!(read_next(&*handle).await, past);
    let live = blocked_read(&handle);
    cluster.report(report(1, VmReport::Started { pid: 7 })).await;
    assert!(live.await.unwrap().contains("vms/1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_log_has_accepted_and_rejected_commands() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64M name=web").await;
    cluster.write("vms/1/ctl", "pause").await.unwrap_err();
    let log = cluster.read("log").await;
    assert!(log.lines().any(|l| l.contains("vms/new name=web image=tiny")), "{log}");
    assert!(log.lines().any(|l| l.contains("vms/1 pause") && l.contains("result=Busy")), "{log}");
    let last = cluster.engine.state().seq();
    let handle = cluster.open_rw("log");
    write(&*handle, format!("from={last}")).await.unwrap();
    let text = String::from_utf8(read_all(&*handle).await.unwrap()).unwrap();
    assert!(text.starts_with(&format!("{last} ")) && text.lines().count() == 1, "{text}");
    // A new `from=` also returns the entries added since the open.
    cluster.write("vms/1/ctl", "set cpus=2").await.unwrap();
    write(&*handle, format!("from={}", last + 1)).await.unwrap();
    let text = String::from_utf8(read_all(&*handle).await.unwrap()).unwrap();
    assert!(text.contains("set cpus=2"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sync_is_a_barrier() {
    let cluster = Cluster::new().await;
    let before = cluster.engine.state().seq();
    let seq: u64 = cluster.read("sync").await.trim().parse().unwrap();
    assert!(seq >= before && cluster.engine.state().seq() >= seq);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_console_is_read_and_written_through_one_open() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64M").await;
    let handle = cluster.open_rw("vms/1/console");
    let reader = blocked_read(&handle);
    write(&*handle, "ls\n").await.unwrap();
    assert_eq!(cluster.host.console_input.lock().unwrap().try_recv().unwrap(), "ls\n");
    cluster.host.output.send(Bytes::from_static(b"bin etc\n")).unwrap();
    assert_eq!(reader.await.unwrap(), "bin etc\n");
    // Binary data passes through unchanged, and a short read loses nothing.
    cluster.host.output.send(Bytes::from_static(b"\xff\0\x1b[0m")).unwrap();
    assert_eq!(resolve(handle.read(0, 2)).await.unwrap(), &b"\xff\0"[..]);
    assert_eq!(resolve(handle.read(0, 100)).await.unwrap(), &b"\x1b[0m"[..]);
    // A cancelled read consumes nothing.
    drop(handle.read(0, 100));
    let Completion::Later(mut read) = handle.read(0, 100) else { panic!("the read did not block") };
    assert!(futures::FutureExt::now_or_never(&mut read).is_none());
    drop(read);
    cluster.host.output.send(Bytes::from_static(b"late\n")).unwrap();
    assert_eq!(read_next(&*handle).await, "late\n");
    assert_eq!(cluster.read("vms/1/log").await, "tiny: booting\ntiny: ready\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_at_the_end_of_a_console_log_sees_new_output() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64M").await;
    let mode = OpenMode { read: true, ..OpenMode::default() };
    let handle = cluster.open(&cluster.root(), "vms/1/log", mode).unwrap().handle;
    let initial = resolve(handle.read(0, 100)).await.unwrap();
    let end = initial.len() as u64;
    assert!(resolve(handle.read(end, 100)).await.unwrap().is_empty());
    *cluster.host.log.lock().unwrap() = [&initial[..], b"login: "].concat().into();
    assert_eq!(resolve(handle.read(end, 100)).await.unwrap(), "login: ");
    *cluster.host.log.lock().unwrap() = Bytes::from_static(b"what was left of it when it had become too long");
    assert!(resolve(handle.read(end + 7, 100)).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn console_reports_lost_output_to_a_slow_reader() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64M").await;
    let handle = cluster.open_rw("vms/1/console");
    write(&*handle, "\n").await.unwrap();
    for n in 0..40 {
        cluster.host.output.send(Bytes::from(format!("{n}\n"))).unwrap();
    }
    let text = read_next(&*handle).await;
    assert!(text.contains("# lost: ") && text.contains("/log"), "{text}");
}

/// Reads lines from a stream until the last one satisfies `enough`.
async fn lines_until(handle: &Arc<dyn Handle>, enough: impl Fn(&FeedLine) -> bool) -> Vec<FeedLine> {
    let (mut text, mut lines) = (String::new(), Vec::new());
    while !lines.last().is_some_and(&enough) {
        text += &read_next(&**handle).await;
        let (whole, rest) = text.rsplit_once('\n').unwrap_or(("", &text));
        lines.extend(whole.lines().map(|line| line.parse::<FeedLine>().unwrap()));
        text = rest.to_owned();
    }
    lines
}

// On a single thread a snapshot completes at once, so none is in progress when the log is read.
#[tokio::test]
async fn work_feed_sends_a_snapshot_in_parts_then_records() {
    let cluster = Cluster::new().await;
    for _ in 0..600 {
        cluster.create_vm("image=tiny memory=64M").await;
    }
    let work = || async {
        let both = OpenMode { write: true, ..BLOCKING };
        let handle = cluster.open(&cluster.root(), "nodes/alpha/work", both).unwrap().handle;
        write(&*handle, "from=1\n").await.unwrap();
        handle
    };
    let is_record = |line: &FeedLine| matches!(line, FeedLine::Record(_));
    let deadline = tokio::time::Instant::now() + TEST_TIMEOUT;
    while is_record(&lines_until(&work().await, |_| true).await[0]) {
        assert!(tokio::time::Instant::now() < deadline, "the log was not cut");
        cluster.engine.snapshot();
        cluster.create_vm("image=tiny memory=64M").await;
    }
    // Add a record after the newest snapshot.
    cluster.create_vm("image=tiny memory=64M").await;
    let mut lines = lines_until(&work().await, is_record).await;
    let at = lines.iter().position(is_record).unwrap();
    let records = lines.split_off(at);
    let mut gathering = FeedAssembler::default();
    assert!(lines.len() > 2, "{} parts", lines.len());
    assert!(
        lines.into_iter().fold(false, |_, line| gathering.push(line).unwrap()),
        "the last part completes the snapshot"
    );
    let FeedBatch::Snapshot(snapshot) = gathering.finish().unwrap() else { panic!("no snapshot") };
    assert!(matches!(&records[0], FeedLine::Record(record) if record.seq == snapshot.seq + 1));

    // A follower can read the first part to learn the snapshot's position, and resume from there.
    let follower = work().await;
    let Completion::Later(first) = follower.read(0, 1 << 16) else {
        panic!("the read should wait for the snapshot to load")
    };
    let first = String::from_utf8(first.await.unwrap().to_vec()).unwrap();
    assert_eq!(first.lines().count(), 1, "the first part comes alone");
    let Ok(FeedLine::Snapshot(seq, 1, ..)) = first.trim_end().parse() else { panic!("{first}") };
    write(&*follower, format!("from={}\n", seq + 1)).await.unwrap();
    let lines = lines_until(&follower, |_| true).await;
    assert!(matches!(&lines[0], FeedLine::Record(record) if record.seq == seq + 1));
}
