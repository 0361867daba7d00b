//! Jobs without processes: for nodes whose machines are simulated, and for tests of what is above. An attempt is in the memory of the
//! process, and goes on while nobody looks after it, by the host's boot-time clock.
//!
//! It knows some programs: `true`, `false`, `exit N`, `sleep DURATION`, `echo WORDS`, `cat`. Every other one is not found (code 127).

use super::{Adapter, AdapterError, Attempt, Exit, How, Order, Output, Which};
use crate::engine::host::BootClock;
use crate::text::duration;
use async_trait::async_trait;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// Its name.
pub const SIMULATED: &str = "simulated";
/// The most attempts at a time.
const RUNS_MAX: usize = 1 << 20;

/// The attempts of a host. A clone is the same host.
#[derive(Clone)]
pub struct Simulated {
    clock: Arc<dyn BootClock>,
    /// By run folder, as bytes, which are compared faster than paths; None: it was started, and the host has fallen since.
    runs: Arc<Mutex<BTreeMap<OsString, Option<Arc<Run>>>>>,
    /// By job: how often one was started.
    starts: Arc<Mutex<BTreeMap<u64, u64>>>,
}

/// What a program does.
#[derive(Debug, Clone)]
enum Program {
    Ends { after_ns: u64, code: u8, prints: String },
    Copies,
}

impl Program {
    fn of(argv: &[String]) -> Program {
        let line = match argv {
            [sh, c, line] if sh == "/bin/sh" && c == "-c" => line.clone(),
            words => words.join(" "),
        };
        let ends = |after_ns, code, prints: &str| Program::Ends { after_ns, code, prints: prints.to_owned() };
        match line.split_whitespace().collect::<Vec<_>>().as_slice() {
            ["true"] => ends(0, 0, ""),
            ["false"] => ends(0, 1, ""),
            ["exit", code] => ends(0, code.parse().unwrap_or(2), ""),
            ["sleep", time] => ends(duration::parse(time).unwrap_or_default().saturating_mul(1_000_000), 0, ""),
            ["echo", words @ ..] => ends(0, 0, &format!("{}\n", words.join(" "))),
            ["cat"] => Program::Copies,
            _ => ends(0, 127, ""),
        }
    }
}

struct Run {
    clock: Arc<dyn BootClock>,
    order: Order,
    program: Program,
    begun_ns: u64,
    told: watch::Sender<Told>,
}

/// What it has been told.
#[derive(Debug, Clone, Default)]
struct Told {
    input: Vec<u8>,
    input_ended_ns: Option<u64>,
    cancelled_ns: Option<u64>,
}

impl Simulated {
    /// A host on which nothing runs.
    pub fn new(clock: Arc<dyn BootClock>) -> Simulated {
        Simulated { clock, runs: Arc::default(), starts: Arc::default() }
    }

    fn runs(&self) -> MutexGuard<'_, BTreeMap<OsString, Option<Arc<Run>>>> {
        self.runs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The host falls, as when its power goes: what ran is lost. What had ended, and what that has printed, stays.
    pub fn fall(&self) {
        let runs = |run: &mut Arc<Run>| run.end().is_none_or(|(at, _)| at > run.clock.now_ns());
        self.runs().values_mut().for_each(|run| drop(run.take_if(runs)));
    }

    fn starts(&self) -> MutexGuard<'_, BTreeMap<u64, u64>> {
        self.starts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many attempts of a job were started here.
    pub fn starts_of(&self, job: u64) -> u64 {
        self.starts().get(&job).copied().unwrap_or_default()
    }

    /// The orders of those that run now.
    pub fn running(&self) -> Vec<Order> {
        let runs = self.runs();
        let running = runs.values().flatten().filter(|run| run.end().is_none_or(|(at, _)| at > run.clock.now_ns()));
        running.map(|run| run.order.clone()).collect()
    }
}

#[async_trait]
impl Adapter for Simulated {
    fn name(&self) -> &'static str {
        SIMULATED
    }

    fn outlives(&self) -> bool {
        false
    }

    async fn probe(&self) -> Result<(), AdapterError> {
        Ok(())
    }

    async fn start(&self, order: &Order) -> Result<Arc<dyn Attempt>, AdapterError> {
        let mut runs = self.runs();
        if runs.len() >= RUNS_MAX {
            return Err(AdapterError::Failed(format!("no capacity: {RUNS_MAX} attempts are the most")));
        }
        if runs.contains_key(order.run_dir.as_os_str()) {
            return Err(AdapterError::Refused(format!("{}: something was started there", order.run_dir.display())));
        }
        let (clock, program) = (self.clock.clone(), Program::of(&order.argv));
        let begun_ns = clock.now_ns();
        let run = Arc::new(Run { clock, order: order.clone(), program, begun_ns, told: watch::Sender::default() });
        runs.insert(order.run_dir.clone().into(), Some(run.clone()));
        let mut starts = self.starts();
        if starts.len() < RUNS_MAX || starts.contains_key(&order.job) {
            *starts.entry(order.job).or_default() += 1;
        }
        Ok(Arc::new(Watched(Some(run))))
    }

    async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError> {
        Ok(self.runs().get(run_dir.as_os_str()).map(|run| Arc::new(Watched(run.clone())) as Arc<dyn Attempt>))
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

    async fn output(&self, run_dir: &Path, which: Which) -> Result<Box<dyn Output>, AdapterError> {
        let run = self.runs().get(run_dir.as_os_str()).cloned().flatten();
        Ok(Box::new(Printed { run, which }))
    }
}

impl Run {
    /// When it ends, by the boot-time clock, and how, as far as is known now.
    fn end(&self) -> Option<(u64, How)> {
        let told = self.told.borrow();
        let by_itself = match &self.program {
            Program::Ends { after_ns, code, .. } => Some((self.begun_ns.saturating_add(*after_ns), How::Code(*code))),
            Program::Copies => told.input_ended_ns.map(|at| (at, How::Code(0))),
        };
        let late =
            self.order.timeout_ms.map(|ms| (self.begun_ns.saturating_add(ms.saturating_mul(1_000_000)), How::TimedOut));
        let cancelled = told.cancelled_ns.map(|at| (at, How::Cancelled));
        by_itself.into_iter().chain(late).chain(cancelled).min_by_key(|(at, _)| *at)
    }

    /// Waits for its end.
    async fn ended(&self) -> Exit {
        let mut told = self.told.subscribe();
        loop {
            told.borrow_and_update();
            let end = self.end();
            let at = end.as_ref().map(|(at, _)| *at);
            if let Some((at, how)) = end.filter(|(at, _)| *at <= self.clock.now_ns()) {
                return self.exit(at, how);
            }
            let come = async {
                match at {
                    Some(at) => self.clock.sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = come => {}
                _changed = told.changed() => {}
            }
        }
    }

    fn exit(&self, at_ns: u64, how: How) -> Exit {
        let (out, err) = (self.printed(Which::Out).len() as u64, self.printed(Which::Err).len() as u64);
        Exit {
            how,
            out_of_memory: false,
            cpu_ms: 0,
            memory_peak_bytes: None,
            started_ms: self.begun_ns / 1_000_000,
            ended_ms: at_ns / 1_000_000,
            out_bytes: out,
            err_bytes: err,
            out_cut: out > self.order.output_bytes_max,
            err_cut: err > self.order.output_bytes_max,
            files_lost: Vec::new(),
        }
    }

    fn printed(&self, which: Which) -> Vec<u8> {
        match (&self.program, which) {
            (Program::Ends { prints, .. }, Which::Out) => prints.clone().into_bytes(),
            (Program::Ends { code: 127, .. }, Which::Err) => b"not found\n".to_vec(),
            (Program::Copies, Which::Out) => self.told.borrow().input.clone(),
            _ => Vec::new(),
        }
    }

    /// At most so much of what is kept after so many bytes.
    fn printed_after(&self, which: Which, offset: u64, count: usize) -> Bytes {
        let printed = self.printed(which);
        let kept = printed.len().min(usize::try_from(self.order.output_bytes_max).unwrap_or(usize::MAX));
        let more = printed.get(usize::try_from(offset).unwrap_or(usize::MAX)..kept).unwrap_or_default();
        Bytes::copy_from_slice(more.get(..count).unwrap_or(more))
    }
}

/// One that somebody looks after; None: it is lost.
struct Watched(Option<Arc<Run>>);

impl Watched {
    fn run(&self) -> Result<&Run, AdapterError> {
        self.0.as_deref().ok_or(AdapterError::Ended)
    }
}

#[async_trait]
impl Attempt for Watched {
    fn pid(&self) -> Option<u32> {
        self.0.as_ref().and_then(|run| u32::try_from(run.order.job).ok())
    }

    async fn feed(&self, offset: u64, bytes: &[u8]) -> Result<u64, AdapterError> {
        let run = self.run()?;
        let mut result = Ok(0);
        run.told.send_modify(|told| {
            let taken = told.input.len() as u64;
            result = match usize::try_from(taken.saturating_sub(offset)) {
                _ if told.input_ended_ns.is_some() => Err(AdapterError::InputClosed(taken)),
                _ if offset > taken => Err(AdapterError::InputGap(taken)),
                Ok(skipped) => {
                    told.input.extend_from_slice(bytes.get(skipped..).unwrap_or_default());
                    Ok(told.input.len() as u64)
                }
                Err(_) => Err(AdapterError::InputGap(taken)),
            };
        });
        result
    }

    async fn taken(&self) -> Result<u64, AdapterError> {
        self.run().map(|run| run.told.borrow().input.len() as u64)
    }

    async fn end_input(&self) -> Result<(), AdapterError> {
        let run = self.run()?;
        run.told.send_modify(|told| {
            told.input_ended_ns.get_or_insert_with(|| run.clock.now_ns());
        });
        Ok(())
    }

    async fn cancel(&self, _grace_ms: u64) -> Result<(), AdapterError> {
        if let Some(run) = &self.0 {
            run.told.send_modify(|told| {
                told.cancelled_ns.get_or_insert_with(|| run.clock.now_ns());
            });
        }
        Ok(())
    }

    async fn ended(&self) -> Result<Exit, AdapterError> {
        let lost = || Exit {
            how: How::Lost("its host has fallen while it ran".to_owned()),
            out_of_memory: false,
            cpu_ms: 0,
            memory_peak_bytes: None,
            started_ms: 0,
            ended_ms: 0,
            out_bytes: 0,
            err_bytes: 0,
            out_cut: false,
            err_cut: false,
            files_lost: Vec::new(),
        };
        match &self.0 {
            Some(run) => Ok(run.ended().await),
            None => Ok(lost()),
        }
    }
}

struct Printed {
    run: Option<Arc<Run>>,
    which: Which,
}

#[async_trait]
impl Output for Printed {
    async fn read(&mut self, offset: u64, count: usize) -> Result<Bytes, AdapterError> {
        let Some(run) = &self.run else { return Ok(Bytes::new()) };
        let mut told = run.told.subscribe();
        loop {
            told.borrow_and_update();
            let more = run.printed_after(self.which, offset, count);
            if !more.is_empty() {
                return Ok(more);
            }
            tokio::select! {
                _exit = run.ended() => return Ok(Bytes::new()),
                _changed = told.changed() => {}
            }
        }
    }

    async fn read_now(&mut self, offset: u64, count: usize) -> Result<Bytes, AdapterError> {
        Ok(self.run.as_ref().map(|run| run.printed_after(self.which, offset, count)).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::host::HostClock;

    fn order(line: &str, run_dir: &Path) -> Order {
        Order {
            job: 7,
            attempt: 1,
            index: None,
            run_for_ms: None,
            argv: ["/bin/sh", "-c", line].map(str::to_owned).into(),
            env: Vec::new(),
            cpus: 1,
            memory_bytes: 1 << 20,
            disk_bytes: 1 << 20,
            network: false,
            timeout_ms: None,
            grace_ms: 0,
            output_bytes_max: 1 << 20,
            input: true,
            boot: None,
            visits: None,
            run_dir: run_dir.to_owned(),
        }
    }

    #[tokio::test]
    async fn what_it_knows_runs_and_every_other_program_is_not_found() {
        let (host, folder) = (Simulated::new(Arc::new(HostClock)), tempfile::tempdir().unwrap());
        for (nth, (line, code, printed)) in
            [("true", 0, ""), ("exit 3", 3, ""), ("sleep 1ms", 0, ""), ("echo a b", 0, "a b\n"), ("rm -rf /", 127, "")]
                .into_iter()
                .enumerate()
        {
            let run_dir = folder.path().join(nth.to_string());
            let attempt = host.start(&order(line, &run_dir)).await.unwrap();
            assert_eq!(attempt.ended().await.unwrap().how, How::Code(code), "{line}");
            let mut out = host.output(&run_dir, Which::Out).await.unwrap();
            assert_eq!(out.read(0, 100).await.unwrap(), printed, "{line}");
            assert!(host.start(&order(line, &run_dir)).await.is_err(), "one attempt, one folder");
        }
        assert!(host.running().is_empty());
    }

    #[tokio::test]
    async fn one_that_copies_ends_with_its_input_and_is_found_by_whoever_adopts_it() {
        let (host, folder) = (Simulated::new(Arc::new(HostClock)), tempfile::tempdir().unwrap());
        let attempt = host.start(&order("cat", folder.path())).await.unwrap();
        assert_eq!(attempt.feed(0, b"one ").await.unwrap(), 4);
        drop(attempt);
        let attempt = host.adopt(folder.path()).await.unwrap().unwrap();
        assert_eq!(attempt.taken().await.unwrap(), 4);
        assert_eq!(attempt.feed(2, b"e two").await.unwrap(), 7, "what it had is passed over");
        assert_eq!(attempt.feed(9, b"x").await, Err(AdapterError::InputGap(7)));
        attempt.end_input().await.unwrap();
        assert_eq!(attempt.ended().await.unwrap().how, How::Code(0));
        let mut out = host.output(folder.path(), Which::Out).await.unwrap();
        assert_eq!((out.read(0, 5).await.unwrap(), out.read(5, 9).await.unwrap()), ("one t".into(), "wo".into()));
        assert_eq!(out.read(7, 9).await.unwrap(), "");
        let other = folder.path().join("other");
        host.start(&order("sleep 1h", &other)).await.unwrap();
        host.fall();
        let lost = host.adopt(&other).await.unwrap().unwrap();
        assert!(matches!(lost.ended().await.unwrap().how, How::Lost(_)));
        let ended = host.adopt(folder.path()).await.unwrap().unwrap();
        assert_eq!(ended.ended().await.unwrap().how, How::Code(0), "what had ended has ended");
        host.remove(folder.path()).await.unwrap();
        assert!(host.adopt(folder.path()).await.unwrap().is_none());
    }

    #[tokio::test]
    async fn it_is_ended_by_its_time_and_by_whoever_cancels_it() {
        let (host, folder) = (Simulated::new(Arc::new(HostClock)), tempfile::tempdir().unwrap());
        let late = Order { timeout_ms: Some(1), ..order("sleep 1h", &folder.path().join("1")) };
        assert_eq!(host.start(&late).await.unwrap().ended().await.unwrap().how, How::TimedOut);
        let told = host.start(&order("cat", &folder.path().join("2"))).await.unwrap();
        assert_eq!(host.running().len(), 1);
        told.cancel(0).await.unwrap();
        assert_eq!(told.ended().await.unwrap().how, How::Cancelled);
    }
}
