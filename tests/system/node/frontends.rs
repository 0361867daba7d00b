//! Properties of every file in the tree, checked over FUSE and 9P. Both frontends must show the same tree.

use super::bad_input::{FuseClient, NinePClient};
use super::fixture::{Node, simulated};
use crate::support::table::Client;
use blixard::engine::log::worker_log::FeedLine;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::Metadata;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A path relative to the mount, and its lstat result.
pub type TreeEntry = (PathBuf, Metadata);

/// Files whose contents depend on the time, the caller or earlier requests. The second list applies under `nodes/`.
const VOLATILE: &[&str] = &["clock", "me", "err", "errors", "log", "sync", "metrics"];
const VOLATILE_NODE_FILES: &[&str] = &["json", "local", "sessions", "stats", "status", "usage"];

/// A node with one of everything: a running VM, one never started, a deleted one, a pool, users and a hostdev.
pub fn populated_node() -> Node {
    let node = simulated();
    let id = node.new_vm("name=web image=tiny memory=64M").unwrap();
    node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(node.wait(id), "running");
    node.wait_line(&format!("vms/{id}/events"), "guest ready");
    node.new_vm("image=tiny memory=64M disk=1G grace=1m30s").unwrap();
    let gone = node.new_vm("image=tiny memory=64M").unwrap();
    node.delete(gone);
    node.write("ipam/new", "name=lab network=10.50.0.0/24").unwrap();
    node.write("users/new", "name=ann role=operator uid=54321\nname=vic role=viewer uid=54322").unwrap();
    let nodes: serde_json::Value =
        serde_json::from_slice(&std::fs::read(node.mount().join("nodes/json")).unwrap()).unwrap();
    let name = nodes[0]["name"].as_str().unwrap();
    node.write("hostdevs/new", &format!("name=stick node={name} usb=10c4:ea60 users=ann")).unwrap();
    node
}

fn find(mount: &Path, dir: &Path, found: &mut Vec<TreeEntry>) {
    for entry in std::fs::read_dir(mount.join(dir)).unwrap() {
        let entry = entry.unwrap();
        let path = dir.join(entry.file_name());
        let stat = std::fs::symlink_metadata(entry.path()).unwrap();
        assert_eq!(entry.ino(), stat.ino(), "{path:?}");
        assert_eq!(entry.file_type().unwrap(), stat.file_type(), "{path:?}");
        let is_directory = stat.is_dir();
        found.push((path.clone(), stat));
        if is_directory {
            find(mount, &path, found);
        }
    }
}

/// Every path under the mount, in find(1) order.
pub fn all_entries(node: &Node) -> Vec<TreeEntry> {
    let mut found = Vec::new();
    find(&node.mount(), Path::new(""), &mut found);
    assert!(found.len() > 60, "{found:#?}");
    found
}

fn files(found: Vec<TreeEntry>) -> impl Iterator<Item = TreeEntry> {
    found.into_iter().filter(|(_, stat)| stat.is_file())
}

pub fn is_volatile(path: &Path) -> bool {
    VOLATILE.iter().any(|name| path == Path::new(name))
        || path.starts_with("nodes") && VOLATILE_NODE_FILES.iter().any(|name| path.ends_with(name))
}

fn ninep(node: &Node) -> NinePClient {
    NinePClient::connect(&node.data().join("sock"))
}

fn name(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

/// Asserts that 9P and FUSE list the same names, types and inode numbers in a directory.
fn assert_same_listing(client: &mut NinePClient, found: &[TreeEntry], dir: &Path) {
    let kind = |stat: &Metadata| match stat.file_type() {
        t if t.is_dir() => 4,
        t if t.is_symlink() => 10,
        _ => 8,
    };
    let children = found.iter().filter(|(path, _)| path.parent() == Some(dir));
    let over_fuse: BTreeMap<_, _> = children
        .map(|(path, stat)| (path.file_name().unwrap().as_bytes().to_vec(), (stat.ino(), kind(stat))))
        .collect();
    // In one read, then an entry or two at a time.
    for count in [8_192, 96] {
        let listed = client.list(name(dir), count);
        let length = listed.len();
        let over_9p: BTreeMap<_, _> = listed.into_iter().map(|(path, kind, name)| (name, (path, kind))).collect();
        assert_eq!(over_9p.len(), length, "{dir:?}: duplicate name");
        assert_eq!(over_9p, over_fuse, "{dir:?} in chunks of {count}");
    }
}

/// A stream that has a size over FUSE only.
pub fn is_measured_stream(path: &Path) -> bool {
    let is_output = path.starts_with("jobs") && (path.ends_with("out") || path.ends_with("err"));
    is_output
        || ["denied", "requests", "disk", "tokens", "stats", "usage", "vm-usage"]
            .iter()
            .any(|name| path.ends_with(name))
        || ["backup", "log", "export"].map(Path::new).contains(&path)
}

#[test]
fn fuse_and_9p_list_and_stat_the_same_tree() {
    let node = populated_node();
    let (mut client, found) = (ninep(&node), all_entries(&node));
    assert_same_listing(&mut client, &found, Path::new(""));
    let mut seen = BTreeMap::new();
    for (path, stat) in &found {
        let over_9p = client.attributes(name(path));
        assert_eq!((over_9p.qid_path, over_9p.mode), (stat.ino(), stat.mode()), "{path:?}");
        assert_eq!(over_9p.links, stat.nlink(), "{path:?}");
        if stat.is_dir() {
            assert_same_listing(&mut client, &found, path);
        } else if is_measured_stream(path) {
            assert_eq!(over_9p.size, 0, "{path:?}");
        } else if !is_volatile(path) {
            assert_eq!(over_9p.size, stat.size(), "{path:?}");
        }
        // Inode numbers are unique, so `find` and `grep -r` visit each file once.
        assert_eq!(seen.insert(stat.ino(), path), None, "{path:?} has a duplicate inode number");
    }
    assert!(found.iter().any(|(path, stat)| path == Path::new("vms/web") && stat.is_symlink()));
    assert!(!found.iter().any(|(path, _)| path.starts_with("vms/3")), "a deleted vm is not listed");
}

#[test]
fn every_file_reads_the_same_by_any_method() {
    let node = populated_node();
    let (mut fuse, mut client) = (FuseClient(node.mount()), ninep(&node));
    for (path, stat) in files(all_entries(&node)) {
        let needs_another_state = path.ends_with("console") || path.ends_with("disk");
        let (over_fuse, over_9p) = (fuse.read(name(&path)), client.read(name(&path)));
        let Ok(text) = over_fuse else {
            // A stopped VM's console and a running VM's disk cannot be read. Both frontends return the same error.
            assert!(needs_another_state, "{path:?}: {over_fuse:?}");
            assert_eq!((over_fuse.unwrap_err().0, over_9p.unwrap_err().0), (16, 16), "{path:?}");
            continue;
        };
        // Each copy of the history database in a backup has a stamp of its own.
        if is_volatile(&path) || path == Path::new("backup") {
            continue;
        }
        assert_eq!(fuse.read(name(&path)).unwrap(), text, "{path:?} again");
        assert_eq!(over_9p.unwrap(), text, "{path:?} over 9P");
        if stat.size() == 0 || is_measured_stream(&path) {
            continue;
        }
        assert_eq!(stat.size(), text.len() as u64, "{path:?}");
        let file = std::fs::File::open(node.mount().join(&path)).unwrap();
        let mut forwards = Vec::new();
        let mut byte = [0];
        while file.read_at(&mut byte, forwards.len() as u64).unwrap() == 1 {
            forwards.push(byte[0]);
        }
        assert_eq!(forwards, text, "{path:?} byte by byte");
        assert_eq!(client.bytes_backwards(name(&path), stat.size()), text, "{path:?} byte by byte, backwards");
    }
}

#[test]
fn root_can_open_for_writing_exactly_the_writable_files() {
    let node = populated_node();
    let mut client = ninep(&node);
    for (path, stat) in files(all_entries(&node)) {
        let writable = stat.mode() & 0o222 != 0;
        let expected = if writable { Ok(()) } else { Err(Errno::ACCESS.raw_os_error()) };
        let opened = std::fs::File::options().write(true).open(node.mount().join(&path)).map(drop);
        assert_eq!(opened.map_err(|e| e.raw_os_error().unwrap()), expected, "{path:?}, mode {:o}", stat.mode());
        assert_eq!(client.opens_for_writing(name(&path)), expected, "{path:?} over 9P, mode {:o}", stat.mode());
    }
}

/// Runs a shell command as `uid`, in the mount.
fn shell_as(node: &Node, uid: u32, line: &str) -> String {
    let output = Command::new("setpriv")
        .args([&format!("--reuid={uid}"), "--regid=65534", "--clear-groups", "sh", "-c", line])
        .current_dir(node.mount())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Mode bits are computed for the caller, and open(2) agrees with them for every user.
#[test]
fn modes_match_each_users_access() {
    let node = populated_node();
    std::fs::set_permissions(node.mount().parent().unwrap(), PermissionsExt::from_mode(0o755)).unwrap();
    node.write("ctl", "set private=no").unwrap();
    let (ann, vic, nobody) = (54_321, 54_322, 54_323);
    shell_as(&node, ann, "echo name=anns image=tiny memory=64M > vms/new");
    let script = "find . -type f | sort | while read f; do \
                if (: >> \"$f\") 2>/dev/null; then o=open; else o=shut; fi; echo \"$(stat -c %a \"$f\") $o $f\"; done";
    let anns = std::fs::read_link(node.mount().join("vms/anns")).unwrap();
    let her_disk = format!("./vms/{}/disk", anns.display());
    let mut writable: BTreeMap<(u32, String), bool> = BTreeMap::new();
    for uid in [ann, vic, nobody] {
        let seen = shell_as(&node, uid, script);
        assert!(seen.lines().count() > 50, "{seen}");
        for line in seen.lines() {
            let [mode, opened, path] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
            // Files with the whole state are for admins and nodes only. A disk is for users who may control its VM.
            let is_others_disk = path.ends_with("/disk") && !(uid == ann && path == her_disk);
            let has_whole_state = ["./backup", "./jobs/evicted"].contains(&path) || path.ends_with("/work");
            let is_for_admins = ["/leaks", "/recovery", "/source"].iter().any(|name| path.ends_with(name));
            let is_private = has_whole_state || is_for_admins || is_others_disk;
            let is_own_vm = uid == ann && path.starts_with(&format!("./vms/{}/", anns.display()));
            let is_private = is_private
                || path.ends_with("/data")
                || ["/userdata", "/efivars", "/tpm", "/lost"].iter().any(|name| path.ends_with(name)) && !is_own_vm;
            let is_correct = match (mode, opened) {
                ("0", "shut") => is_private,
                ("444", "shut") | ("666", "open") => !is_private,
                _ => false,
            };
            assert!(is_correct, "for {uid}: {line}");
            writable.insert((uid, path.to_owned()), opened == "open");
        }
    }
    let may = |uid, path: &str| writable[&(uid, format!("./{path}"))];
    let hers = format!("vms/{}/ctl", anns.display());
    assert!(may(ann, &hers) && may(ann, "vms/new") && !may(ann, "vms/1/ctl") && !may(ann, "users/new"));
    for uid in [vic, nobody] {
        assert!(!may(uid, &hers) && !may(uid, "vms/new") && !may(uid, "vms/1/console") && may(uid, "events"));
    }
}

fn is_time(word: &str) -> bool {
    let digits: String = word.chars().map(|c| if c.is_ascii_digit() { '0' } else { c }).collect();
    digits == "0000-00-00T00:00:00.000Z"
}

/// Checks `key value` lines: unique keys that never need quoting.
fn check_key_values(path: &Path, text: &str) {
    let mut keys = Vec::new();
    for line in text.lines() {
        let (key, value) = line.split_once(' ').unwrap_or_else(|| panic!("{path:?}: {line:?}"));
        assert!(key.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-'), "{path:?}: {line:?}");
        assert_eq!(value, value.trim(), "{path:?}: {line:?}");
        assert!(!value.is_empty(), "{path:?}: {line:?}");
        let timed = ["time", "created", "changed", "started", "retry"].contains(&key);
        assert!(!timed || is_time(value), "{path:?}: {line:?}");
        // A node may have several `missing` lines.
        assert!(!keys.contains(&key) || key == "missing" || path.starts_with("nodes"), "{path:?}: {key} twice");
        keys.push(key);
    }
    assert!(!keys.is_empty(), "{path:?}");
}

/// Checks a table: every row has as many words as the heading.
fn check_table(path: &Path, text: &str) {
    let mut lines = text.lines();
    let heading: Vec<&str> = lines.next().unwrap().split_whitespace().collect();
    assert!(!heading.is_empty(), "{path:?}");
    for line in lines {
        assert_eq!(line.split_whitespace().count(), heading.len(), "{path:?}: {heading:?}: {line:?}");
        assert_eq!(line, line.trim_end(), "{path:?}");
    }
}

fn check_stream(path: &Path, text: &str) {
    let seqs: Vec<u64> = text.lines().map(|l| l.split(' ').next().unwrap().parse().unwrap()).collect();
    assert!(seqs.is_sorted(), "{path:?}: {text}");
    assert!(text.lines().all(|line| line.split(' ').nth(1).is_some_and(is_time)), "{path:?}: {text}");
}

#[test]
fn every_file_follows_its_format() {
    let node = populated_node();
    let mut fuse = FuseClient(node.mount());
    node.write("vms/1/ctl", "fly").unwrap_err();
    let mut checked = 0;
    for (path, _) in files(all_entries(&node)) {
        // A VM that was never started has no console.
        let Ok(bytes) = fuse.read(name(&path)) else { continue };
        // The only binary file.
        if path == Path::new("backup") {
            continue;
        }
        let text = String::from_utf8(bytes).unwrap();
        assert!(text.is_empty() || text.ends_with('\n'), "{path:?}: {text:?}");
        assert!(!text.contains('\r') && !text.contains('\t') && !text.contains('\0'), "{path:?}: {text:?}");
        checked += 1;
        match path.file_name().and_then(OsStr::to_str).unwrap() {
            "status" | "stats" | "health" | "version" | "clock" | "me" | "local" => check_key_values(&path, &text),
            "certificates" | "denied" | "list" | "devices" | "hostdevs" | "leases" | "sessions" | "tokens"
            | "readers" | "usage" | "vm-usage" => check_table(&path, &text),
            "events" => check_stream(&path, &text),
            "log" if path == Path::new("log") => check_stream(&path, &text),
            "export" => assert!(text.lines().all(|line| line.starts_with("# ") || line.contains(" name=")), "{text}"),
            "risks" => {
                assert!(text.starts_with("name ") && text.lines().next().unwrap().ends_with(" message"), "{text}")
            }
            "json" | "risks.json" => drop(serde_json::from_str::<serde_json::Value>(&text).unwrap()),
            "ip" => assert!(text.trim_end().parse::<std::net::IpAddr>().is_ok(), "{path:?}: {text}"),
            "data" | "userdata" | "efivars" | "tpm" => assert_eq!(text, "", "kernel images have none"),
            "state" => assert_eq!(text.split_whitespace().count(), 1, "{path:?}: {text}"),
            "spec" => {
                let first = if path.starts_with("nodes") { "labels=" } else { "image=" };
                assert!(text.lines().count() == 1 && text.starts_with(first), "{path:?}: {text}");
            }
            "err" | "timed-log" => assert!(text.lines().all(|l| l.split(' ').next().is_some_and(is_time)), "{text}"),
            "errors" => text.lines().for_each(|line| drop(serde_json::from_str::<serde_json::Value>(line).unwrap())),
            "sync" => assert!(text.trim().parse::<u64>().is_ok(), "{text}"),
            "ctl" | "call" | "new" | "save" | "restore" | "source" | "dial" | "apply" | "select" | "upload" => {
                assert!(text.starts_with("# ") && text.lines().count() > 1, "{path:?}: {text}")
            }
            "wait" if path.starts_with("storage") => assert_eq!(text, "healthy\n"),
            "wait" if path.starts_with("nodes") => assert_eq!(text, "open\n"),
            "wait" if path.starts_with("images") => assert_eq!(text, "ready\n"),
            "wait" => assert!(["running\n", "defined\n"].contains(&text.as_str()), "{path:?}: {text}"),
            "ready" => assert!(["ready\n", "defined\n"].contains(&text.as_str()), "{path:?}: {text}"),
            // The placement and its reason, then one indented line per node.
            "why" => assert!(text.contains(": ") && text.lines().skip(1).all(|l| l.starts_with("    ")), "{text}"),
            "chunks" | "dump" | "evicted" | "login" | "query" | "query.csv" | "query.json" => {
                assert!(text.starts_with("# "), "{path:?}: {text}")
            }
            "schema" if path == Path::new("schema") => drop(serde_json::from_str::<serde_json::Value>(&text).unwrap()),
            "schema" => assert!(text.contains("CREATE TABLE"), "{text}"),
            "files" => assert_eq!(text, "", "it is no container"),
            "screen" | "vnc" => assert_eq!(text, "", "it has no display"),
            "healthy" => assert_eq!(text, "unchecked\n"),
            "update-output" => assert_eq!(text, "", "it has had no update"),
            "awake" | "last-output" | "leaks" | "lost" | "owners" | "recovery" | "requests" => assert_eq!(text, ""),
            "work" => assert!(text.lines().all(|line| line.parse::<FeedLine>().is_ok()), "{text}"),
            "routes" => assert_eq!(text, "", "no routes are configured"),
            "disk" => assert_eq!(text, "", "a simulated vm has no disk"),
            "metrics" => assert!(text.starts_with("# HELP blixard_"), "{text}"),
            "README" | "log" | "console" => {}
            other => panic!("{other}: no format check for this file: {text}"),
        }
    }
    assert!(checked > 50, "{checked}");
}

#[test]
fn the_readme_names_every_file() {
    let node = populated_node();
    let readme = node.read("README");
    for (path, _) in files(all_entries(&node)) {
        let parts: Vec<&str> = path.to_str().unwrap().split('/').collect();
        let object = if ["vms", "jobs"].contains(&parts[0]) { "ID" } else { "NAME" };
        let documented_path = match parts[..] {
            [file] => format!("/{file}"),
            [kind, file] => format!("/{kind}/{file}"),
            ["jobs", "queues", file] => format!("/jobs/queues/{file}"),
            ["jobs", "queues", _, file] => format!("/jobs/queues/NAME/{file}"),
            [kind, _, file] => format!("/{kind}/{object}/{file}"),
            [kind, _, directory, file] => format!("/{kind}/{object}/{directory}/{file}"),
            _ => panic!("{path:?} is nested deeper than the README describes"),
        };
        let is_correct = readme.lines().any(|line| {
            line.split_once(' ').is_some_and(|(word, help)| word == documented_path && !help.trim().is_empty())
        });
        assert!(is_correct, "the README does not describe {documented_path}");
    }
}

/// `new` accepts the contents of `spec` and creates an identical VM.
#[test]
fn spec_written_to_new_creates_an_identical_vm() {
    let node = populated_node();
    for id in [1, 2] {
        let spec = node.read(&format!("vms/{id}/spec"));
        let twin = node.new_vm(spec.trim()).unwrap();
        assert_eq!(node.read(&format!("vms/{twin}/spec")), spec);
    }
}
