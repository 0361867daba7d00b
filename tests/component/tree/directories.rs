//! Directories: incremental reads during changes, links and attributes.

use super::harness::Cluster;
use blixard::engine::state::{Command, Role, VmSpec};
use blixard::fs::tree::{DirEntry, FileKind, Tree};

/// At most `max` entries after a cookie.
fn read_entries(cluster: &Cluster, path: &str, after: u64, max: usize) -> Vec<DirEntry> {
    let mut entries = Vec::new();
    let mut keep = |entry| {
        entries.push(entry);
        entries.len() < max
    };
    cluster.server.readdir(&cluster.root(), cluster.find(path).unwrap(), after, &mut keep).unwrap();
    entries
}

fn names(entries: &[DirEntry]) -> Vec<&str> {
    entries.iter().map(|e| e.name.as_str()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn readdir_resumes_at_its_cookie() {
    let cluster = Cluster::new().await;
    for n in 0..20 {
        cluster.create_vm(&format!("image=tiny memory=64M name=m{n}")).await;
    }
    for path in ["", "vms", "vms/1", "nodes", "ipam", "users", "images"] {
        let whole = read_entries(&cluster, path, 0, usize::MAX);
        for step in [1, 2, 7] {
            let mut entries_so_far: Vec<DirEntry> = Vec::new();
            loop {
                let chunk = read_entries(&cluster, path, entries_so_far.last().map_or(0, |e| e.cookie), step);
                if chunk.is_empty() {
                    break;
                }
                entries_so_far.extend(chunk);
            }
            assert_eq!(entries_so_far, whole, "{path} by {step}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cookies_stay_valid_while_objects_come_and_go() {
    let cluster = Cluster::new().await;
    for n in 1..=6 {
        cluster.create_vm(&format!("image=tiny memory=64M name=m{n}")).await;
    }
    let all = read_entries(&cluster, "vms", 0, usize::MAX);
    let after = |name: &str| all.iter().find(|e| e.name == name).unwrap().cookie;
    for id in [2, 3, 5] {
        cluster.write(&format!("vms/{id}/ctl"), "delete").await.unwrap();
    }
    cluster.create_vm("image=tiny memory=64M name=m0").await;
    let rest = read_entries(&cluster, "vms", after("3"), usize::MAX);
    assert_eq!(names(&rest), ["4", "6", "7", "m1", "m4", "m6", "m0"], "resumes after a deleted entry");
    assert_eq!(names(&read_entries(&cluster, "vms", after("m3"), usize::MAX)), ["m4", "m6", "m0"]);
    assert!(read_entries(&cluster, "vms", u64::MAX, 10).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn names_are_symlinks_to_ids() {
    let cluster = Cluster::new().await;
    let id = cluster.create_vm("image=tiny memory=64M name=web").await;
    let root = cluster.root();
    let vms = cluster.find("vms").unwrap();
    let link = cluster.server.walk(&root, vms, "web").unwrap();
    let stat = cluster.server.stat(&root, link).unwrap();
    assert_eq!((stat.kind, stat.size, stat.nlink), (FileKind::Link, 1, 1));
    assert_eq!(cluster.server.readlink(&root, link).unwrap(), id.to_string());
    assert!(cluster.server.readlink(&root, vms).is_err());
    assert_eq!(cluster.find("vms/web/status").unwrap(), cluster.find(&format!("vms/{id}/status")).unwrap());
    cluster.write("vms/web/ctl", "set name=''").await.unwrap();
    assert!(cluster.server.stat(&root, link).is_err());
    assert!(cluster.find("vms/web").is_err());
    cluster.write(&format!("vms/{id}/ctl"), "set name=db").await.unwrap();
    assert_eq!(cluster.server.walk(&root, vms, "db").unwrap(), link, "the link keeps its qid across renames");
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_mtime_and_version_follow_the_object() {
    let cluster = Cluster::new().await;
    let ann = cluster.caller(1001);
    cluster.write_as(&ann, "vms/new", "image=tiny memory=64M").await.unwrap();
    let before = cluster.stat("vms/1/status");
    assert_eq!((before.owner.as_str(), before.owner_uid), ("ann", 1001));
    // A change to another object affects neither mtime nor version. A change to this one does.
    cluster.create_vm("image=tiny memory=64M").await;
    assert_eq!(cluster.stat("vms/1/status"), before);
    let list = cluster.stat("vms/list");
    let vms_dir = cluster.stat("vms");
    cluster.write_as(&ann, "vms/1/ctl", "set cpus=2").await.unwrap();
    let after = cluster.stat("vms/1/status");
    assert!(after.version != before.version && after.mtime_ms >= before.mtime_ms);
    assert_ne!(cluster.stat("vms/list").version, list.version, "a line of the list has changed");
    assert_eq!(cluster.stat("vms"), vms_dir, "the directory's entries are unchanged");
    // A rejected or no-op command does not change the version.
    cluster.write_as(&ann, "vms/1/ctl", "pause").await.unwrap_err();
    cluster.write_as(&ann, "vms/1/ctl", "set cpus=2").await.unwrap();
    assert_eq!(cluster.stat("vms/1/status"), after);
}

#[tokio::test(flavor = "multi_thread")]
async fn qid_versions_change_with_the_content() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64M").await;
    let files =
        ["README", "version", "err", "me", "status", "nodes/list", "nodes/alpha/status", "ipam/list", "vms/1/log"];
    let mut before = Vec::new();
    for file in files {
        before.push((file, cluster.stat(file).version, cluster.read(file).await));
    }
    cluster.write("vms/1/ctl", "fly").await.unwrap_err();
    cluster.write("vms/1/ctl", "start").await.unwrap();
    *cluster.host.log.lock().unwrap() = "tiny: Ready\n".into();
    for (file, version, text) in before {
        let same = cluster.read(file).await == text;
        assert_eq!(cluster.stat(file).version == version, same, "{file}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listing_of_20_000_users_is_complete() {
    let cluster = Cluster::new().await;
    let user = |n: u32| Command::UserSet { name: format!("u{n}"), role: Role::Viewer, uid: Some(100_000 + n) };
    let root = blixard::engine::state::Principal::User("root".into());
    for from in (0..20_000).step_by(4_000) {
        cluster.engine.submit(root.clone(), (from..from + 4_000).map(user).collect()).await.unwrap();
    }
    let entries = read_entries(&cluster, "users", 0, usize::MAX);
    assert_eq!(entries.iter().filter(|e| e.kind == FileKind::Directory).count(), 20_003);
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_and_files_are_cacheable_but_names_are_not() {
    let cluster = Cluster::new().await;
    let id = cluster.create_vm("image=tiny memory=64M name=web").await;
    let vms = cluster.find("vms").unwrap();
    let web = cluster.server.walk(&cluster.root(), vms, "web").unwrap();
    assert!(!cluster.server.stat(&cluster.root(), web).unwrap().cacheable, "another VM can take the name");
    for (path, dir, entry) in cluster.all_entries() {
        let named = entry.kind == FileKind::Link
            || ["nodes", "images", "ipam", "users", "adapters", "storage", "hostdevs"]
                .map(|k| cluster.find(k))
                .contains(&Ok(dir))
                && entry.kind == FileKind::Directory;
        // A VM's log belongs to its node, so it changes when the VM moves.
        let moves = path.starts_with("/vms/")
            && ["/log", "/timed-log", "/last-output", "/update-output"].iter().any(|log| path.ends_with(log));
        assert_eq!(cluster.server.stat(&cluster.root(), entry.qid_path).unwrap().cacheable, !named && !moves, "{path}");
    }
    let place = cluster.find(&format!("vms/{id}")).unwrap();
    cluster.write(&format!("vms/{id}/ctl"), "delete").await.unwrap();
    assert_ne!(cluster.create_vm("image=tiny memory=64M name=web").await, id);
    assert!(cluster.server.stat(&cluster.root(), place).is_err(), "a cacheable name does not keep its object alive");
}

#[tokio::test(flavor = "multi_thread")]
async fn stat_of_a_large_list_does_not_render_it() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny").await;
    assert_eq!(cluster.stat("vms/json").size, cluster.read("vms/json").await.len() as u64);
    let new = |_| Command::VmNew { name: None, spec: VmSpec { image: "tiny".into(), ..VmSpec::default() }, key: None };
    let root = blixard::engine::state::Principal::User("root".into());
    cluster.engine.submit(root, (0..6_000).map(new).collect()).await.unwrap();
    for file in ["vms/json", "vms/list"] {
        let stat = cluster.stat(file);
        assert_eq!((stat.kind, stat.size), (FileKind::File, 0), "{file}");
        assert!(cluster.read(file).await.lines().count() > 6_000, "{file}");
    }
}
