//! `isolation=vm`: a job's command runs in a machine that is there for it alone.
//!
//! To this host it is a job like others: a process in a sandbox (`process/`), with a shim that outlives the daemon, keeps what it prints, looks
//! at the clock and at its limits, and knows its end. Only that this process is `blixard machine` (`machine.rs`), which boots QEMU and has the
//! command run by the guest's agent. So whatever breaks out of the guest is in the sandbox of a job, with a user of its own and, unless the job
//! has asked for one, no network.

mod files;
pub mod machine;
pub mod pool;
pub mod shared;

pub use pool::Pool;
pub use shared::Shared;

use super::process::{Machine, Process};
use super::{Adapter, AdapterError, Attempt, Boot, Exit, Order, Output, Which};
use crate::engine::host::cgroups::mapping_overhead_bytes;
use crate::engine::host::command;
use crate::engine::hypervisor::Qemu;
use crate::engine::hypervisor::qemu::{JobMachine, TRANSLATED_MIB};
use crate::guest::exec_protocol::Ask;
use async_trait::async_trait;
use shared::Place;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The command, as the guest takes it: the first line of what the machine reads. In the run folder.
const ASK: &str = "ask";
/// Where a command begins in its guest.
const WORK: &str = "/work";
/// The least memory of a guest, in bytes: a kernel, its modules and the agent.
pub const MEMORY_BYTES_MIN: u64 = 96 << 20;
/// What QEMU takes beside the guest's memory, in bytes: its own, and the code that it makes of the guest's when it emulates.
const OVERHEAD_BYTES: u64 = (128 + TRANSLATED_MIB) << 20;

/// Commands in machines of their own.
#[derive(Debug)]
pub struct Vm {
    process: Arc<Process>,
    qemu: Arc<Qemu>,
}

impl Vm {
    /// With the sandboxes of `process`, and this QEMU.
    pub fn new(process: Arc<Process>, qemu: Arc<Qemu>) -> Vm {
        Vm { process, qemu }
    }

    /// What it boots, if it is an order for a machine.
    fn check<'o>(&self, order: &'o Order) -> Result<&'o Boot, AdapterError> {
        let Some(boot) = &order.boot else {
            return Err(AdapterError::Refused("there is nothing to boot its machine from: say image=".to_owned()));
        };
        if order.memory_bytes < MEMORY_BYTES_MIN {
            let least = MEMORY_BYTES_MIN >> 20;
            return Err(AdapterError::Refused(format!(
                "memory= is at least {least}M in a machine: a kernel is in it, too"
            )));
        }
        Ok(boot)
    }

    fn machine(&self, order: &Order, boot: &Boot) -> Machine {
        let job = JobMachine {
            cpus: order.cpus,
            memory_bytes: order.memory_bytes,
            kernel: "/image/kernel",
            initrd: "/image/initrd",
            cmdline: &boot.cmdline,
            network: order.network,
        };
        let arguments = ["machine", "--"].map(str::to_owned).into_iter().chain(self.qemu.for_job(&job)).collect();
        let files = vec![(boot.kernel.clone(), "kernel".to_owned()), (boot.initrd.clone(), "initrd".to_owned())];
        let device = self.qemu.kvm().map(|(path, group)| (path.to_owned(), group));
        let memory_bytes = OVERHEAD_BYTES + mapping_overhead_bytes(order.memory_bytes);
        Machine { arguments, files, device, socket: None, memory_bytes }
    }
}

/// What the guest is asked.
fn ask_of(order: &Order) -> Ask {
    Ask {
        argv: order.argv.clone(),
        env: order.variables(),
        dir: WORK.to_owned(),
        disk_bytes: Some(order.disk_bytes),
        input: order.input,
    }
}

fn failed(run_dir: &Path, error: &io::Error) -> AdapterError {
    AdapterError::Failed(format!("{}: {error}", run_dir.join(ASK).display()))
}

#[async_trait]
impl Adapter for Vm {
    fn name(&self) -> &'static str {
        "vm"
    }

    async fn probe(&self) -> Result<(), AdapterError> {
        self.process.probe().await?;
        let said = command::run(self.qemu.binary(), &["--version"]).await;
        said.map(drop)
            .map_err(|error| AdapterError::Unavailable(format!("jobs can't have machines of their own: {error}")))
    }

    async fn start(&self, order: &Order) -> Result<Arc<dyn Attempt>, AdapterError> {
        let boot = self.check(order)?;
        let line = ask_of(order).print() + "\n";
        std::fs::write(order.run_dir.join(ASK), line).map_err(|error| failed(&order.run_dir, &error))?;
        let attempt =
            self.process.begin(&Order { input: true, ..order.clone() }, Some(self.machine(order, boot))).await?;
        Asked::tell(attempt, &order.run_dir, None).await
    }

    async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError> {
        match self.process.adopt(run_dir).await? {
            // Whoever started it may have been cut off before the machine was told what for.
            Some(attempt) => Asked::tell(attempt, run_dir, None).await.map(Some),
            None => Ok(None),
        }
    }

    async fn remove(&self, run_dir: &Path) -> Result<(), AdapterError> {
        self.process.remove(run_dir).await
    }

    async fn output(&self, run_dir: &Path, which: Which) -> Result<Box<dyn Output>, AdapterError> {
        self.process.output(run_dir, which).await
    }
}

/// A machine that was told what it is for. That was the beginning of its input, which the job never sees.
struct Asked {
    attempt: Arc<dyn Attempt>,
    /// How long that was, in bytes.
    asked_bytes: u64,
    /// Its channel to a machine that it visits.
    _place: Option<Place>,
}

impl Asked {
    async fn tell(
        attempt: Arc<dyn Attempt>,
        run_dir: &Path,
        place: Option<Place>,
    ) -> Result<Arc<dyn Attempt>, AdapterError> {
        let line = std::fs::read(run_dir.join(ASK)).map_err(|error| failed(run_dir, &error))?;
        let asked = Asked { attempt, asked_bytes: line.len() as u64, _place: place };
        let told = match asked.attempt.taken().await {
            // It was told before. Fed again, it would wait for a job that does not read.
            Ok(taken) if taken >= asked.asked_bytes => Ok(taken),
            Ok(_) => asked.attempt.feed(0, &line).await,
            Err(error) => Err(error),
        };
        match told {
            // The errors: it has ended, or will say itself why it could not begin.
            Ok(_) | Err(AdapterError::Ended | AdapterError::InputClosed(_)) => {}
            Err(error) => return Err(AdapterError::Unsure(error.to_string())),
        }
        let reads = Ask::parse(String::from_utf8_lossy(&line).trim_end_matches('\n')).is_ok_and(|ask| ask.input);
        if !reads {
            asked.attempt.end_input().await.map_err(|error| AdapterError::Unsure(error.to_string()))?;
        }
        Ok(Arc::new(asked))
    }

    fn of_job(&self, error: AdapterError) -> AdapterError {
        match error {
            AdapterError::InputClosed(taken) => AdapterError::InputClosed(taken.saturating_sub(self.asked_bytes)),
            AdapterError::InputGap(taken) => AdapterError::InputGap(taken.saturating_sub(self.asked_bytes)),
            error => error,
        }
    }
}

#[async_trait]
impl Attempt for Asked {
    fn pid(&self) -> Option<u32> {
        self.attempt.pid()
    }

    async fn feed(&self, offset: u64, bytes: &[u8]) -> Result<u64, AdapterError> {
        let taken = self.attempt.feed(offset.saturating_add(self.asked_bytes), bytes).await;
        taken.map(|taken| taken.saturating_sub(self.asked_bytes)).map_err(|error| self.of_job(error))
    }

    async fn taken(&self) -> Result<u64, AdapterError> {
        let taken = self.attempt.taken().await;
        taken.map(|taken| taken.saturating_sub(self.asked_bytes)).map_err(|error| self.of_job(error))
    }

    async fn end_input(&self) -> Result<(), AdapterError> {
        self.attempt.end_input().await
    }

    async fn cancel(&self, grace_ms: u64) -> Result<(), AdapterError> {
        self.attempt.cancel(grace_ms).await
    }

    async fn ended(&self) -> Result<Exit, AdapterError> {
        self.attempt.ended().await
    }
}
