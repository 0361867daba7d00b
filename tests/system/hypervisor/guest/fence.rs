//! Fenced VMs: a VM runs only while its deadline is in the future, whichever other process is stopped or killed.

use super::*;
use blixard::engine::host::fence_deadline::{DeadlineDir, DeadlineFile, LeaseTerm, was_fenced};
use blixard::engine::host::process::{parent, processes_with_cwd_below};
use blixard::engine::host::{BootClock, HostClock};
use blixard::engine::hypervisor::FenceSpec;
use rustix::process::{Pid, Signal, kill_process};
use std::process::{Command, Stdio};

const SECOND_NS: u64 = 1_000_000_000;

/// A fixture with a deadline file.
struct FencedFixture {
    fixture: Fixture,
    deadline: DeadlineFile,
}

impl FencedFixture {
    /// The lease expires in `ends_in_s` seconds.
    fn new(ends_in_s: u64) -> FencedFixture {
        let fixture = Fixture::new();
        let term = LeaseTerm { epoch: 1, expires_ns: HostClock.now_ns() + ends_in_s * SECOND_NS };
        let deadline = DeadlineFile::find_or_create(fixture.dir.path(), &DeadlineDir::of_host(), term).unwrap();
        FencedFixture { fixture, deadline }
    }

    fn machine(&self, generation: u64) -> LaunchSpec {
        let fence = FenceSpec { deadline: self.deadline.path().to_owned(), lease_epoch: 1 };
        LaunchSpec { fence: Some(fence), ..self.fixture.machine(generation) }
    }

    fn renew_for(&mut self, seconds: u64) -> u64 {
        let expires_ns = HostClock.now_ns() + seconds * SECOND_NS;
        self.deadline.write(LeaseTerm { epoch: 1, expires_ns }).unwrap();
        expires_ns
    }

    /// The pids of the VM and its fence, sorted.
    fn processes(&self) -> Vec<u32> {
        let mut pids: Vec<u32> =
            processes_with_cwd_below(self.fixture.dir.path()).unwrap().into_iter().map(|(pid, _)| pid).collect();
        pids.sort_unstable();
        pids
    }
}

impl Drop for FencedFixture {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(self.deadline.path());
    }
}

fn signal(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid as i32).unwrap(), signal).unwrap();
}

fn fence_of(instance: &dyn Instance) -> u32 {
    parent(instance.record().pid).unwrap().unwrap()
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn vm_is_killed_at_the_deadline_and_not_before() {
        let (mut fenced, qemu) = (FencedFixture::new(30), qemu());
        let machine = fenced.machine(1);
        let instance = fenced.fixture.launch(&qemu, &machine).await.unwrap();
        assert_eq!(instance.record(), fenced.fixture.record());
        with_timeout("ready", instance.guest_ready()).await.unwrap();
        let mut pids = vec![fence_of(&*instance), instance.record().pid];
        pids.sort_unstable();
        assert_eq!(fenced.processes(), pids);
        // Renew before expiry. The fence notices the renewal at the original deadline.
        let first = fenced.deadline.term().expires_ns;
        let ends_ns = fenced.renew_for(33);
        HostClock.sleep_until(first + SECOND_NS / 2).await;
        assert_eq!(instance.vcpu_state().await, Ok(VcpuState::Running));
        assert_eq!(with_timeout("the exit", instance.exited()).await, VmExit::Fenced);
        assert!(HostClock.now_ns() >= ends_ns, "the vm was fenced too early");
        assert!(was_fenced(&machine.run_dir));
        assert_eq!(fenced.processes(), Vec::<u32>::new());
        assert!(matches!(qemu.adopt(&machine, Some(&fenced.fixture.record())).await, Err(HypervisorError::Gone)));
    }
}

#[tokio::test]
async fn vm_is_fenced_without_a_daemon_and_the_cause_is_recorded() {
    let (fenced, qemu) = (FencedFixture::new(8), qemu());
    let machine = fenced.machine(3);
    drop(fenced.fixture.launch(&qemu, &machine).await.unwrap());
    HostClock.sleep_until(fenced.deadline.term().expires_ns).await;
    // An adoption at this moment finds the VM either gone or about to be fenced.
    match qemu.adopt(&machine, Some(&fenced.fixture.record())).await {
        Ok(instance) => assert_eq!(with_timeout("the exit", instance.exited()).await, VmExit::Fenced),
        Err(error) => assert_eq!(error, HypervisorError::Gone),
    }
    assert!(was_fenced(&machine.run_dir));
    assert!(!was_fenced(&fenced.machine(2).run_dir));
    assert_eq!(fenced.processes(), Vec::<u32>::new());
}

#[tokio::test]
async fn launch_without_a_valid_deadline_starts_nothing() {
    let (fenced, qemu) = (FencedFixture::new(600), qemu());
    let refused = async |qemu: &Qemu, generation: u64, deadline: PathBuf, lease_epoch: u64| {
        let spawned = |_| panic!("no process may be spawned");
        let machine = LaunchSpec { fence: Some(FenceSpec { deadline, lease_epoch }), ..fenced.machine(generation) };
        let error = qemu.launch(&machine, &spawned).await.err().expect("the launch must fail");
        assert!(fenced.processes().is_empty(), "{error}");
        error
    };
    let expired = FencedFixture::new(0);
    assert_eq!(refused(&qemu, 1, expired.deadline.path().to_owned(), 1).await, HypervisorError::NoLease);
    let deadline_path = fenced.deadline.path().to_owned();
    for (generation, other) in [(2, 0), (3, 2)] {
        assert_eq!(refused(&qemu, generation, deadline_path.clone(), other).await, HypervisorError::NoLease);
    }
    let error = refused(&qemu, 4, "/nowhere/deadline".into(), 1).await;
    assert!(error.to_string().contains("/nowhere/deadline: No such file"), "{error}");
    let wrong = format!("{:020} {:020} {:016x}\n", 1, u64::MAX, 1).repeat(2);
    for (generation, text) in [(5, "soon"), (6, wrong.as_str())] {
        let file = fenced.fixture.dir.path().join("wrong");
        std::fs::write(&file, text).unwrap();
        let error = refused(&qemu, generation, file, 1).await;
        assert!(error.to_string().contains("the deadline file is malformed"), "{error}");
    }
    let error = refused(&Qemu::new("qemu-system-x86_64"), 7, deadline_path.clone(), 1).await;
    assert!(error.to_string().contains("ha=stay"), "{error}");
    let missing = Qemu::new("qemu-system-x86_64").with_fence_binary("/nowhere/blixard".into());
    let error = refused(&missing, 8, deadline_path.clone(), 1).await;
    assert!(error.to_string().contains("its fence exited immediately"), "{error}");

    let none = Qemu::new("qemu-that-is-not-there").with_fence_binary(env!("CARGO_BIN_EXE_blixard").into());
    let error = none.launch(&fenced.machine(9), &|_| Box::pin(async { Ok(()) })).await.err().unwrap();
    assert!(matches!(&error, HypervisorError::Permanent(s) if s.contains("apt-get install")), "{error}");
    assert_eq!(fenced.processes(), Vec::<u32>::new());
}

#[tokio::test]
async fn killing_the_fence_kills_the_vm() {
    let (fenced, qemu) = (FencedFixture::new(600), qemu());
    let instance = fenced.fixture.launch(&qemu, &fenced.machine(1)).await.unwrap();
    signal(fence_of(&*instance), Signal::KILL);
    let exit = with_timeout("the exit", instance.exited()).await;
    assert!(matches!(&exit, VmExit::Crashed(reason) if reason.contains("killed externally")), "{exit:?}");
    assert_eq!(fenced.processes(), Vec::<u32>::new());
    assert!(!was_fenced(&fenced.machine(1).run_dir));
}

#[tokio::test]
async fn adoption_distinguishes_the_vm_from_its_fence() {
    let (fenced, qemu) = (FencedFixture::new(600), qemu());
    let machine = fenced.machine(1);
    drop(fenced.fixture.launch(&qemu, &machine).await.unwrap());
    let vms = fenced.fixture.dir.path().join("vms");
    assert_eq!(qemu.orphans(&vms, std::slice::from_ref(&machine.run_dir)).await.unwrap(), []);
    let orphans = qemu.orphans(&vms, &[]).await.unwrap();
    assert_eq!(orphans.len(), 2, "{orphans:?}");
    drop(qemu.adopt(&machine, Some(&fenced.fixture.record())).await.unwrap());
    let instance = qemu.adopt(&machine, None).await.unwrap();
    assert_eq!(instance.record(), fenced.fixture.record());
    instance.kill().await.unwrap();
    assert_eq!(with_timeout("killed", instance.exited()).await, VmExit::Killed);
    assert_eq!(qemu.orphans(&vms, &[]).await.unwrap(), [], "the fence exits with the vm");
}

#[tokio::test]
async fn vm_missing_its_fence_is_not_adopted() {
    let (fenced, qemu) = (FencedFixture::new(600), qemu());
    let bare = fenced.fixture.machine(1);
    drop(fenced.fixture.launch(&qemu, &bare).await.unwrap());
    let adopted = qemu.adopt(&fenced.machine(1), Some(&fenced.fixture.record())).await;
    assert!(matches!(adopted, Err(HypervisorError::Gone)));
    assert_eq!(fenced.processes(), Vec::<u32>::new());
}

#[tokio::test]
async fn new_lease_epoch_does_not_save_vms_of_the_old_one() {
    let (mut fenced, qemu) = (FencedFixture::new(8), qemu());
    let instance = fenced.fixture.launch(&qemu, &fenced.machine(1)).await.unwrap();
    // To the fence this looks like a host freeze: by the time it runs again, there is a new lease.
    let fence = fence_of(&*instance);
    signal(fence, Signal::STOP);
    HostClock.sleep_until(fenced.deadline.term().expires_ns).await;
    let now_ns = HostClock.now_ns();
    let renewed = fenced.deadline.term().renewed(now_ns + 600 * SECOND_NS, now_ns);
    fenced.deadline.write(renewed).unwrap();
    signal(fence, Signal::CONT);
    assert_eq!(with_timeout("the exit", instance.exited()).await, VmExit::Fenced);
}

#[tokio::test]
async fn fence_is_small_ignores_signals_and_is_safe_from_the_guest_uid() {
    let (fenced, qemu) = (FencedFixture::new(600), qemu());
    let machine = fenced.machine(1);
    let instance = fenced.fixture.launch(&qemu, &machine).await.unwrap();
    let fence = fence_of(&*instance);
    for ignored in [Signal::HUP, Signal::INT, Signal::TERM] {
        signal(fence, ignored);
    }
    let proc_file = |file: &str| std::fs::read_to_string(format!("/proc/{fence}/{file}")).unwrap();
    let session = proc_file("stat").rsplit_once(')').unwrap().1.split_whitespace().nth(3).unwrap().to_owned();
    assert_eq!(session, fence.to_string(), "the fence is a session leader");
    // Descriptors above 9 are inherited from the test's own parent.
    let mut descriptors: Vec<_> = (0..10)
        .filter_map(|fd| std::fs::read_link(format!("/proc/{fence}/fd/{fd}")).ok())
        .map(|to| to.display().to_string())
        .collect();
    descriptors.sort();
    let mut expected = ["/dev/null", "/dev/null", "/dev/null", "anon_inode:[pidfd]", "anon_inode:[timerfd]"]
        .map(str::to_owned)
        .to_vec();
    expected.insert(0, machine.fence.as_ref().unwrap().deadline.display().to_string());
    expected.sort();
    assert_eq!(descriptors, expected);
    let kb = |key: &str| -> u64 {
        let status = proc_file("status");
        let line = status.lines().find_map(|line| line.strip_prefix(key)).unwrap().to_owned();
        line.trim_end_matches("kB").trim_matches([':', ' ', '\t']).parse().unwrap()
    };
    // This includes the relocated data of the whole binary, and grows with it.
    assert!(kb("RssAnon") < 5 << 10, "{} kB of anonymous memory", kb("RssAnon"));

    // The guest's uid can neither signal the fence nor access the deadline file.
    if let Some((uid, gid)) = machine.run_as {
        let deadline = machine.fence.as_ref().unwrap().deadline.clone();
        let script = format!("kill -KILL {fence}; kill -STOP {fence}; echo > {0}; cat {0}; rm {0}", deadline.display());
        let user = [format!("--reuid={uid}"), format!("--regid={gid}"), "--clear-groups".to_owned()];
        let before = std::fs::read(&deadline).unwrap();
        let output =
            Command::new("setpriv").args(user).args(["sh", "-c", &script]).stdin(Stdio::null()).output().unwrap();
        assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
        assert_eq!(std::fs::read(&deadline).unwrap(), before);
    }
    assert_eq!(instance.vcpu_state().await, Ok(VcpuState::Running));
    assert!(proc_file("stat").contains(") S "), "the fence is sleeping");
    instance.kill().await.unwrap();
    assert_eq!(with_timeout("killed", instance.exited()).await, VmExit::Killed);
}
