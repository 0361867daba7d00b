//! `blixard launch -v ./DIR:/PATH`: a launch whose service waits for shares, which this command then serves.

use super::launch::{self, Launch};
use super::launch_words::{NewVm, SharedDirectory};
use super::wait::{self, Deadline};
use crate::guest_access::catch_all_signals;
use crate::guest_access::share::export::ShareOptions;
use crate::guest_access::share::public::PublicShare;
use blixard_client::Cluster;
use blixard_command::failure::Failure;
use blixard_command::output::print_error;
use blixard_guest::service::SERVICE_USER;
use blixard_share::protocol::MountSpec;
use blixard_text::attrs::quote;
use futures::future::try_join_all;
use std::path::PathBuf;

/// Returns when a signal has stopped the VM, or after a failure.
pub(crate) async fn run(
    client: &Cluster,
    launch: &Launch,
    new: &NewVm,
    identities: &[PathBuf],
    connect: impl AsyncFn() -> Result<Cluster, Failure>,
) -> Result<(), Failure> {
    let mut shares = Vec::new();
    for directory in &new.directories {
        shares.push(share_of(directory, identities)?);
    }
    let new = &launch::with_free_name(client, new).await?;
    let mut signals = catch_all_signals()?;
    let vm = launch::create_and_start(client, launch, new).await?;
    let status = vm.view().await?;
    let serve = try_join_all(shares.iter().map(|share| share.serve_for_ever(client, &status, &connect)));
    let run_service = async {
        let boot = async {
            launch::await_guest(client, launch, new, &vm).await?;
            print_error(format!("Ctrl-C stops {0}; 'blixard logs -f {0}' shows its output", new.name));
            std::future::pending().await
        };
        let outcome: Result<(), Failure> = tokio::select! {
            failed = boot => failed,
            () = signals.recv() => Ok(()),
        };
        // The service may save its state as it stops, so the shares must outlast it.
        let stopped = tokio::select! {
            stopped = stop(vm.name(), &connect) => stopped,
            () = signals.recv() => Err(Failure::Interrupted),
        };
        outcome.and(stopped)
    };
    let outcome = tokio::select! {
        outcome = run_service => outcome,
        served = serve => served.map(drop),
    };
    let is_deleted = matches!(vm.find().await, Ok(None));
    if !is_deleted {
        print_error(advice(new));
    }
    outcome
}

fn share_of(directory: &SharedDirectory, identities: &[PathBuf]) -> Result<PublicShare, Failure> {
    let mut spec = MountSpec { path: (&directory.path).into(), user: SERVICE_USER.to_owned(), ..MountSpec::default() };
    spec.extras.is_kept = true;
    let mut share =
        PublicShare::new(&directory.dir, spec, &ShareOptions::new(directory.is_read_only, false), identities)?;
    share.is_quiet = true;
    Ok(share)
}

/// It connects again, because the first connection may have been lost long ago.
async fn stop(id: &str, connect: impl AsyncFn() -> Result<Cluster, Failure>) -> Result<(), Failure> {
    let vm = connect().await?.vm(id);
    wait::outcome(&vm, &mut vm.call("stop").await?, Deadline::NEVER).await
}

fn advice(new: &NewVm) -> String {
    let name = &new.name;
    let mut text =
        format!("note: {name} needs its directories to run; 'blixard delete -f {name}' removes it. To go on:");
    for SharedDirectory { dir, path, is_read_only } in &new.directories {
        let (dir, place) = (dir.to_string_lossy(), format!("{name}:{path}"));
        let mode = if *is_read_only { " --read-only" } else { "" };
        text += &format!("\n  blixard share {} {} --keep -u {SERVICE_USER}{mode} &", quote(&dir), quote(&place));
    }
    text + &format!("\n  blixard start {name}")
}
