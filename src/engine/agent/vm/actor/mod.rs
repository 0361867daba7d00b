//! One VM: looks at what is desired and at what it sees, does one step, reports, and waits for the next change of either.
//!
//! Level-triggered: it can die at any point and be started again. Its first deed is always to find out whether a process of its VM
//! runs that a former life left.

mod adopt;
mod cloud_init;
mod condition;
mod disk;
mod guest;
mod images;

pub(crate) use condition::{BEFORE_IT_IS_GONE, START_ANEW};

use super::decide::{Asked, Seen, Step, decide, grace_ms};
use super::disk::is_superseded;
use super::record::MachineRecord;
use super::start::{Look, end_processes, give_back, plan, release, remove, remove_record, start};
use crate::engine::agent::{AGAIN_AFTER, Shared};
use crate::engine::hypervisor::{Exit, HypervisorError, Instance, Record, Running};
use crate::engine::state::{Actual, Command, Desired, State, Vm, VmId, VmReport};
use crate::text::{Code, Refusal};
use crate::util::mutants::{Mutant, planted};
use condition::ASKED_AGAIN;
use futures::FutureExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// How long a hypervisor may take to do what it is told: longer than its own deadlines.
const OBEYS_WITHIN: Duration = Duration::from_secs(30);
/// A machine that is still there so long after it was killed is killed again.
const KILLED_WITHIN: Duration = Duration::from_secs(10);
/// How soon a machine that does not answer is asked again: a busy host's machines are late.
pub(crate) const ASKED_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// How long a hypervisor may take to end a process whose guest went off: longer than its own deadline.
const DISCARDS_WITHIN: Duration = Duration::from_secs(20);

/// What is said of a machine that its fence has ended.
const FENCED: &str = "ended by its fence: this node could not renew its lease in time";

/// A machine that an actor holds.
struct Held {
    generation: u64,
    instance: Arc<dyn Instance>,
    running: Running,
    asked: Asked,
    /// When its time to power off, or to be gone after it was killed, is over.
    late_at: Option<Instant>,
    /// It said that it was asked to power off when this was its grace.
    grace_ms: u64,
    /// The guest was there when it was asked to power off.
    heard: bool,
    /// How often its guest has reset itself.
    resets: u32,
    /// Whether it was told to end at once.
    killed: bool,
    /// The guest's channel is broken: it is not listened to any more.
    guest_lost: bool,
    /// The task that follows cloud-init in the current boot.
    cloud_init: Option<AbortOnDropHandle<()>>,
    ended: Option<Box<Exit>>,
}

impl Held {
    fn new(generation: u64, instance: Arc<dyn Instance>, running: Running) -> Held {
        Held {
            generation,
            instance,
            running,
            asked: Asked::No,
            late_at: None,
            grace_ms: 0,
            heard: false,
            resets: 0,
            killed: false,
            guest_lost: false,
            cloud_init: None,
            ended: None,
        }
    }

    /// Is there a time by which it is to be gone?
    fn waits(&self) -> bool {
        matches!(self.asked, Asked::PowerDown | Asked::Kill)
    }

    /// Was it asked to power off while the guest still booted, or did so again?
    fn is_to_hear(&self) -> bool {
        self.asked == Asked::PowerDown && !self.heard
    }
}

/// What the CPUs of this generation are to do, if it is to go on here.
fn wants(vm: Option<&Vm>, generation: u64) -> Option<Running> {
    let vm = vm.filter(|vm| vm.generation == generation)?;
    match (vm.actual, vm.desired) {
        (Actual::Running | Actual::Paused, Desired::Paused) => Some(Running::Paused),
        (Actual::Running | Actual::Paused, Desired::Running) => Some(Running::Running),
        _ => None,
    }
}

/// What the hypervisor says, if it says so in time.
async fn in_time<T>(call: impl Future<Output = Result<T, HypervisorError>>) -> Result<T, HypervisorError> {
    let hangs = || HypervisorError::Transient(format!("the hypervisor hangs: {}s are over", OBEYS_WITHIN.as_secs()));
    tokio::time::timeout(OBEYS_WITHIN, call).await.unwrap_or_else(|_| Err(hangs()))
}

/// The actor of one VM.
pub(crate) struct Actor {
    shared: Arc<Shared>,
    id: VmId,
    changed: Arc<Notify>,
    held: Option<Held>,
    /// How a machine ended of which a former life could not report it: its generation, and how.
    former: Option<Box<(u64, Exit)>>,
}

impl Actor {
    pub(crate) fn new(shared: Arc<Shared>, id: VmId, changed: Arc<Notify>) -> Actor {
        Actor { shared, id, changed, held: None, former: None }
    }

    /// Until there is nothing to do and nothing to watch.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), String> {
        Box::pin(self.find(&stop)).await?;
        loop {
            if stop.is_cancelled() {
                return Ok(());
            }
            // Before the state: what is decided by it is then not older than the lease.
            let tenure = self.shared.lease.tenure();
            let state = self.shared.engine.state();
            let Some(vm) = state.vm(self.id).cloned() else {
                return Box::pin(self.abandon(&stop)).await;
            };
            match self.decide(&vm) {
                Step::Rest => return Ok(()),
                Step::Abandon => return Box::pin(self.abandon(&stop)).await,
                Step::Wait | Step::Retry => {
                    // The state must not be kept while waiting: it would keep every object of it.
                    drop(state);
                    self.wait(&vm, &stop).await?;
                }
                Step::Start if state.missing_image(&vm, self.shared.options.node).is_some() => {
                    drop(state);
                    Box::pin(self.await_images(&vm, &stop)).await?;
                }
                Step::Start => Box::pin(self.start(state, &vm, tenure, &stop)).await?,
                step => {
                    drop(state);
                    Box::pin(self.act(step, &vm, &stop)).await?;
                }
            }
        }
    }

    fn decide(&mut self, vm: &Vm) -> Step {
        let here = vm.node == Some(self.shared.options.node);
        let leased = self.shared.lease.is_held();
        if vm.fenced && vm.actual == Actual::Starting {
            self.shared.lease.want();
        }
        let Some(held) = &mut self.held else {
            let seen = match self.former.as_deref().cloned() {
                Some((generation, exit)) => Seen::Ended { generation, exit },
                None => Seen::Nothing,
            };
            return decide(vm, &seen, 0, here, leased);
        };
        let (generation, pid) = (held.generation, held.instance.record().pid);
        if let Some(exit) = &held.ended {
            return decide(vm, &Seen::Ended { generation, exit: Exit::clone(exit) }, pid, here, leased);
        }
        if held.asked == Asked::PowerDown {
            // A later stop may have shortened the grace.
            let grace_ms = grace_ms(vm, generation);
            if let Some(at) = &mut held.late_at
                && grace_ms < held.grace_ms
            {
                *at = at.checked_sub(Duration::from_millis(held.grace_ms - grace_ms)).unwrap_or_else(Instant::now);
                held.grace_ms = grace_ms;
            }
        }
        if held.waits() && held.late_at.is_none_or(|at| at <= Instant::now()) {
            held.asked = Asked::TooLate;
        }
        decide(vm, &Seen::Machine { generation, running: held.running, asked: held.asked }, pid, here, leased)
    }

    /// Waits until no process of the VM is left. False: we are to stop before that.
    async fn surely_ended(
        &self,
        process: Option<&Record>,
        look: Look,
        stop: &CancellationToken,
    ) -> Result<bool, String> {
        if planted(Mutant::Successor) {
            return Ok(true);
        }
        let mut has_said = false;
        while let Err(sentence) = end_processes(&self.shared, self.id.0, process, look).await {
            has_said = true;
            self.trouble(sentence).await?;
            tokio::select! {
                () = stop.cancelled() => return Ok(false),
                () = tokio::time::sleep(AGAIN_AFTER) => {}
            }
        }
        if has_said {
            self.trouble_is_over().await?;
        }
        Ok(true)
    }

    async fn hold(&mut self, generation: u64, instance: Arc<dyn Instance>) {
        self.shared.instances().insert(self.id, instance.clone());
        crate::engine::agent::network::instance_added(&self.shared);
        let pauses = self.shared.engine.state().vm(self.id).is_some_and(|vm| vm.desired == Desired::Paused);
        let running = match in_time(instance.running()).await {
            Ok(running) => running,
            // Its end will be seen.
            Err(HypervisorError::Gone) => Running::Running,
            // One that does not say is told what to do, whatever it does.
            Err(_) if pauses => Running::Running,
            Err(_) => Running::Paused,
        };
        self.held = Some(Held::new(generation, instance, running));
    }

    async fn act(&mut self, step: Step, vm: &Vm, stop: &CancellationToken) -> Result<(), String> {
        match step {
            Step::PowerDown => self.power_down(vm).await,
            Step::Kill => self.kill().await,
            Step::Pause | Step::Resume => self.set_running(stop).await,
            Step::Release(report) => self.release(vm, report, stop).await,
            Step::Report(report) => self.report(vm.generation, report).await,
            Step::Remove => self.remove(vm, stop).await,
            Step::FetchDisk => self.fetch_disk(vm, stop).await,
            Step::GrowDisk(bytes) => self.grow_disk(bytes, stop).await,
            Step::Start | Step::Wait | Step::Retry | Step::Rest | Step::Abandon => Ok(()),
        }
    }

    async fn start(&mut self, state: Arc<State>, vm: &Vm, tenure: u64, stop: &CancellationToken) -> Result<(), String> {
        let planned = plan(&self.shared, &state, vm, tenure);
        drop(state);
        let started = match planned {
            Ok(plan) => {
                let generation = vm.generation;
                let unwanted = self.becomes(move |vm| vm.generation != generation || vm.actual != Actual::Starting);
                start(&self.shared, plan, unwanted).await
            }
            Err(error) => Err(error),
        };
        match started {
            Ok(Some((generation, instance))) => {
                let pid = instance.record().pid;
                self.hold(generation, instance).await;
                self.report(vm.generation, VmReport::Started { pid }).await
            }
            // What was cut off may be there still, and whoever sees nothing of it would report that it has ended.
            Ok(None) => self.nothing_left(stop).await.map(drop),
            Err(HypervisorError::NoLease) => {
                // It is begun again when there is a lease, if it is to begin here then.
                tracing::info!(vm = %self.id, generation = vm.generation, "the lease was over before it was started");
                self.nothing_left(stop).await.map(drop)
            }
            Err(error) => {
                let may_retry = !matches!(error, HypervisorError::Permanent(_));
                let sentence = match error {
                    HypervisorError::Gone => {
                        "the machine was gone as soon as it had started; see its log, then start it".to_owned()
                    }
                    other => other.to_string(),
                };
                tracing::warn!(vm = %self.id, generation = vm.generation, %sentence, "could not be started");
                // Once this is said, it may be begun on another node; what is tied to this one asks first what is left.
                if vm.is_free() && !self.nothing_left(stop).await? {
                    return Ok(());
                }
                self.report(vm.generation, VmReport::Failed { sentence, may_retry }).await
            }
        }
    }

    /// Waits until nothing runs of a start that came to nothing. False: we are to stop before that.
    async fn nothing_left(&self, stop: &CancellationToken) -> Result<bool, String> {
        let ended = self.surely_ended(None, Look::Everywhere, stop).await?;
        if ended {
            remove_record(&self.shared, self.id.0);
        }
        Ok(ended)
    }

    /// Until the VM, as it is desired and known, is like this, or is no more.
    async fn becomes(&self, like: impl Fn(&Vm) -> bool) {
        while self.shared.engine.state().vm(self.id).is_some_and(|vm| !like(vm)) {
            self.changed.notified().await;
        }
    }

    async fn power_down(&mut self, vm: &Vm) -> Result<(), String> {
        let Some(held) = &mut self.held else { return Ok(()) };
        let (generation, grace) = (held.generation, grace_ms(vm, held.generation));
        held.grace_ms = grace;
        held.late_at = Instant::now().checked_add(Duration::from_millis(grace));
        held.asked = Asked::PowerDown;
        held.heard = held.instance.guest_ready().now_or_never().is_some();
        let (instance, watched) = (held.instance.clone(), held.instance.clone());
        let (late_at, id) = (held.late_at, self.id);
        let ask = async {
            while let Err(error) = in_time(instance.power_down()).await
                && error != HypervisorError::Gone
            {
                tracing::warn!(vm = %id, %error, "can't be asked to power off; it is asked again until its grace is over");
                tokio::time::sleep(ASKED_AGAIN_AFTER).await;
            }
        };
        tokio::select! {
            () = ask => {}
            _exit = watched.exited() => {}
            () = sleep_until(late_at) => {}
            // It is wanted sooner.
            () = self.becomes(|vm| grace_ms(vm, generation) < grace) => {}
        }
        Ok(())
    }

    /// By the hypervisor; if that does not help, by the host.
    async fn kill(&mut self) -> Result<(), String> {
        let Some(held) = &mut self.held else { return Ok(()) };
        let again = held.killed;
        (held.asked, held.killed) = (Asked::Kill, true);
        let instance = held.instance.clone();
        let told = in_time(instance.kill()).await;
        if again || !matches!(told, Ok(()) | Err(HypervisorError::Gone)) {
            tracing::error!(vm = %self.id, ?told, "its hypervisor can't kill it; the host is to do it");
            let record = instance.record();
            if let Err(sentence) = end_processes(&self.shared, self.id.0, Some(&record), Look::Known).await {
                self.trouble(sentence).await?;
            }
        }
        if let Some(held) = &mut self.held {
            held.late_at = Instant::now().checked_add(KILLED_WITHIN);
        }
        Ok(())
    }

    /// The machine that is held has ended like this.
    fn has_ended(&mut self, exit: Exit) {
        if let Some(held) = &mut self.held {
            held.ended = Some(Box::new(exit));
        }
    }

    /// Stops the CPUs or lets them run, whichever is wanted. A hypervisor that does not answer is asked until it does: it may be writing
    /// out the guest's disks, and what it was told before it may still do.
    async fn set_running(&mut self, stop: &CancellationToken) -> Result<(), String> {
        loop {
            let Some(held) = &self.held else { return Ok(()) };
            let (instance, generation) = (held.instance.clone(), held.generation);
            let Some(wanted) = wants(self.shared.engine.state().vm(self.id).map(Arc::as_ref), generation) else {
                return Ok(());
            };
            let tell = async {
                match wanted {
                    Running::Running => instance.resume().await,
                    Running::Paused => instance.pause().await,
                }
            };
            let told = tokio::select! {
                biased;
                // What has gone off is neither paused nor resumed.
                exit = instance.exited() => {
                    self.has_ended(exit);
                    return Ok(());
                }
                told = in_time(tell) => told,
                () = self.becomes(|vm| wants(Some(vm), generation) != Some(wanted)) => continue,
            };
            let Err(error) = told else {
                self.held.iter_mut().for_each(|held| held.running = wanted);
                if wanted == Running::Running {
                    Box::pin(self.set_clock(&*instance)).await;
                }
                return self.trouble_is_over().await;
            };
            if error == HypervisorError::Gone
                && let Ok(exit) = tokio::time::timeout(OBEYS_WITHIN, instance.exited()).await
            {
                self.has_ended(exit);
                return Ok(());
            }
            let verb = if wanted == Running::Paused { "paused" } else { "resumed" };
            self.trouble(format!("it can't be {verb} yet: {error}{ASKED_AGAIN}")).await?;
            if self.waits(stop).await {
                return Ok(());
            }
        }
    }

    /// The machine has ended: what it held is given back. How it ended is kept until the log has it.
    async fn release(&mut self, vm: &Vm, report: Option<VmReport>, stop: &CancellationToken) -> Result<(), String> {
        let mut record = None;
        if let Some(held) = &self.held {
            record = Some(held.instance.record());
            self.note_exit(held);
            // What does not end in time is ended by the host.
            let _ = tokio::time::timeout(DISCARDS_WITHIN, held.instance.discard()).await;
        }
        // Whatever the hypervisor says: a machine whose process is there must never have a successor.
        if !self.surely_ended(record.as_ref(), Look::Known, stop).await? {
            return Ok(());
        }
        self.shared.instances().remove(&self.id);
        give_back(&self.shared, self.id.0).await;
        if report == Some(VmReport::Fenced) {
            self.trouble(FENCED.to_owned()).await?;
        }
        if let Some(report) = report {
            self.report(vm.generation, report).await?;
        }
        (self.held, self.former) = (None, None);
        remove_record(&self.shared, self.id.0);
        self.note_if_elsewhere();
        Ok(())
    }

    /// Was the VM begun on another node while this one could not be heard, or removed?
    fn is_elsewhere(&self) -> bool {
        self.shared.engine.state().vm(self.id).is_none_or(|vm| vm.node != Some(self.shared.options.node))
    }

    /// Says so when a machine has ended that was not this node's any more.
    fn note_if_elsewhere(&self) {
        if self.is_elsewhere() {
            tracing::info!(vm = %self.id, "its machine has ended here, and the vm is another node's by now, or no more");
        }
    }

    /// Writes down how the machine ended, since nobody can be asked when its process is gone.
    fn note_exit(&self, held: &Held) {
        let noted = self.shared.records.read(self.id.0).and_then(|record| match record {
            Some(record) => {
                self.shared.records.write(&MachineRecord { exit: held.ended.as_deref().cloned(), ..record })
            }
            None => Ok(()),
        });
        if let Err(error) = noted {
            tracing::warn!(vm = %self.id, %error, "how it ended can't be written down; it is only reported");
        }
    }

    /// The VM is to vanish; it does when nothing of it is left, since its address is free for others then.
    async fn remove(&mut self, vm: &Vm, stop: &CancellationToken) -> Result<(), String> {
        let Err(sentence) = remove(&self.shared, self.id.0).await else {
            return self.report(vm.generation, VmReport::Removed).await;
        };
        self.trouble(sentence).await?;
        tokio::select! {
            () = stop.cancelled() => {}
            () = tokio::time::sleep(AGAIN_AFTER) => {}
        }
        Ok(())
    }

    /// Tells the log. What it refuses as too late is looked at again.
    async fn report(&self, generation: u64, report: VmReport) -> Result<(), String> {
        let command = Command::VmReport { vm: self.id, generation, report };
        match self.shared.report(command).await {
            Ok(()) | Err(Refusal { code: Code::Stale | Code::NotFound, .. }) => Ok(()),
            // Whoever stood still reports of what is another node's by now.
            Err(Refusal { code: Code::Denied, .. }) if self.is_elsewhere() => Ok(()),
            Err(refusal) => Err(format!("a report was refused: {refusal}")),
        }
    }

    /// Until the VM changes, its machine ends or answers, or a deadline passes. What is done then is boxed: the waiting is long.
    async fn wait(&mut self, vm: &Vm, stop: &CancellationToken) -> Result<(), String> {
        self.follow_cloud_init(vm);
        let now = Instant::now();
        let retry = vm.retry_at_ms.filter(|_| self.held.is_none()).map(|at_ms| {
            // Counted from the failure by this host's own clock: nobody else's clock matters.
            now + Duration::from_millis(at_ms.saturating_sub(vm.changed.millis()))
        });
        if self.held.is_none() && vm.fenced && vm.actual == Actual::Starting {
            return Box::pin(self.wait_for_lease(stop)).await;
        }
        let (exit, ready, reset, late_at) = match &self.held {
            Some(held) => {
                let (watched, asked) = (held.instance.clone(), held.instance.clone());
                let (seen, resets) = (held.resets, held.instance.clone());
                let is_news = held.generation == vm.generation && !vm.guest_ready && vm.pid.is_some();
                let wants = (is_news || held.is_to_hear()) && !held.guest_lost;
                (
                    Some(async move { watched.exited().await }),
                    wants.then_some(async move { asked.guest_ready().await }),
                    async move { resets.guest_reset(seen).await }.boxed(),
                    held.late_at.filter(|_| held.waits()),
                )
            }
            None => (None, None, std::future::pending().boxed(), None),
        };
        tokio::select! {
            () = self.changed.notified() => Ok(()),
            () = stop.cancelled() => Ok(()),
            exit = or_never(exit) => {
                self.has_ended(exit);
                Ok(())
            }
            ready = or_never(ready) => Box::pin(self.guest_says(ready)).await,
            resets = reset => Box::pin(self.guest_was_reset(vm, resets)).await,
            () = sleep_until(late_at.or(retry)) => match retry {
                Some(_) => Box::pin(self.report(vm.generation, VmReport::RetryDue)).await,
                None => Ok(()),
            },
        }
    }

    /// Until the VM changes, or may begin.
    async fn wait_for_lease(&self, stop: &CancellationToken) -> Result<(), String> {
        tokio::select! {
            () = self.changed.notified() => {}
            () = stop.cancelled() => {}
            () = self.shared.lease.held() => {}
        }
        Ok(())
    }

    /// The VM is no more, or is another node's: nothing of it may stay but a disk that others don't have.
    async fn abandon(&mut self, stop: &CancellationToken) -> Result<(), String> {
        if let Some(held) = self.held.take() {
            self.shared.instances().remove(&self.id);
            if !self.surely_ended(Some(&held.instance.record()), Look::Known, stop).await? {
                return Ok(());
            }
            self.note_if_elsewhere();
        }
        let state = self.shared.engine.state();
        // What only this node has of it stays, also if the others think that this node is gone for good.
        let keeps = |vm: &Arc<Vm>| !vm.is_free() && !is_superseded(&self.shared, vm) && !planted(Mutant::DiskLeft);
        let keeps = state.vm(self.id).is_some_and(keeps);
        drop(state);
        if keeps {
            release(&self.shared, self.id.0).await;
        } else if let Err(why) = remove(&self.shared, self.id.0).await {
            tracing::warn!(vm = %self.id, why, "of a vm that is no more, or not here");
        }
        Ok(())
    }
}

async fn or_never<T>(future: Option<impl Future<Output = T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A hundred thousand machines on one host are a hundred thousand of these, almost all of them waiting.
    const ACTOR_BYTES_MAX: usize = 1_024;

    fn bytes_of<F: Future>(_: impl FnOnce(Actor, CancellationToken) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn an_actor_that_waits_is_small() {
        let bytes = bytes_of(Actor::run);
        assert!(bytes <= ACTOR_BYTES_MAX, "{bytes} bytes");
    }
}
