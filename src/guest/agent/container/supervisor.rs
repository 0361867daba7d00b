//! The supervisor of a container's entry point, which keeps the host informed. The VM powers off when it exits.

use std::convert::Infallible;
use std::fs;
use std::io;
use std::process::ExitCode;
use std::time::Duration;

use blixard_guest::service::{Message, RunningService, Settings};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::entry_point::EntryPoint;
use super::host::Host;
use super::output::flush_console;
use super::unmounted::UnmountedData;
use super::watch::{DeviceEvents, DirectoryEvents};
use super::{SUPERVISOR_SOCKET, add_kernel_interfaces, config, has_files, prepare, relay, systems, volumes};
use crate::service::kept_shares;
use crate::subprocess::say;

/// A service with a wrong setting usually fails within this time.
const STEADY_AFTER: Duration = Duration::from_secs(2);

pub(super) fn run() -> io::Result<ExitCode> {
    let _done_by_the_agent = add_kernel_interfaces();
    let listener = relay::listen(SUPERVISOR_SOCKET)?;
    let (host, settings) = prepare::run(&listener)?;
    listener.set_nonblocking(true)?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut reporter =
            Reporter { listener: listener.try_into()?, host: Some(host), service: RunningService::default() };
        let mut stop = signal(SignalKind::terminate())?;
        let outcome = async { supervise(&settings?, &mut reporter, &mut stop).await }.await;
        flush_console();
        match outcome {
            Err(error) => {
                say(&error.to_string());
                rustix::fs::sync();
                tokio::select! {
                    never = reporter.announce(Message::Failed(error.to_string())) => match never {},
                    _ = stop.recv() => Ok(ExitCode::SUCCESS),
                }
            }
            Ok(()) => Ok(ExitCode::SUCCESS),
        }
    })
}

async fn supervise(settings: &Settings, reporter: &mut Reporter, stop: &mut Signal) -> io::Result<()> {
    let config = config().ok_or_else(|| io::Error::other("this guest is no container"))?;
    let devices = DeviceEvents::watch()?;
    volumes::grow_all(&settings.mounts);
    // Docker creates them too.
    let unmounted = Vec::from_iter(settings.unmounted.iter().filter(|dir| fs::create_dir_all(dir).is_ok()));
    let has_command = !config.argv(&[]).is_empty();
    if has_command {
        tokio::select! {
            returned = await_shares(&settings.awaited_shares, reporter) => returned?,
            _ = stop.recv() => return Ok(()),
        }
    }
    if has_command {
        kept_shares::record_service_start()?;
    }
    let mut data = UnmountedData::new(settings)?;
    let entry_point = EntryPoint::start(&config, settings)?;
    let ended = async {
        let Some(entry_point) = entry_point else {
            stop.recv().await;
            return Ok(());
        };
        let may_stop = async {
            stop.recv().await;
            kept_shares::wait_before_stop().await;
        };
        entry_point.run(may_stop).await
    };
    let growing = async {
        loop {
            devices.next_of_disk().await;
            volumes::grow_all(&settings.mounts);
        }
    };
    let outcome = tokio::select! {
        biased;
        never = reporter.report_running(unmounted, &mut data) => match never {},
        outcome = ended => outcome,
        never = growing => never,
        never = volumes::flush_during_start_up(&settings.mounts) => match never {},
    };
    reporter.report_last_data(&mut data, outcome.is_ok()).await;
    outcome
}

/// `announced` are the host's records, which add to those of the guest.
async fn await_shares(announced: &[String], reporter: &mut Reporter) -> io::Result<()> {
    let mut expected = Vec::new();
    for path in announced {
        expected.push((kept_shares::expect(path.as_ref())?, path));
    }
    while let Some(point) = kept_shares::missing().pop() {
        // `forget-share` needs the host's spelling, which may have symbolic links.
        let path = match expected.iter().find(|(known, _)| *known == point) {
            Some((_, path)) => (*path).clone(),
            None => point.display().to_string(),
        };
        tokio::select! {
            biased;
            never = reporter.announce(Message::AwaitingShare(path)) => match never {},
            returned = kept_shares::wait_for(&point) => returned?,
        }
    }
    for (point, path) in expected {
        if !kept_shares::is_recorded(&point) {
            reporter.host.take_if(|host| host.send(&Message::ShareGivenUp(path.clone())).is_err());
        }
    }
    Ok(())
}

struct Reporter {
    listener: tokio::net::UnixListener,
    host: Option<Host>,
    service: RunningService,
}

impl Reporter {
    /// Tells the host, and again whenever it reconnects.
    async fn announce(&mut self, status: Message) -> Infallible {
        loop {
            self.host.take_if(|host| host.send(&status).is_err());
            match self.listener.accept().await.and_then(|(stream, _)| stream.into_std()) {
                Ok(stream) => self.host = Some(Host(stream)),
                // The guest has run out of memory or descriptors.
                Err(_) => tokio::time::sleep(STEADY_AFTER).await,
            }
        }
    }

    /// `empty` are the directories whose first file the host must hear of.
    async fn report_running(&mut self, mut empty: Vec<&String>, data: &mut UnmountedData) -> Infallible {
        let mut steady = std::pin::pin!(tokio::time::sleep(STEADY_AFTER));
        loop {
            self.service.with_data.extend(empty.extract_if(.., |dir| has_files(dir)).cloned());
            self.service.unmounted_data.clone_from(&data.dirs);
            let is_steady = self.service.is_steady;
            tokio::select! {
                biased;
                never = self.announce(Message::Running(self.service.clone())) => match never {},
                () = &mut steady, if !is_steady => {
                    self.service.is_steady = true;
                    systems::mark_steady();
                }
                watched = first_file(&empty), if !empty.is_empty() => {
                    if watched.is_err() {
                        // Assume the worst.
                        self.service.with_data.extend(empty.drain(..).cloned());
                    }
                }
                () = data.changed() => {}
            }
        }
    }

    /// A service may write its files only as it stops, as Redis does. The snapshot of an update must record those.
    async fn report_last_data(&mut self, data: &mut UnmountedData, powers_off: bool) {
        data.scan().await;
        let had_data = self.service.unmounted_data.as_ref().is_some_and(|dirs| !dirs.is_empty());
        if !had_data && data.dirs.as_ref().is_none_or(Vec::is_empty) {
            return;
        }
        self.service.unmounted_data.clone_from(&data.dirs);
        self.host.take_if(|host| host.send(&Message::Running(self.service.clone())).is_err());
        if let Some(host) = self.host.take_if(|_| powers_off) {
            // The host may kill the VM while it waits.
            rustix::fs::sync();
            let _powers_off_anyway = host.close();
        }
    }
}

async fn first_file(dirs: &[&String]) -> io::Result<()> {
    let mut new_files = DirectoryEvents::watch(dirs)?;
    while !dirs.iter().any(has_files) {
        new_files.next().await;
    }
    Ok(())
}
