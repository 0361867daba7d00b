//! A member's host: it starts the daemon on a runtime with a paused clock, delivers its packets, and crashes it.

use super::cluster::{Cluster, WantedRole};
use super::daemon::{Daemon, LOG_DIR};
use super::oracle::Promise;
use super::transport::{self, Body, Packet, Response};
use crate::clocks::HostClocks;
use blixard::engine::log::raft::{Disk, OpenMode, read_offline_on};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::Instant;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// The page cache survives.
    Kill,
    PowerFailure,
}

struct Process {
    daemon: Arc<Daemon>,
    main: JoinHandle<()>,
    /// The time up to which the runtime has run.
    clock: Instant,
    /// The time spent frozen, on the host's own clock.
    missed_ms: u64,
    /// The newest record that was seen applied.
    seen_seq: u64,
    runtime: Runtime,
}

pub struct Host {
    cluster: Arc<Cluster>,
    index: usize,
    clocks: HostClocks,
    process: Option<Process>,
    runs: u64,
    /// What happens when the disk halts the host, and the downtime after it.
    next_crash: (Crash, u64),
    /// When the daemon starts, if it is down.
    pub starts_at: u64,
    pub frozen_until: u64,
}

pub fn paused_runtime(event_interval: u32) -> io::Result<Runtime> {
    Builder::new_current_thread().enable_time().start_paused(true).event_interval(event_interval).build()
}

impl Host {
    /// Creates a host that has the cluster's secret, as after its enrollment.
    pub fn new(cluster: &Arc<Cluster>, index: usize) -> io::Result<Host> {
        let disk = &cluster.disks[index];
        let dir = disk.create_dir(Path::new(LOG_DIR))?;
        let secret = disk.open(&dir.join("secret"), OpenMode::CreateNew)?;
        secret.write_all_at(&[b'7'; 64], 0)?;
        secret.sync_all()?;
        dir.ancestors().try_for_each(|dir| disk.sync_dir(dir))?;
        let clocks = HostClocks::new(&mut cluster.world.random());
        let next_crash = (Crash::Kill, 0);
        Ok(Host {
            cluster: cluster.clone(),
            index,
            clocks,
            process: None,
            runs: 0,
            next_crash,
            starts_at: 0,
            frozen_until: 0,
        })
    }

    pub fn daemon(&self) -> Option<&Daemon> {
        self.process.as_ref().map(|process| &*process.daemon)
    }

    /// Whether the daemon leads, in its own view.
    pub fn is_leader(&self) -> bool {
        self.process.as_ref().is_some_and(|process| {
            // The health depends on the runtime's clock.
            let _context = process.runtime.enter();
            process.daemon.engine.get().is_some_and(|engine| engine.health().leader == Some(self.index as u64 + 1))
        })
    }

    pub fn term(&self) -> Option<u64> {
        let process = self.process.as_ref()?;
        let _context = process.runtime.enter();
        Some(process.daemon.engine.get()?.health().term)
    }

    fn start(&mut self) -> io::Result<()> {
        self.runs += 1;
        let (cluster, index) = (self.cluster.clone(), self.index);
        cluster.world.trace(format_args!("node {} starts run {}", index + 1, self.runs));
        let runtime = paused_runtime(cluster.world.random().between(1, 61) as u32)?;
        let daemon = Arc::new(Daemon::new(&cluster, index, self.runs));
        let running = daemon.clone().run();
        let main = runtime.spawn(async move {
            if let Err(reason) = running.await {
                cluster.violation_on(index, format_args!("{reason}"));
            }
        });
        let clock = runtime.block_on(async { Instant::now() });
        self.process = Some(Process { daemon, main, clock, missed_ms: 0, seen_seq: 0, runtime });
        Ok(())
    }

    /// Passes a packet to the daemon, which handles it in its next turn.
    pub fn deliver(&self, Packet { from, to, body, caller }: Packet) {
        match (body, &self.process) {
            (Body::Response(response), _) => drop(caller.send(response)),
            (Body::Request(request), Some(Process { daemon, runtime, .. })) => {
                let server = (daemon.rpc_handler.clone(), daemon.log.get().cloned(), daemon.archive.get().cloned());
                let transport = daemon.transport.clone();
                runtime.spawn(async move { transport.serve(server, (from, caller), request).await });
            }
            (Body::Request(_), None) => {
                let refusal = Packet { from: to, to: from, body: Body::Response(Response::Refused), caller };
                transport::send(&self.cluster, refusal, 0);
            }
        }
    }

    /// Runs the host for `dt_ms` of simulated time.
    pub fn advance(&mut self, dt_ms: u64) -> io::Result<()> {
        let cluster = self.cluster.clone();
        let now = cluster.world.now();
        let own_ms = self.clocks.advance(now, dt_ms, &cluster.world.hosts[self.index]);
        let Some(process) = &mut self.process else {
            let may_start = self.index == 0 || cluster.is_bootstrapped.load(Ordering::Relaxed);
            let is_due = may_start && now >= self.starts_at && cluster.role(self.index) != WantedRole::Spare;
            return if is_due && !cluster.must_rejoin(self.index) { self.start() } else { Ok(()) };
        };
        if now < self.frozen_until {
            process.missed_ms += own_ms;
            return Ok(());
        }
        let missed = Duration::from_millis(std::mem::take(&mut process.missed_ms));
        process.clock += missed + Duration::from_millis(own_ms);
        let until = process.clock;
        process.runtime.block_on(async {
            if !missed.is_zero() {
                tokio::time::advance(missed).await;
            }
            tokio::time::sleep_until(until).await;
        });
        let has_exited = process.main.is_finished();
        self.observe();
        if cluster.disks[self.index].is_halted() {
            self.crash(self.next_crash.0, self.next_crash.1)
        } else if has_exited {
            self.crash(Crash::Kill, 100)
        } else {
            Ok(())
        }
    }

    /// Passes the engine's newest state to the oracle.
    fn observe(&mut self) {
        let Some(process) = &mut self.process else { return };
        let Some(engine) = process.daemon.engine.get() else { return };
        let seq = engine.state().seq();
        if seq != std::mem::replace(&mut process.seen_seq, seq)
            && let Some(digest) = engine.digest_of(seq)
        {
            self.cluster.world.trace(format_args!("node {} is at record {seq} with digest {digest}", self.index + 1));
            self.cluster.oracle().on_applied(self.index, seq, &digest);
        }
    }

    /// Crashes the host after this many more writes and syncs, in this run of the daemon or in the next.
    pub fn crash_after(&mut self, operations: u64, crash: Crash, downtime_ms: u64) {
        self.next_crash = (crash, downtime_ms);
        self.cluster.disks[self.index].halt_after(Some(operations));
    }

    pub fn crash(&mut self, crash: Crash, downtime_ms: u64) -> io::Result<()> {
        let (world, disk) = (&self.cluster.world, &self.cluster.disks[self.index]);
        world.trace(format_args!("node {} goes down: {crash:?}", self.index + 1));
        (self.process, self.frozen_until, self.starts_at) = (None, 0, world.now() + downtime_ms);
        disk.resume();
        if crash == Crash::PowerFailure {
            disk.cut_power();
            self.cluster.oracle().counts.power_failures += 1;
            self.check_files()?;
        }
        Ok(())
    }

    /// Reads a copy of the disk, because the other members would soon repair a loss on the disk itself.
    fn check_files(&self) -> io::Result<()> {
        if self.cluster.oracle().promise(self.index) == Promise::default() {
            return Ok(());
        }
        let copy = Arc::new(self.cluster.disks[self.index].copy());
        match paused_runtime(1)?.block_on(read_offline_on(copy, Path::new(LOG_DIR), false)) {
            Ok(log) => {
                self.cluster.oracle().check_files(self.index, &log);
                self.check_archive(log.snapshot.as_ref().map_or(0, |snapshot| snapshot.seq));
            }
            Err(error) => self.cluster.violation_on(self.index, format_args!("cannot reopen its files: {error}")),
        }
        Ok(())
    }

    /// The log cannot supply the archive's records before its snapshot.
    fn check_archive(&self, snapshot_seq: u64) {
        let Some(archive) = self.cluster.tofu.as_ref().map(|tofu| &tofu.archives[self.index]) else { return };
        let seq = archive.store().position().seq;
        if seq < snapshot_seq && !archive.is_lost() {
            let description = format_args!("has a snapshot at record {snapshot_seq}, but its archive ends at {seq}");
            self.cluster.violation_on(self.index, description);
        }
    }
}
