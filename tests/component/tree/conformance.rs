//! Conformance: rules that hold for every file in the tree, whatever its contents.

use super::harness::{Cluster, read_all, resolve, write};
use blixard::fs::tree::{CreateKind, END_LINE_OFFSET, FileKind, Handle, OpenMode, QidPath, Stat, Tree};
use blixard::text::Code;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const READ: OpenMode = OpenMode { read: true, write: false, truncate: false, append: false, nonblock: true };
const WRITE: OpenMode = OpenMode { read: false, write: true, truncate: false, append: false, nonblock: true };

/// A cluster with one of everything: a named and an unnamed VM, a pool, an image, users, a hostdev and a node.
async fn populated() -> Cluster {
    let cluster = Cluster::new().await;
    cluster.create_vm("name=web image=tiny memory=64M").await;
    cluster.create_vm("image=tiny memory=64M").await;
    let ann = cluster.caller(1001);
    cluster.write_as(&ann, "vms/new", "image=tiny name=anns").await.unwrap();
    cluster.write("ipam/new", "name=lab network=10.50.0.0/24").await.unwrap();
    cluster.write("hostdevs/new", "name=stick node=alpha usb=10c4:ea60").await.unwrap();
    cluster
}

/// Every entry of the tree, with its path, its directory and its stat as root.
async fn stat_all() -> (Cluster, Vec<(String, QidPath, Stat)>) {
    let cluster = populated().await;
    let root = cluster.root();
    let found = cluster.all_entries();
    let stats = found.iter().map(|(path, dir, entry)| {
        let stat = cluster.server.stat(&root, entry.qid_path).unwrap();
        assert_eq!((stat.qid_path, stat.kind), (entry.qid_path, entry.kind), "{path}");
        (path.clone(), *dir, stat)
    });
    let stats = stats.collect();
    (cluster, stats)
}

fn name(path: &str) -> &str {
    path.rsplit('/').next().unwrap()
}

fn open(cluster: &Cluster, stat: &Stat, mode_flags: OpenMode) -> Arc<dyn Handle> {
    let opened = cluster.server.open(&cluster.root(), stat.qid_path, mode_flags).unwrap();
    // A file that is replaced as a whole is seekable for its writer, so that cp can skip holes.
    let name = cluster.server.name(&cluster.root(), stat.qid_path).unwrap();
    let is_replaced = mode_flags.write && ["disk", "efivars", "tpm"].contains(&name.as_str());
    assert_eq!(opened.stream, stat.kind == FileKind::Stream && !is_replaced);
    opened.handle
}

#[tokio::test(flavor = "multi_thread")]
async fn qids_are_unique_and_walk_agrees_with_readdir() {
    let (cluster, all) = stat_all().await;
    let root = cluster.root();
    let qids: BTreeMap<u64, &str> = all.iter().map(|(path, _, stat)| (stat.qid_path.0, path.as_str())).collect();
    assert_eq!(qids.len(), all.len(), "qid paths are unique");
    assert!(!qids.contains_key(&QidPath::ROOT.0) && !qids.contains_key(&0));
    for (path, dir, stat) in &all {
        assert_eq!(cluster.server.walk(&root, *dir, name(path)).unwrap(), stat.qid_path, "{path}");
        assert_eq!(cluster.server.walk(&root, stat.qid_path, "..").unwrap(), *dir, "{path}");
        let below = cluster.server.walk(&root, stat.qid_path, "no-such").unwrap_err();
        let expected = if stat.kind == FileKind::Directory { Code::NotFound } else { Code::NotDirectory };
        assert_eq!(below.code, expected, "{path}: {below}");
    }
    assert_eq!(cluster.server.walk(&root, QidPath::ROOT, "..").unwrap(), QidPath::ROOT);
    for file in
        ["/README", "/vms/1/ctl", "/vms/1/status", "/vms/new", "/vms/web", "/nodes/alpha/status", "/ipam/lab/leases"]
    {
        assert!(all.iter().any(|(path, ..)| path == file), "{file} is missing");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn regular_files_have_exact_sizes_and_read_at_any_offset() {
    let (cluster, all) = stat_all().await;
    // `/clock` changes with every read.
    let is_stable = |(path, _, stat): &&(String, QidPath, Stat)| stat.kind == FileKind::File && path != "/clock";
    for (path, _, stat) in all.iter().filter(is_stable) {
        let handle = open(&cluster, stat, READ);
        let text = read_all(&*handle).await.unwrap();
        assert_eq!(text.len() as u64, stat.size, "{path}");
        assert!(text.is_empty() || text.ends_with(b"\n"), "{path} ends with a newline");
        assert!(std::str::from_utf8(&text).unwrap().chars().all(|c| c == '\n' || !c.is_control()), "{path}");
        let at = |offset: u64, count: usize| resolve(handle.read(offset, count));
        assert_eq!(at(0, usize::MAX).await.unwrap(), text, "{path} again");
        for offset in [1, text.len() / 2, text.len().saturating_sub(1)].into_iter().filter(|o| *o < text.len()) {
            assert_eq!(at(offset as u64, 7).await.unwrap(), text[offset..text.len().min(offset + 7)], "{path}");
        }
        for beyond in [text.len() as u64, text.len() as u64 + 1, u64::MAX] {
            assert!(at(beyond, 10).await.unwrap().is_empty(), "{path} at {beyond}");
        }
        assert!(at(0, 0).await.unwrap().is_empty());
        // An open whose first read is in the middle, as with tail and dd.
        let handle = open(&cluster, stat, READ);
        let rest = resolve(handle.read(text.len() as u64 / 2, usize::MAX)).await.unwrap();
        assert_eq!(rest, text[text.len() / 2..], "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_have_size_zero_and_end_when_nonblocking() {
    let (cluster, all) = stat_all().await;
    for (path, _, stat) in all.iter().filter(|(.., stat)| stat.kind == FileKind::Stream) {
        assert_eq!(stat.size, 0, "{path}");
        read_all(&*open(&cluster, stat, READ)).await.unwrap_or_else(|refusal| panic!("{path}: {refusal}"));
    }
}

/// For every user, a file can be opened for writing exactly if its mode bits allow it.
#[tokio::test(flavor = "multi_thread")]
async fn mode_bits_match_the_actual_access() {
    let (cluster, all) = stat_all().await;
    cluster.write("ctl", "set private=no").await.unwrap();
    let mut writable_by: BTreeMap<u32, BTreeSet<&str>> = BTreeMap::new();
    for uid in [0, 1001, 1002, 4_000_000_000] {
        let caller = cluster.caller(uid);
        for (path, _, stat) in all.iter().filter(|(.., stat)| matches!(stat.kind, FileKind::File | FileKind::Stream)) {
            let mode = cluster.server.stat(&caller, stat.qid_path).unwrap().mode;
            assert_eq!(mode & 0o111, 0, "{path}");
            // Files with the whole state are for admins only, and a disk is for users who may control its VM. All other
            // files are world-readable.
            let is_private = path == "/backup"
                || ["/work", "/disk", "/efivars", "/tpm", "/lost", "/leaks"].iter().any(|name| path.ends_with(name));
            let is_private = is_private || path == "/jobs/evicted";
            let is_private = is_private || path.ends_with("/recovery") || path.ends_with("/source");
            let is_private = is_private || path.ends_with("/data") || path.ends_with("/userdata");
            let is_own = uid == 1001
                && ["/vms/3/disk", "/vms/3/efivars", "/vms/3/tpm", "/vms/3/lost", "/vms/3/userdata"]
                    .contains(&path.as_str());
            let readable = if uid == 0 || !is_private || is_own { 0o444 } else { 0 };
            assert_eq!(mode & 0o444, readable, "{path} for {uid}");
            assert_eq!(cluster.server.open(&caller, stat.qid_path, READ).is_ok(), readable != 0, "{path} for {uid}");
            let opened = cluster.server.open(&caller, stat.qid_path, WRITE);
            let truncated = cluster.server.truncate(&caller, stat.qid_path, 0);
            assert_eq!(opened.is_ok(), mode & 0o222 == 0o222, "{path} for {uid}");
            assert_eq!(truncated.is_ok(), opened.is_ok(), "{path} for {uid}");
            if let Some(refusal) = opened.err() {
                assert_eq!(refusal.code, Code::Denied, "{path} for {uid}: {refusal}");
                assert!(refusal.message.contains("permission"), "{refusal}");
            } else {
                writable_by.entry(uid).or_default().insert(path);
            }
        }
    }
    let writable = |uid: u32| writable_by.get(&uid).cloned().unwrap_or_default();
    assert!(
        writable(0).contains("/vms/1/ctl")
            && writable(0).contains("/vms/3/ctl")
            && writable(0).contains("/nodes/alpha/ctl")
    );
    assert!(writable(1001).contains("/vms/3/ctl") && writable(1001).contains("/vms/new"));
    assert!(!writable(1001).contains("/vms/1/ctl") && !writable(1001).contains("/ipam/new"));
    // A viewer or unknown user can only write stream positions, queries and requests for their own credentials.
    for uid in [1002, 4_000_000_000] {
        assert!(
            writable(uid).iter().all(|path| ["events", "log", "login", "tokens", "select"].contains(&name(path))
                || *path == "/jobs/ctl"
                || path.starts_with("/history/query")),
            "{uid}: {:?}",
            writable(uid)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn open_mode_is_enforced() {
    let (cluster, all) = stat_all().await;
    for (path, _, stat) in all.iter().filter(|(.., stat)| matches!(stat.kind, FileKind::File | FileKind::Stream)) {
        let refusal = write(&*open(&cluster, stat, READ), "start").await.unwrap_err();
        assert_eq!(refusal.code, Code::BadFile, "{path}: {refusal}");
        if stat.mode & 0o222 != 0 {
            let refusal = resolve(open(&cluster, stat, WRITE).read(0, 10)).await.unwrap_err();
            assert_eq!(refusal.code, Code::BadFile, "{path}: {refusal}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_text_file_rejects_garbage_and_records_it_in_err() {
    let (cluster, all) = stat_all().await;
    let writable = |stat: &Stat| matches!(stat.kind, FileKind::File | FileKind::Stream) && stat.mode & 0o222 != 0;
    let mut files = 0;
    for (path, _, stat) in
        all.iter().filter(|(path, _, stat)| writable(stat) && !["console", "vnc"].contains(&name(path)))
    {
        for garbage in [&b"\0\0\0"[..], b"\xff\xfe!", b"}{ \" $(reboot)", b"='", &[b'x'; 70_000]] {
            let file = open(&cluster, stat, WRITE);
            let refusal = match write(&*file, garbage).await {
                // A file that only answers questions checks a line when it ends.
                Ok(_) => resolve(file.write(END_LINE_OFFSET, bytes::Bytes::new())).await.expect_err(path),
                Err(refusal) => refusal,
            };
            assert!(matches!(refusal.code, Code::Invalid | Code::TooLong), "{path}: {refusal}");
            assert!(refusal.message.len() < 1_000, "{path}: {refusal}");
            let errors = cluster.read("err").await;
            assert!(errors.lines().last().unwrap().ends_with(&refusal.message), "{path}: {errors}");
        }
        files += 1;
    }
    assert!(files > 10, "{files}");
}

#[tokio::test(flavor = "multi_thread")]
async fn create_link_rename_and_unlink_are_rejected() {
    let (cluster, all) = stat_all().await;
    let root = cluster.root();
    for (path, dir, stat) in &all {
        for creation in [
            CreateKind::File,
            CreateKind::Directory,
            CreateKind::Link,
            CreateKind::Special,
            CreateKind::Rename,
            CreateKind::Attributes,
        ] {
            let refusal = cluster.server.refuse_create(&root, *dir, name(path), creation);
            assert_eq!(refusal.code, Code::NotPermitted);
            assert!(refusal.message.contains("permission"), "{refusal}");
        }
        if stat.kind != FileKind::Directory {
            let refusal = resolve(cluster.server.remove(&root, *dir, name(path), false)).await.unwrap_err();
            assert_eq!(refusal.code, Code::NotPermitted, "{path}: {refusal}");
            assert!(refusal.message.contains("permission"), "{path}: {refusal}");
            if stat.kind == FileKind::Link {
                // rmdir of a name deletes its object.
                continue;
            }
            let refusal = resolve(cluster.server.remove(&root, *dir, name(path), true)).await.unwrap_err();
            assert_eq!(refusal.code, Code::NotDirectory, "{path}: {refusal}");
            assert!(refusal.message.contains("not a directory"), "{path}: {refusal}");
        } else {
            let refusal = resolve(cluster.server.remove(&root, *dir, name(path), false)).await.unwrap_err();
            assert!(matches!(refusal.code, Code::IsDirectory), "{path}: {refusal}");
        }
    }
    assert_eq!(cluster.all_entries().len(), all.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn readme_lists_every_file_and_every_ctl_has_usage() {
    let (cluster, all) = stat_all().await;
    let readme = cluster.read("README").await;
    for (path, _, stat) in all.iter().filter(|(.., stat)| matches!(stat.kind, FileKind::File | FileKind::Stream)) {
        let line = |l: &str| l.split(' ').next().is_some_and(|word| word.ends_with(&format!("/{}", name(path))));
        assert!(readme.lines().any(line), "README does not have {path}");
        if ["ctl", "new"].contains(&name(path)) {
            let usage = String::from_utf8(read_all(&*open(&cluster, stat, READ)).await.unwrap()).unwrap();
            assert!(usage.starts_with("# ") && usage.lines().count() > 1, "{path}: {usage}");
        }
    }
    let too_wide: Vec<_> = readme.lines().filter(|line| line.chars().count() > 100).collect();
    assert!(too_wide.is_empty(), "these lines do not fit a terminal: {too_wide:#?}");
}
