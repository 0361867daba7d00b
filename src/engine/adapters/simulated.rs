//! The simulated adapter: jobs without processes, for nodes with the simulated hypervisor and for tests of higher
//! layers. Attempts exist only in memory, and progress by the host's boot clock even while they are not observed.
//!
//! It simulates `true`, `false`, `exit N`, `sleep DURATION`, `echo WORDS` and `cat`. Any other program exits with 127
//! (not found).

use super::{Adapter, AdapterError, Attempt, AttemptExit, AttemptOutcome, AttemptSpec, JobOutput, OutputStream};
use async_trait::async_trait;
use blixard_engine_host::BootClock;
use blixard_text::duration;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;

/// The adapter's name.
pub const SIMULATED: &str = "simulated";
/// The limit on attempts that exist at once.
const RUNS_MAX: usize = 1 << 20;

/// The simulated attempts of a host. Clones share them.
#[derive(Clone)]
pub struct SimulatedAdapter {
    clock: Arc<dyn BootClock>,
    /// Keyed by run directory, as an `OsString` because that compares faster than a path. `None` is an attempt lost in
    /// a host crash.
    runs: Arc<Mutex<BTreeMap<OsString, Option<Arc<SimulatedRun>>>>>,
    /// The number of attempts started, by job.
    starts: Arc<Mutex<BTreeMap<u64, u64>>>,
}

/// The behaviour of a simulated program.
#[derive(Debug, Clone)]
enum SimulatedProgram {
    Exits { after_ns: u64, code: u8, prints: String },
    Cat,
}

impl SimulatedProgram {
    fn parse(argv: &[String]) -> SimulatedProgram {
        let line = match argv {
            [sh, c, line] if sh == "/bin/sh" && c == "-c" => line.clone(),
            words => words.join(" "),
        };
        let ends = |after_ns, code, prints: &str| SimulatedProgram::Exits { after_ns, code, prints: prints.to_owned() };
        match line.split_whitespace().collect::<Vec<_>>().as_slice() {
            ["true"] => ends(0, 0, ""),
            ["false"] => ends(0, 1, ""),
            ["exit", code] => ends(0, code.parse().unwrap_or(2), ""),
            ["sleep", time] => ends(duration::parse(time).unwrap_or_default().saturating_mul(1_000_000), 0, ""),
            ["echo", words @ ..] => ends(0, 0, &format!("{}\n", words.join(" "))),
            ["cat"] => SimulatedProgram::Cat,
            _ => ends(0, 127, ""),
        }
    }
}

struct SimulatedRun {
    clock: Arc<dyn BootClock>,
    spec: AttemptSpec,
    program: SimulatedProgram,
    started_ns: u64,
    inputs: watch::Sender<RunInputs>,
}

/// The input and commands that an attempt has received.
#[derive(Debug, Clone, Default)]
struct RunInputs {
    input: Vec<u8>,
    input_ended_ns: Option<u64>,
    cancelled_ns: Option<u64>,
}

impl SimulatedAdapter {
    pub fn new(clock: Arc<dyn BootClock>) -> SimulatedAdapter {
        SimulatedAdapter { clock, runs: Arc::default(), starts: Arc::default() }
    }

    fn runs(&self) -> MutexGuard<'_, BTreeMap<OsString, Option<Arc<SimulatedRun>>>> {
        self.runs.lock()
    }

    /// Simulates a host crash. Running attempts are lost; ended ones and their output remain.
    pub fn crash(&self) {
        let runs = |run: &mut Arc<SimulatedRun>| run.end().is_none_or(|(at, _)| at > run.clock.now_ns());
        self.runs().values_mut().for_each(|run| drop(run.take_if(runs)));
    }

    fn starts(&self) -> MutexGuard<'_, BTreeMap<u64, u64>> {
        self.starts.lock()
    }

    /// The number of a job's attempts that were started here.
    pub fn starts_of(&self, job: u64) -> u64 {
        self.starts().get(&job).copied().unwrap_or_default()
    }

    /// The specs of the running attempts.
    pub fn running(&self) -> Vec<AttemptSpec> {
        let runs = self.runs();
        let running = runs.values().flatten().filter(|run| run.end().is_none_or(|(at, _)| at > run.clock.now_ns()));
        running.map(|run| run.spec.clone()).collect()
    }
}

#[async_trait]
impl Adapter for SimulatedAdapter {
    fn name(&self) -> &'static str {
        SIMULATED
    }

    fn survives_restart(&self) -> bool {
        false
    }

    async fn probe(&self) -> Result<(), AdapterError> {
        Ok(())
    }

    async fn start(&self, spec: &AttemptSpec) -> Result<Arc<dyn Attempt>, AdapterError> {
        let mut runs = self.runs();
        if runs.len() >= RUNS_MAX {
            return Err(AdapterError::Failed(format!("no capacity: the limit is {RUNS_MAX} attempts")));
        }
        if runs.contains_key(spec.run_dir.as_os_str()) {
            return Err(AdapterError::Refused(format!(
                "{}: this run directory was already used",
                spec.run_dir.display()
            )));
        }
        let (clock, program) = (self.clock.clone(), SimulatedProgram::parse(&spec.argv));
        let started_ns = clock.now_ns();
        let run =
            Arc::new(SimulatedRun { clock, spec: spec.clone(), program, started_ns, inputs: watch::Sender::default() });
        runs.insert(spec.run_dir.clone().into(), Some(run.clone()));
        let mut starts = self.starts();
        if starts.len() < RUNS_MAX || starts.contains_key(&spec.job) {
            *starts.entry(spec.job).or_default() += 1;
        }
        Ok(Arc::new(SimulatedAttempt(Some(run))))
    }

    async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError> {
        Ok(self.runs().get(run_dir.as_os_str()).map(|run| Arc::new(SimulatedAttempt(run.clone())) as Arc<dyn Attempt>))
    }

    async fn remove(&self, run_dir: &Path) -> Result<(), AdapterError> {
        self.runs().remove(run_dir.as_os_str());
        match std::fs::remove_dir_all(run_dir) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(AdapterError::Failed(format!("{}: {error}", run_dir.display())))
            }
            _ => Ok(()),
        }
    }

    async fn output(&self, run_dir: &Path, stream: OutputStream) -> Result<Box<dyn JobOutput>, AdapterError> {
        let run = self.runs().get(run_dir.as_os_str()).cloned().flatten();
        Ok(Box::new(SimulatedOutput { run, stream }))
    }
}

impl SimulatedRun {
    /// The end time on the boot clock and the outcome, given the events so far.
    fn end(&self) -> Option<(u64, AttemptOutcome)> {
        let inputs = self.inputs.borrow();
        let own_exit = match &self.program {
            SimulatedProgram::Exits { after_ns, code, .. } => {
                Some((self.started_ns.saturating_add(*after_ns), AttemptOutcome::Code(*code)))
            }
            SimulatedProgram::Cat if !self.spec.input => Some((self.started_ns, AttemptOutcome::Code(0))),
            SimulatedProgram::Cat => inputs.input_ended_ns.map(|at| (at, AttemptOutcome::Code(0))),
        };
        let timed_out = self
            .spec
            .timeout_ms
            .map(|ms| (self.started_ns.saturating_add(ms.saturating_mul(1_000_000)), AttemptOutcome::TimedOut));
        let cancelled = inputs.cancelled_ns.map(|at| (at, AttemptOutcome::Cancelled));
        own_exit.into_iter().chain(timed_out).chain(cancelled).min_by_key(|(at, _)| *at)
    }

    async fn ended(&self) -> AttemptExit {
        let mut inputs = self.inputs.subscribe();
        loop {
            inputs.borrow_and_update();
            let end = self.end();
            let at = end.as_ref().map(|(at, _)| *at);
            if let Some((at, outcome)) = end.filter(|(at, _)| *at <= self.clock.now_ns()) {
                return self.exit(at, outcome);
            }
            let deadline = async {
                match at {
                    Some(at) => self.clock.sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = deadline => {}
                _changed = inputs.changed() => {}
            }
        }
    }

    fn exit(&self, at_ns: u64, outcome: AttemptOutcome) -> AttemptExit {
        let (out, err) =
            (self.full_output(OutputStream::Out).len() as u64, self.full_output(OutputStream::Err).len() as u64);
        AttemptExit {
            outcome,
            out_of_memory: false,
            leftover_processes: 0,
            oom_kills: 0,
            shortage: None,
            cpu_ms: 0,
            memory_peak_bytes: None,
            started_ms: self.started_ns / 1_000_000,
            ended_ms: at_ns / 1_000_000,
            out_bytes: out,
            err_bytes: err,
            out_truncated: out > self.spec.output_bytes_max,
            err_truncated: err > self.spec.output_bytes_max,
            files_lost: Vec::new(),
        }
    }

    fn full_output(&self, stream: OutputStream) -> Vec<u8> {
        match (&self.program, stream) {
            (SimulatedProgram::Exits { prints, .. }, OutputStream::Out) => prints.clone().into_bytes(),
            (SimulatedProgram::Exits { code: 127, .. }, OutputStream::Err) => b"not found\n".to_vec(),
            (SimulatedProgram::Cat, OutputStream::Out) => self.inputs.borrow().input.clone(),
            _ => Vec::new(),
        }
    }

    /// Up to `count` bytes of the stored output, starting at `offset`.
    fn output_at(&self, stream: OutputStream, offset: u64, count: usize) -> Bytes {
        let printed = self.full_output(stream);
        let kept = printed.len().min(usize::try_from(self.spec.output_bytes_max).unwrap_or(usize::MAX));
        let more = printed.get(usize::try_from(offset).unwrap_or(usize::MAX)..kept).unwrap_or_default();
        Bytes::copy_from_slice(more.get(..count).unwrap_or(more))
    }
}

/// A handle to an attempt; `None` if the attempt was lost.
struct SimulatedAttempt(Option<Arc<SimulatedRun>>);

impl SimulatedAttempt {
    fn run(&self) -> Result<&SimulatedRun, AdapterError> {
        self.0.as_deref().ok_or(AdapterError::Ended)
    }
}

#[async_trait]
impl Attempt for SimulatedAttempt {
    fn pid(&self) -> Option<u32> {
        self.0.as_ref().and_then(|run| u32::try_from(run.spec.job).ok())
    }

    async fn feed(&self, offset: u64, bytes: &[u8]) -> Result<u64, AdapterError> {
        let run = self.run()?;
        let mut result = Ok(0);
        run.inputs.send_modify(|inputs| {
            let accepted = inputs.input.len() as u64;
            result = match usize::try_from(accepted.saturating_sub(offset)) {
                _ if inputs.input_ended_ns.is_some() => Err(AdapterError::InputClosed(accepted)),
                _ if offset > accepted => Err(AdapterError::InputGap(accepted)),
                Ok(skipped) => {
                    inputs.input.extend_from_slice(bytes.get(skipped..).unwrap_or_default());
                    Ok(inputs.input.len() as u64)
                }
                Err(_) => Err(AdapterError::InputGap(accepted)),
            };
        });
        result
    }

    async fn input_accepted(&self) -> Result<u64, AdapterError> {
        self.run().map(|run| run.inputs.borrow().input.len() as u64)
    }

    async fn end_input(&self) -> Result<(), AdapterError> {
        let run = self.run()?;
        run.inputs.send_modify(|inputs| {
            inputs.input_ended_ns.get_or_insert_with(|| run.clock.now_ns());
        });
        Ok(())
    }

    async fn cancel(&self, _grace_ms: u64) -> Result<(), AdapterError> {
        if let Some(run) = &self.0 {
            run.inputs.send_modify(|inputs| {
                inputs.cancelled_ns.get_or_insert_with(|| run.clock.now_ns());
            });
        }
        Ok(())
    }

    async fn ended(&self) -> Result<AttemptExit, AdapterError> {
        let lost = || AttemptExit {
            outcome: AttemptOutcome::Lost("the host crashed while the job was running".to_owned()),
            out_of_memory: false,
            leftover_processes: 0,
            oom_kills: 0,
            shortage: None,
            cpu_ms: 0,
            memory_peak_bytes: None,
            started_ms: 0,
            ended_ms: 0,
            out_bytes: 0,
            err_bytes: 0,
            out_truncated: false,
            err_truncated: false,
            files_lost: Vec::new(),
        };
        match &self.0 {
            Some(run) => Ok(run.ended().await),
            None => Ok(lost()),
        }
    }
}

struct SimulatedOutput {
    run: Option<Arc<SimulatedRun>>,
    stream: OutputStream,
}

#[async_trait]
impl JobOutput for SimulatedOutput {
    async fn read(&mut self, offset: u64, count: usize) -> Result<Bytes, AdapterError> {
        let Some(run) = &self.run else { return Ok(Bytes::new()) };
        let mut inputs = run.inputs.subscribe();
        loop {
            inputs.borrow_and_update();
            let more = run.output_at(self.stream, offset, count);
            if !more.is_empty() {
                return Ok(more);
            }
            tokio::select! {
                _exit = run.ended() => return Ok(Bytes::new()),
                _changed = inputs.changed() => {}
            }
        }
    }

    async fn read_now(&mut self, offset: u64, count: usize) -> Result<Bytes, AdapterError> {
        Ok(self.run.as_ref().map(|run| run.output_at(self.stream, offset, count)).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_host::HostClock;

    fn test_spec(line: &str, run_dir: &Path) -> AttemptSpec {
        AttemptSpec {
            job: 7,
            attempt: 1,
            index: None,
            scheduled_ms: None,
            argv: ["/bin/sh", "-c", line].map(str::to_owned).into(),
            env: Vec::new(),
            secrets: Vec::new(),
            cpus: 1,
            memory_bytes: 1 << 20,
            disk_bytes: 1 << 20,
            network: false,
            timeout_ms: None,
            grace_ms: 0,
            output_bytes_max: 1 << 20,
            input: true,
            boot: None,
            container: None,
            has_tree: false,
            egress: None,
            shared_vm_dir: None,
            run_dir: run_dir.to_owned(),
        }
    }

    #[tokio::test]
    async fn known_programs_run_and_others_exit_with_127() {
        let (host, dir) = (SimulatedAdapter::new(Arc::new(HostClock)), tempfile::tempdir().unwrap());
        for (index, (line, code, printed)) in
            [("true", 0, ""), ("exit 3", 3, ""), ("sleep 1ms", 0, ""), ("echo a b", 0, "a b\n"), ("rm -rf /", 127, "")]
                .into_iter()
                .enumerate()
        {
            let run_dir = dir.path().join(index.to_string());
            let attempt = host.start(&test_spec(line, &run_dir)).await.unwrap();
            assert_eq!(attempt.ended().await.unwrap().outcome, AttemptOutcome::Code(code), "{line}");
            let mut out = host.output(&run_dir, OutputStream::Out).await.unwrap();
            assert_eq!(out.read(0, 100).await.unwrap(), printed, "{line}");
            assert!(host.start(&test_spec(line, &run_dir)).await.is_err(), "a run directory is used only once");
        }
        assert!(host.running().is_empty());
    }

    #[tokio::test]
    async fn cat_can_be_adopted_and_ends_with_its_input() {
        let (host, dir) = (SimulatedAdapter::new(Arc::new(HostClock)), tempfile::tempdir().unwrap());
        let attempt = host.start(&test_spec("cat", dir.path())).await.unwrap();
        assert_eq!(attempt.feed(0, b"one ").await.unwrap(), 4);
        drop(attempt);
        let attempt = host.adopt(dir.path()).await.unwrap().unwrap();
        assert_eq!(attempt.input_accepted().await.unwrap(), 4);
        assert_eq!(attempt.feed(2, b"e two").await.unwrap(), 7, "bytes already accepted are skipped");
        assert_eq!(attempt.feed(9, b"x").await, Err(AdapterError::InputGap(7)));
        attempt.end_input().await.unwrap();
        assert_eq!(attempt.ended().await.unwrap().outcome, AttemptOutcome::Code(0));
        let mut out = host.output(dir.path(), OutputStream::Out).await.unwrap();
        assert_eq!((out.read(0, 5).await.unwrap(), out.read(5, 9).await.unwrap()), ("one t".into(), "wo".into()));
        assert_eq!(out.read(7, 9).await.unwrap(), "");
        let other = dir.path().join("other");
        host.start(&test_spec("sleep 1h", &other)).await.unwrap();
        host.crash();
        let lost = host.adopt(&other).await.unwrap().unwrap();
        assert!(matches!(lost.ended().await.unwrap().outcome, AttemptOutcome::Lost(_)));
        let ended = host.adopt(dir.path()).await.unwrap().unwrap();
        assert_eq!(ended.ended().await.unwrap().outcome, AttemptOutcome::Code(0), "an ended attempt survives a crash");
        host.remove(dir.path()).await.unwrap();
        assert!(host.adopt(dir.path()).await.unwrap().is_none());
    }

    #[tokio::test]
    async fn timeout_and_cancellation_end_an_attempt() {
        let (host, dir) = (SimulatedAdapter::new(Arc::new(HostClock)), tempfile::tempdir().unwrap());
        let timed_out = AttemptSpec { timeout_ms: Some(1), ..test_spec("sleep 1h", &dir.path().join("1")) };
        assert_eq!(host.start(&timed_out).await.unwrap().ended().await.unwrap().outcome, AttemptOutcome::TimedOut);
        let inputs = host.start(&test_spec("cat", &dir.path().join("2"))).await.unwrap();
        assert_eq!(host.running().len(), 1);
        inputs.cancel(0).await.unwrap();
        assert_eq!(inputs.ended().await.unwrap().outcome, AttemptOutcome::Cancelled);
    }
}
