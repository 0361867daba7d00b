//! A cluster that plays the scripts of the examples.

use super::super::harness::{Cluster, resolve, write};
use blixard::api::report::{LOSS_PREFIX, NOTE_PREFIX};
use blixard::engine::log::{Log, MemoryLog};
use blixard::engine::state::{Command, ENTRY_FORMAT, Entry, EntryId, NodeId, Principal, State};
use blixard::engine::{Engine, EngineOptions};
use blixard::fs::tree::OpenMode;
use blixard::util::clock::{DRIFT_MAX_MS, HybridClock};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub(super) const ALPHA: NodeId = NodeId(1);
/// 2027-01-04 02:00 UTC.
const START_MS: u64 = 1_799_028_000_000;

/// The setups that several examples share.
#[rustfmt::skip]
const SETUPS: &[(&str, &str)] = &[
    ("web", "vms/new name=web disk=64M; vms/web start"),
    ("volume", "volumes/new name=data size=8M; @web; vms/web attach volume=data"),
    ("images", "! image box; ! image box2"),
    ("container", "@images; volumes/new name=data size=8M; vms/new name=db image=box mount=data:/data; vms/db start"),
    ("unmounted", "@container; ! serving db; ! wrote db /srv/files"),
    ("secret", "! secret pw ann; ann: vms/new name=db disk=64M secret=PW:pw; vms/db start"),
    ("plan", "backups/new name=nightly dir=/backups every=daily verify-every=weekly"),
    ("saved", "@web; vms/web set tags=prod; @plan; backups/nightly set tag=prod; ! backup"),
    ("hook", "ann: hooks/new name=alarm url=https://receiver.invalid/"),
    ("on-beta", "! join beta learner; vms/new name=web disk=64M node=beta; vms/web start; vms/web set node="),
    ("stick", "! stick; hostdevs/new name=stick node=alpha usb=10c4:ea60 users=ann"),
    ("sign-on", "users/ann bind issuer=https://provider.invalid subject=1"),
];

pub(super) struct Scene {
    pub(super) cluster: Cluster,
    log: Arc<MemoryLog>,
    clock: Arc<HybridClock>,
    /// The time passes only when a script says so.
    pub(super) now_ms: Arc<AtomicU64>,
    foreign_entries: u64,
}

impl Scene {
    pub(super) async fn after(setup: &str) -> Scene {
        let now_ms = Arc::new(AtomicU64::new(START_MS));
        let (wall, monotonic) = (now_ms.clone(), now_ms.clone());
        let clock = HybridClock::new(move || Ok(wall.load(Ordering::Relaxed)), DRIFT_MAX_MS);
        let clock = Arc::new(clock.with_monotonic(move || monotonic.load(Ordering::Relaxed)));
        let (log, committed) = MemoryLog::open();
        let log = Arc::new(log);
        let opening = Engine::open_with(log.clone(), committed, clock.clone(), ALPHA, 1, EngineOptions::default());
        let cluster = Cluster::on(opening.await.unwrap(), ENTRY_FORMAT).await;
        let mut scene = Scene { cluster, log, clock, now_ms, foreign_entries: 0 };
        scene.report_platform(ALPHA, None).await;
        let adapters = vec!["process".into(), "vm".into()];
        scene.report(ALPHA, Command::NodeAdapters { adapters, broken: Vec::new() }).await;
        scene.play(setup).await;
        scene
    }

    /// Plays steps that are separated by semicolons. After each, the agents finish their work.
    ///
    /// | Step | Meaning |
    /// |---|---|
    /// | `vms/web stop` | a write to the `ctl` of a directory; `/` is the root |
    /// | `vms/new name=db` | a write to a file; a new VM has `image=tiny` unless it names one |
    /// | `apply vm name=db` | a spec file of one line |
    /// | `ann: STEP` | the same as the operator ann, and not as root |
    /// | `! EVENT ARGUMENTS` | see [`Scene::act`] |
    /// | `@NAME` | one of [`SETUPS`] |
    pub(super) async fn play(&mut self, script: &str) {
        for step in steps(script) {
            // A rule that does not declare what it reads then keeps a stale result.
            self.cluster.read("risks").await;
            if let Some(event) = step.strip_prefix("! ") {
                self.act(&Vec::from_iter(event.split(' '))).await;
            } else {
                self.write(step, false).await;
            }
            self.settle().await;
        }
    }

    pub(super) fn state(&self) -> Arc<State> {
        self.cluster.engine.state()
    }

    /// The line of `risks` with this name.
    pub(super) async fn risk(&self, name: &str) -> Option<String> {
        let list = self.cluster.read("risks").await;
        list.lines().find(|line| line.split(' ').next() == Some(name)).map(str::to_owned)
    }

    /// Returns the warning lines of the preview, after checking that the real write has the same texts.
    pub(super) async fn preview_and_write(&self, step: &str) -> Vec<String> {
        let preview = self.write(step, true).await;
        let real = self.write(step, false).await;
        // The reply of a real invitation is only its token.
        if !step.starts_with("nodes/new ") {
            let as_warning =
                |line: &String| line.strip_prefix("loss ").map_or(line.clone(), |text| format!("warning {text}"));
            assert_eq!(Vec::from_iter(preview.iter().map(as_warning)), real, "{step}");
        }
        preview
    }

    /// Returns the warning lines that the reply has at once.
    async fn write(&self, step: &str, is_preview: bool) -> Vec<String> {
        let (uid, step) = step.strip_prefix("ann: ").map_or((0, step), |step| (1001, step));
        let (path, line) = step.split_once(' ').unwrap();
        let image = if path == "vms/new" && !line.contains("image=") { " image=tiny" } else { "" };
        let preview = if is_preview { " preview=yes" } else { "" };
        let (path, text) = match path {
            "apply" => (path.to_owned(), format!("{line}\n{}\n", if is_preview { "diff" } else { "apply" })),
            "nodes/new" => (path.to_owned(), format!("{line}{preview}")),
            "jobs/routes" => {
                self.cluster.write(path, &format!("{line}\n")).await.unwrap();
                return Vec::new();
            }
            _ if path.ends_with("/new") => (path.to_owned(), format!("{line}{image} reply=call{preview}")),
            _ => (format!("{path}/call"), format!("{line}{preview}")),
        };
        let mode = OpenMode { read: true, write: true, nonblock: true, ..OpenMode::default() };
        let file = self.cluster.open(&self.cluster.caller(uid), &path, mode).unwrap().handle;
        if let Err(refusal) = write(&*file, text).await {
            panic!("'{step}' was refused: {refusal}");
        }
        let mut reply = String::new();
        while let Ok(part) = resolve(file.read(reply.len() as u64, 1 << 16)).await
            && !part.is_empty()
        {
            reply += str::from_utf8(&part).unwrap();
        }
        let prefixes = ["loss ", "warning ", LOSS_PREFIX, NOTE_PREFIX];
        reply.lines().filter(|line| prefixes.iter().any(|prefix| line.starts_with(prefix))).map(str::to_owned).collect()
    }

    /// Submits a command as the agent of a node. Only alpha has an engine, so the others write to its log.
    pub(super) async fn report(&mut self, node: NodeId, command: Command) {
        if node == ALPHA {
            return self.cluster.report(command).await;
        }
        self.foreign_entries += 1;
        let id = EntryId { node, boot: 1, n: self.foreign_entries };
        let entry = Entry { id, at: self.clock.now().unwrap(), by: Principal::Agent, commands: vec![command] };
        self.log.append(vec![entry.encode().into()]).await.unwrap();
        // This returns when the entries before it have been applied.
        self.cluster.report(Command::JobsDue).await;
    }
}

fn steps(script: &str) -> Vec<&str> {
    let mut all = Vec::new();
    for step in script.split(';').map(str::trim).filter(|step| !step.is_empty()) {
        match step.strip_prefix('@') {
            Some(name) => all.extend(steps(SETUPS.iter().find(|(known, _)| *known == name).unwrap().1)),
            None => all.push(step),
        }
    }
    all
}
