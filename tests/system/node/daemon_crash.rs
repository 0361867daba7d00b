//! SIGKILL of the daemon at random times: acknowledged writes survive, the right VMs run, and no guest is disturbed.

use super::fixture::Node;
use crate::support::random::Random;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Op {
    Create,
    Start,
    Stop,
    Kill,
    Delete,
}

/// A client's model of its VM.
#[derive(Debug, Clone, Default)]
struct VmModel {
    /// The VM's id, if its creation was acknowledged and its deletion was not.
    id: Option<u64>,
    /// Ids whose deletion was acknowledged.
    deleted: Vec<u64>,
    /// The last acknowledged start or stop.
    desired: Option<&'static str>,
    /// The operation in flight when the node died. It may or may not have taken effect.
    pending: Option<Op>,
    /// The pid and generation when last seen settled and running, if no disruptive command was sent since.
    settled: Option<(String, String)>,
    /// The number of acknowledged commands.
    acknowledged: u64,
}

/// A client that sends random commands to the VM `name` until the node dies.
struct Client {
    name: String,
    /// Once its VM runs, the client sends nothing that would disturb it.
    keeps_running: bool,
    mount: PathBuf,
    model: VmModel,
    random: Random,
}

/// Whether this is an error that the kernel returns for a dead FUSE mount. Any other error is a reply from the node.
fn is_daemon_gone(error: &std::io::Error) -> bool {
    use rustix::io::Errno;
    let errno = error.raw_os_error().map(Errno::from_raw_os_error);
    matches!(errno, Some(Errno::NOTCONN | Errno::CONNABORTED | Errno::NODEV | Errno::INTR))
}

impl Client {
    fn write(&self, path: &str, text: &str) -> std::io::Result<()> {
        use std::io::Write;
        std::fs::File::options().write(true).open(self.mount.join(path))?.write_all(text.as_bytes())
    }

    fn create(&self) -> std::io::Result<u64> {
        use std::io::{Read, Write};
        let mut file = std::fs::File::options().read(true).write(true).open(self.mount.join("vms/new"))?;
        // Use one write: `writeln!` would issue several.
        file.write_all(format!("name={} image=tiny memory=128M grace=1s\n", self.name).as_bytes())?;
        let mut response = String::new();
        file.read_to_string(&mut response)?;
        Ok(response.trim().parse().unwrap())
    }

    /// Sends commands until the node dies or `stop` is set.
    fn run(&mut self, stop: &AtomicBool) {
        self.model.pending = None;
        while !stop.load(Ordering::Relaxed) {
            let op = match (self.model.id, self.random.below(8)) {
                (None, _) => Op::Create,
                (Some(_), 0..=3) => Op::Start,
                (Some(_), 4..=6) if self.keeps_running => Op::Start,
                (Some(_), 4) => Op::Stop,
                (Some(_), 5) => Op::Kill,
                (Some(_), 6) => Op::Delete,
                (Some(id), _) => match self.settle(id) {
                    Ok(()) => continue,
                    Err(_) => return,
                },
            };
            self.model.pending = Some(op);
            match self.apply(op) {
                Ok(()) => self.model.acknowledged += 1,
                Err(e) if is_daemon_gone(&e) => return,
                Err(e) if e.kind() == ErrorKind::ResourceBusy => {}
                Err(e) => panic!("{op:?} on {}: {e}", self.name),
            }
            self.model.pending = None;
        }
    }

    /// Gets the VM running before the first kill.
    fn start_vm(&mut self) {
        self.apply(Op::Create).unwrap();
        self.apply(Op::Start).unwrap();
        self.settle(self.model.id.unwrap()).unwrap();
        assert!(self.model.settled.is_some(), "{} is not running", self.name);
    }

    fn settle(&mut self, id: u64) -> std::io::Result<()> {
        let state = std::fs::read_to_string(self.mount.join(format!("vms/{id}/wait")))?;
        if state.trim() == "running" {
            let status = std::fs::read_to_string(self.mount.join(format!("vms/{id}/status")))?;
            self.model.settled = Some((value(&status, "pid"), value(&status, "generation")));
        }
        Ok(())
    }

    fn apply(&mut self, op: Op) -> std::io::Result<()> {
        let Some(id) = self.model.id else {
            self.model.id = Some(self.create()?);
            self.model.desired = Some("stopped");
            return Ok(());
        };
        // Starting a running VM is a no-op and must not disturb the guest.
        if op != Op::Start {
            self.model.settled = None;
        }
        let (verb, desired) = match op {
            Op::Start => ("start", "running"),
            Op::Stop => ("stop", "stopped"),
            Op::Kill => ("kill", "stopped"),
            Op::Delete | Op::Create => ("delete", ""),
        };
        self.write(&format!("vms/{id}/ctl"), &format!("{verb}\n"))?;
        if op == Op::Delete {
            self.model.deleted.push(id);
            (self.model.id, self.model.desired) = (None, None);
        } else {
            self.model.desired = Some(desired);
        }
        Ok(())
    }
}

fn value(text: &str, key: &str) -> String {
    let found = text.lines().find_map(|l| l.strip_prefix(key)?.strip_prefix(' '));
    found.unwrap_or_default().trim().to_owned()
}

/// After a restart, checks that no acknowledged command is lost and that the pending one applied atomically.
fn check_acknowledged(node: &Node, client: &mut Client) {
    let model = &mut client.model;
    let link = std::fs::read_link(node.mount().join("vms").join(&client.name)).ok();
    let found: Option<u64> = link.map(|l| l.to_str().unwrap().parse().unwrap());
    match (model.id, found, model.pending) {
        (Some(id), Some(found), _) => assert_eq!(id, found),
        (Some(id), None, Some(Op::Delete)) => {
            model.deleted.push(id);
            model.id = None;
        }
        (None, Some(found), Some(Op::Create)) => {
            assert!(!model.deleted.contains(&found), "id {found} was reused");
            (model.id, model.desired) = (Some(found), Some("stopped"));
        }
        (None, None, _) => {}
        (id, found, pending) => {
            panic!("{}: acknowledged {id:?}, pending {pending:?}, but found {found:?}", client.name)
        }
    }
    let Some(id) = model.id else { return };
    let desired = node.value(&format!("vms/{id}/status"), "desired").unwrap();
    let allowed = match model.pending {
        Some(Op::Start) => vec![model.desired.unwrap(), "running"],
        Some(Op::Stop | Op::Kill) => vec![model.desired.unwrap(), "stopped"],
        _ => vec![model.desired.unwrap()],
    };
    assert!(allowed.contains(&desired.as_str()), "{}: desired {desired}, but expected one of {allowed:?}", client.name);
    model.desired = allowed.into_iter().find(|a| *a == desired);
}

/// Once everything has settled, checks that the tree, the processes and the IP leases agree.
///
/// Returns the number of guests that kept running undisturbed. Records the running ones for the next check.
fn check_agreement(node: &Node, clients: &mut [Client]) -> u32 {
    let mut undisturbed = 0;
    let mut running = BTreeSet::new();
    let ids: BTreeSet<u64> = clients.iter().filter_map(|c| c.model.id).collect();
    for client in clients.iter_mut() {
        for gone in &client.model.deleted {
            node.wait_gone(*gone);
        }
        let Some(id) = client.model.id else { continue };
        let state = node.wait(id);
        assert_eq!(
            Some(state.as_str()).filter(|s| *s != "defined").unwrap_or("stopped"),
            client.model.desired.unwrap()
        );
        if state == "running" {
            running.insert(id);
        }
        let status = node.read(&format!("vms/{id}/status"));
        let now = (value(&status, "pid"), value(&status, "generation"));
        if let Some(settled) = &client.model.settled {
            assert_eq!(*settled, now, "{} was disturbed", client.name);
            undisturbed += 1;
        }
        client.model.settled = (state == "running").then_some(now);
    }
    let processes = node.qemu_processes();
    let by_vm: BTreeMap<u64, u32> = processes.iter().map(|(pid, vm)| (*vm, *pid)).collect();
    assert_eq!(by_vm.len(), processes.len(), "two processes of one VM: {processes:?}");
    assert_eq!(by_vm.keys().copied().collect::<BTreeSet<_>>(), running, "processes and tree differ");
    let leases = node.read("ipam/default/leases");
    let held: BTreeSet<u64> = leases
        .lines()
        .filter_map(|l| l.split_whitespace().find_map(|w| w.strip_prefix("vms/")?.parse().ok()))
        .collect();
    assert_eq!(held, ids, "leases and tree differ:\n{leases}");
    undisturbed
}

/// Kills the node at a random time during startup. Returns whether that was before it became ready.
fn kill_during_startup(node: &mut Node, random: &mut Random, startup_time: Duration) -> bool {
    let delay = Duration::from_millis(random.below(u64::try_from(startup_time.as_millis()).unwrap().max(1)));
    let mut child = node.spawn();
    std::thread::sleep(delay);
    child.kill().unwrap();
    let mut stdout = String::new();
    std::io::Read::read_to_string(child.stdout.as_mut().unwrap(), &mut stdout).unwrap();
    child.wait().unwrap();
    !stdout.starts_with("ready")
}

/// Kills the node `times` times under load and checks everything after each restart.
fn kill_at_random_moments(times: u32) {
    let mut random = Random::seeded();
    let mut node = Node::qemu();
    let mut clients: Vec<Client> = (0..4)
        .map(|i| Client {
            name: format!("k{i}"),
            keeps_running: i == 0,
            mount: node.mount(),
            model: VmModel::default(),
            random: Random(random.u64()),
        })
        .collect();
    clients[0].start_vm();
    let (mut undisturbed, mut early) = (0, 0);
    let mut startup_time = Duration::from_secs(1);
    for round in 0..times {
        for client in &mut clients[1..] {
            client.keeps_running = random.below(2) == 0;
        }
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for client in &mut clients {
                let stop = &stop;
                scope.spawn(move || client.run(stop));
            }
            // This sleep randomizes the time of the kill; it does not wait for anything.
            std::thread::sleep(Duration::from_millis(random.below(900)));
            node.kill();
            stop.store(true, Ordering::Relaxed);
        });
        if round % 2 == 1 {
            early += u32::from(kill_during_startup(&mut node, &mut random, startup_time));
        }
        let started = std::time::Instant::now();
        node.start();
        startup_time = started.elapsed();
        for client in &mut clients {
            check_acknowledged(&node, client);
        }
        undisturbed += check_agreement(&node, &mut clients);
        println!(
            "round {round}: {undisturbed} undisturbed so far, {early} starts killed, acknowledged {:?}",
            clients.iter().map(|c| c.model.acknowledged).collect::<Vec<_>>()
        );
    }
    for id in clients.iter().filter_map(|c| c.model.id) {
        node.write(&format!("vms/{id}/ctl"), "kill\n").unwrap();
        assert_eq!(node.wait(id).replace("defined", "stopped"), "stopped");
        node.delete(id);
    }
    node.stop();
    assert_eq!((node.qemu_processes(), node.host_objects()), (Vec::new(), Vec::new()), "left behind");
    let acknowledged: u64 = clients.iter().map(|c| c.model.acknowledged).sum();
    assert!(undisturbed >= times, "only {undisturbed} running guests were watched through {times} kills");
    assert!(times < 10 || early > 0, "no start was killed before it was ready");
    assert!(
        acknowledged > u64::from(times),
        "only {acknowledged} commands were acknowledged, too few to prove anything"
    );
}

mod guest {
    #[test]
    fn three_kills_lose_nothing() {
        super::kill_at_random_moments(3);
    }

    mod soak {
        #[test]
        fn fifty_kills_lose_nothing() {
            super::super::kill_at_random_moments(50);
        }
    }
}
