//! The tree inside a guest: what it sees, the table of what it may not do, and the fate of its children.

use super::harness::{Cluster, read_all, resolve, with_newlines, write};
use blixard::engine::state::{Command, Guest, VmId};
use blixard::fs::GuestView;
use blixard::fs::tree::{Caller, Credential, OpenMode, QidPath, Tree};
use blixard::text::Code::{self, Denied, NoSpace, NotFound};
use blixard::text::Refusal;

struct Inside(GuestView, Caller);

impl Inside {
    fn of(cluster: &Cluster, name: &str) -> Inside {
        let view = GuestView::new(cluster.server.clone(), Guest::named(name).unwrap());
        let caller = view.caller(&Credential::Guest { name: name.to_owned() }, "channel", "direct");
        Inside(view, caller)
    }

    fn find(&self, path: &str) -> Result<QidPath, Refusal> {
        path.split('/').try_fold(QidPath::ROOT, |dir, name| self.0.walk(&self.1, dir, name))
    }

    fn list(&self, path: &str) -> String {
        let mut names = Vec::new();
        let mut visit = |entry: blixard::fs::tree::DirEntry| {
            names.push(entry.name);
            true
        };
        self.0.readdir(&self.1, self.find(path).unwrap(), 0, &mut visit).unwrap();
        names.join(" ")
    }

    async fn read(&self, path: &str) -> String {
        let mode = OpenMode { read: true, nonblock: true, ..OpenMode::default() };
        let file = self.0.open(&self.1, self.find(path).unwrap(), mode).unwrap();
        String::from_utf8(read_all(&*file.handle).await.unwrap()).unwrap()
    }

    async fn select(&self, line: &str) -> Result<String, Refusal> {
        let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
        let file = self.0.open(&self.1, self.find("select")?, mode)?;
        write(&*file.handle, line).await?;
        Ok(String::from_utf8(read_all(&*file.handle).await?).unwrap())
    }

    async fn write(&self, path: &str, text: &str) -> Result<usize, Refusal> {
        let file = self.0.open(&self.1, self.find(path)?, OpenMode { write: true, ..OpenMode::default() })?;
        write(&*with_newlines(file).handle, text).await
    }
}

/// An admin's VMs: 1 has `tree=children`, 2 has `tree=self`, and 3 is the child of 1.
async fn family() -> (Cluster, Inside) {
    let cluster = Cluster::new().await;
    cluster.report(Command::NodeAdapters { adapters: vec!["process".into(), "vm".into()], broken: Vec::new() }).await;
    cluster.create_vm("name=agent image=tiny tree=children disk=8M tags=prod egress=10.0.0.0/8 iops=50").await;
    cluster.create_vm("name=other image=tiny tree=self").await;
    let agent = Inside::of(&cluster, "vms/1");
    agent.write("vms/new", "image=tiny tree=children").await.unwrap();
    (cluster, agent)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_sees_only_itself_and_its_children() {
    let (cluster, agent) = family().await;
    cluster.write("jobs/new", "cmd=true").await.unwrap();
    agent.write("jobs/new", "cmd=true image=tiny").await.unwrap();
    assert_eq!(agent.list("self/.."), "version events err sync me select errors vms jobs self");
    assert_eq!(agent.list("vms"), "new list json events 1 3 agent agent-3");
    assert_eq!(agent.list("jobs"), "new events 2");
    assert!(cluster.read("vms/list").await.contains("other"));
    for path in ["vms/list", "vms/json", "me"] {
        assert!(!agent.read(path).await.contains("other"), "{path}");
    }
    assert_eq!(agent.select("vms image=tiny").await.unwrap(), "1\n3\n");
    assert_eq!(agent.select("jobs").await.unwrap_err().code, Code::Invalid);
    assert!(agent.read("self/status").await.contains("\nchildren vms/3 jobs/2\n"));
    let spec = agent.read("vms/3/spec").await;
    assert!(spec.contains("iops=50 egress=10.0.0.0/8") && !spec.contains("tags"), "{spec}");
    assert!(cluster.read("vms/3/status").await.contains("\nowner root\n"));
    let child = Inside::of(&cluster, "vms/3");
    assert_eq!(child.list("vms"), "new list json events 3 agent-3");
    assert_eq!(child.find("self/wait"), agent.find("self/wait"));
}

#[tokio::test(flavor = "multi_thread")]
async fn defaults_shrink_to_the_parents_size() {
    let (cluster, _) = family().await;
    cluster.create_vm("name=small image=tiny tree=children cpus=2 memory=192M").await;
    let small = Inside::of(&cluster, "vms/4");
    for (path, line) in [("vms/new", "image=tiny"), ("jobs/new", "image=tiny cmd=true")] {
        small.write(path, line).await.unwrap();
        small.write(path, &format!("{line} memory=128M")).await.unwrap();
        assert_eq!(small.write(path, &format!("{line} memory=256M")).await.unwrap_err().code, Denied);
    }
    for defaults in ["default-cpus=4 default-memory=1G default-disk=1G", "default-memory=100M"] {
        cluster.write("jobs/routes", &format!("user=root -> {defaults}\n")).await.unwrap();
        small.write("jobs/new", "image=tiny cmd=true").await.unwrap();
    }
    for (child, size) in [
        ("vms/5", "cpus=1 memory=192M"),
        ("vms/6", "cpus=1 memory=128M"),
        ("jobs/1", "cpus=1 memory=192M"),
        ("jobs/2", "cpus=1 memory=128M"),
        ("jobs/3", "cpus=2 memory=192M disk=64M"),
        ("jobs/4", "cpus=1 memory=100M"),
    ] {
        let spec = small.read(&format!("{child}/spec")).await;
        assert!(size.split(' ').all(|word| spec.contains(word)), "{child}: {spec}");
    }
}

/// The guest, the file, the text, and the refusal.
const FORBIDDEN: &[(&str, &str, &str, Code)] = &[
    ("vms/1", "ctl", "set private=no", NotFound),
    ("vms/1", "apply", "apply", NotFound),
    ("vms/1", "tokens", "issue", NotFound),
    ("vms/1", "login", "\n", NotFound),
    ("vms/1", "users/new", "name=eve role=admin", NotFound),
    ("vms/1", "secrets/new", "name=s", NotFound),
    ("vms/1", "jobs/routes", "\n", NotFound),
    ("vms/1", "jobs/queues/new", "name=q", NotFound),
    ("vms/1", "vms/2/ctl", "start", NotFound),
    ("vms/3", "vms/1/ctl", "start", NotFound),
    ("vms/1", "self/exec/new", "cmd=id", NotFound),
    ("vms/1", "vms/1/userdata", "#!/bin/sh", NotFound),
    ("vms/1", "vms/3/disk", "x", NotFound),
    ("vms/1", "vms/3/save", "start", NotFound),
    ("vms/1", "self/ctl", "set memory=1G", Denied),
    ("vms/1", "self/ctl", "set expires=0", Denied),
    ("vms/1", "self/ctl", "delete", Denied),
    ("vms/1", "self/ctl", "revert name=old", Denied),
    ("vms/1", "self/ctl", "clone", Denied),
    ("vms/2", "self/ctl", "set tree=children", Denied),
    ("vms/2", "vms/new", "image=tiny", Denied),
    ("vms/2", "jobs/new", "cmd=true image=tiny", Denied),
    ("vms/1", "vms/3/ctl", "set egress=0.0.0.0/0", Denied),
    ("vms/1", "vms/3/ctl", "set protect=yes", Denied),
    ("vms/1", "vms/3/ctl", "set owner=ann", Denied),
    ("vms/1", "vms/3/ctl", "set disk=+1G", Denied),
    ("vms/1", "vms/3/ctl", "set name=db", Denied),
    ("vms/1", "vms/3/ctl", "attach volume=data", Denied),
    ("vms/1", "vms/3/ctl", "address ip=10.42.0.9", Denied),
    ("vms/1", "vms/3/ctl", "migrate", Denied),
    ("vms/1", "vms/new", "fork=other/warm", NotFound),
    ("vms/1", "vms/new", "fork=self/warm tags=prod", Denied),
    ("vms/1", "jobs/new", "cmd=true", Denied),
];
const FORBIDDEN_FOR_VMS: &str = "name=db cpus=2 memory=1G disk=9M egress=0.0.0.0/0 tags=prod publish=8080:80 users=ann \
    ip=10.42.0.9 mac=02:00:00:00:00:01 protect=yes volume=data secret=A:key nic=b,pool=back priority=9 after=other";
const FORBIDDEN_FOR_JOBS: &str =
    "network=yes vm=3 every=1h isolation=process secret=A:key memory=1G disk=1G count=9 queue=q after=1";

#[tokio::test(flavor = "multi_thread")]
async fn forbidden_actions_are_refused_and_change_nothing() {
    let (cluster, agent) = family().await;
    let before = cluster.read("export").await;
    for (guest, path, text, code) in FORBIDDEN {
        let refusal = Inside::of(&cluster, guest).write(path, text).await.expect_err(text);
        assert_eq!(refusal.code, *code, "{guest} {path} {text}: {refusal}");
    }
    for (path, line, words) in [("vms/new", "", FORBIDDEN_FOR_VMS), ("jobs/new", "cmd=true", FORBIDDEN_FOR_JOBS)] {
        for word in words.split(' ') {
            let refusal = agent.write(path, &format!("{line} image=tiny {word}")).await.expect_err(word);
            assert_eq!(refusal.code, Denied, "{path} {word}: {refusal}");
        }
    }
    assert_eq!(
        resolve(agent.0.remove(&agent.1, agent.find("vms").unwrap(), "1", true)).await.unwrap_err().code,
        Denied
    );
    assert_eq!((cluster.read("export").await, cluster.engine.state().jobs.count()), (before, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_depth_the_count_and_the_owners_rights_limit_children() {
    let (cluster, agent) = family().await;
    for id in 3..=6 {
        let created = Inside::of(&cluster, &format!("vms/{id}")).write("vms/new", "image=tiny tree=children").await;
        assert_eq!(created.err().map(|refusal| refusal.code), (id == 6).then_some(NoSpace));
    }
    agent.write("vms/new", &"image=tiny\n".repeat(60)).await.unwrap();
    assert_eq!(Inside::of(&cluster, "vms/3").write("jobs/new", "cmd=true image=tiny").await.unwrap_err().code, NoSpace);

    cluster.write("vms/1/ctl", "set owner=ann").await.unwrap();
    assert_eq!(agent.list("vms"), "new list json events 1 agent");
    cluster.write("users/ann/ctl", "set vms-max=1").await.unwrap();
    assert!(agent.write("vms/new", "image=tiny").await.unwrap_err().message.contains("quota"));
    cluster.write("users/ann/ctl", "set role=viewer").await.unwrap();
    assert_eq!(agent.write("self/ctl", "stop").await.unwrap_err().code, Denied);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guest_of_a_disabled_user_sees_and_creates_nothing() {
    let (cluster, agent) = family().await;
    cluster.write("vms/1/ctl", "set owner=ann").await.unwrap();
    cluster.write("users/ann/ctl", "disable").await.unwrap();
    assert!(agent.write("self/ctl", "stop").await.is_err() && agent.write("vms/new", "image=tiny").await.is_err());
    assert_eq!(agent.find("vms/1").unwrap_err().code, NotFound);
    cluster.write("users/ann/ctl", "enable").await.unwrap();
    agent.write("vms/new", "image=tiny").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn children_lose_what_their_parent_loses_and_end_with_it() {
    let (cluster, agent) = family().await;
    Inside::of(&cluster, "vms/3").write("vms/new", "image=tiny tree=children\nimage=tiny").await.unwrap();
    agent.write("jobs/new", "cmd=true image=tiny tree=children in=open").await.unwrap();
    Inside::of(&cluster, "jobs/1").write("vms/new", "image=tiny").await.unwrap();
    assert!(cluster.read("vms/job-1-6/spec").await.contains("iops=50 egress=none"));

    assert_eq!(cluster.write("vms/3/ctl", "set egress=0.0.0.0/0").await.unwrap_err().code, Denied);
    cluster.write("vms/1/ctl", "set tree=self egress=192.0.2.0/24").await.unwrap();
    assert!(cluster.read("vms/4/spec").await.contains("egress=none tree=self"));
    assert_eq!(Inside::of(&cluster, "jobs/1").write("vms/new", "image=tiny").await.unwrap_err().code, Denied);

    cluster.write("vms/5/ctl", "set protect=yes").await.unwrap();
    cluster.write("vms/1/ctl", "delete").await.unwrap();
    let attempt = cluster.engine.state().jobs.iter().next().unwrap().clone();
    if !attempt.state.is_final() {
        let report = blixard::engine::state::JobReport::Lost { message: String::new() };
        cluster.report(Command::JobReport { job: attempt.id, attempt: attempt.attempt, report }).await;
    }
    let state = cluster.engine.state();
    assert_eq!(Vec::from_iter(state.vms.iter().map(|vm| vm.id)), [VmId(2), VmId(5)]);
    assert_eq!((cluster.read("jobs/1/state").await.as_str(), &state.families), ("cancelled\n", &Default::default()));
}
