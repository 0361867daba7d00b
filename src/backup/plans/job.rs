//! `blixard run-backup`: the process that does one job in the directory of a plan, for the daemon.

use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use blixard_client::{Cluster, view};
use blixard_engine::local::backup_job::{Action, BackupJob};
use blixard_engine_state::backup::PlanReport;
use blixard_ninep::MSIZE_MAX;
use blixard_ninep::client::Client;

use super::offsite::Repository;
use super::outcome::{OFFSITE, failed, report, summarize};
use super::{answer, mount, progress, run_end, saves, verify_cluster};
use blixard_backup::catalog::Catalog;
use blixard_backup::inventory::Inventory;
use blixard_backup::restore::{RestoreVm, restore_selected};
use blixard_backup::store::{CLUSTERS, ChunkSet, Store, TEMPORARY, create_dir};
use blixard_backup::verify::{list_originals, listing, verify};
use blixard_backup::{dump, vms};
use blixard_command::failure::{Failure, explained};
use blixard_command::output::print;

pub async fn main() -> Result<(), Failure> {
    let (job, mut socket) = read_job().map_err(Failure::Input)?;
    let outcome = match &job.action {
        Action::Answer { query, labels } => {
            let dir = Path::new(&job.spec.dir);
            match mount::check(dir, job.mount.as_deref()) {
                Ok(_) => answer::write(dir, query, labels, &mut socket).await,
                Err(failure) => Err(failure),
            }
        }
        _ => {
            let client = connect(socket).await.map_err(Failure::Input)?;
            explained(&client, run(&client, &job)).await
        }
    };
    report(&PlanReport::Ended { error: outcome.err().map(|failure| failure.to_string()) })
}

fn read_job() -> io::Result<(BackupJob, UnixStream)> {
    rustix::stdio::dup2_stderr(io::stdout())?;
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let mut job = vec![0; u32::from_be_bytes(length) as usize];
    socket.read_exact(&mut job)?;
    Ok((serde_json::from_slice(&job)?, socket))
}

async fn connect(socket: UnixStream) -> io::Result<Cluster> {
    socket.set_nonblocking(true)?;
    let socket = tokio::net::UnixStream::from_std(socket)?;
    Ok(Client::from_stream(socket, MSIZE_MAX).await.map_err(io::Error::other)?.into())
}

async fn run(client: &Cluster, job: &BackupJob) -> Result<(), Failure> {
    let dir = Path::new(&job.spec.dir);
    let mount = mount::check(dir, job.mount.as_deref())?;
    match &job.action {
        Action::StartRun => {
            report(&PlanReport::Started { mount })?;
            create_dir(dir)
        }
        Action::SaveInRound { vm, trusts_directory, last_rank } => {
            let outcome = saves::in_round(client, job, *vm, *trusts_directory, *last_rank).await;
            print(format!("{}\n", serde_json::json!(outcome)).as_bytes())
        }
        Action::MakeRoom { may_prune } => run_end::make_room(client, job, *may_prune).await,
        Action::FinishRun(end) => run_end::finish(client, job, end).await,
        Action::Verify(offsite) => {
            report(&PlanReport::Started { mount })?;
            let mut errors = verify_directory(&Store::open(dir))?;
            match offsite {
                Ok(Some(access)) => {
                    errors.extend(failed(OFFSITE, Repository::open(job, access).and_then(|copy| copy.verify())))
                }
                Ok(None) => {}
                Err(reason) => errors.push(format!("{OFFSITE}: {reason}")),
            }
            summarize(&errors)
        }
        Action::List => {
            let store = Store::open(dir);
            // A spec has `env=` and the commands of checks, and a viewer has lost an owner's right to see them.
            let shows_specs = client.me().await?.role != view::Role::Viewer;
            print(listing(&store, &visible_backups(client, job, &store).await?, shows_specs)?.as_bytes())
        }
        Action::Originals => list_originals(&visible_backups(client, job, &Store::open(dir)).await?),
        Action::Versions(subject) => {
            print_lines(dump::versions(&visible_backups(client, job, &Store::unlocked(dir)).await?, subject))
        }
        Action::Describe(name) => {
            let store = Store::unlocked(dir);
            print_lines(dump::find(&store, &visible_backups(client, job, &store).await?, name)?)
        }
        Action::Save { vm, last_run_ms } => saves::between_runs(client, job, &vm.to_string(), *last_run_ms).await,
        Action::CheckRestorable { backup, vm } => {
            let store = Store::open(dir);
            let catalog = visible_backups(client, job, &store).await?;
            check_origin(&catalog, backup, &client.vm(vm.0).view().await?)?;
            // The restore would find damage only after the VM has stopped.
            verify(&store, &catalog.select(Some(backup))?.backup, &mut ChunkSet::default())
        }
        Action::Restore { backup, name, replace, is_trial, attributes } => {
            let mut store = Store::open(dir);
            store.report_progress_to(progress::reporter());
            let arguments = RestoreVm::of(backup.clone(), name.clone(), *replace, *is_trial, attributes.clone());
            restore_selected(client, &store, visible_backups(client, job, &store).await?, &arguments).await
        }
        Action::Answer { .. } => Err(Failure::InvalidArguments("a query has no connection to the tree")),
    }
}

fn print_lines(values: impl IntoIterator<Item = impl serde::Serialize>) -> Result<(), Failure> {
    values.into_iter().try_for_each(|value| print(format!("{}\n", serde_json::json!(value)).as_bytes()))
}

fn check_origin(catalog: &Catalog, backup: &str, vm: &view::Vm) -> Result<(), Failure> {
    let saved = catalog.select(Some(backup))?;
    let origin = &saved.identity;
    let is_of_vm = catalog.cluster.vms.iter().any(|(own, other)| other.id == vm.id && catalog.continues(own, saved));
    let volume = catalog.cluster.volumes.get(origin).map(|volume| format!("volumes/{}", volume.name));
    if is_of_vm || vms::disk_directories(vm).into_iter().any(|disk| Some(disk) == volume) {
        return Ok(());
    }
    Err(Failure::Vm(format!("invalid restart=: {backup} is no backup of VM {} or of its volumes", vm.label())))
}

async fn visible_backups(client: &Cluster, job: &BackupJob, store: &Store) -> Result<Catalog, Failure> {
    let mut catalog = Catalog::read(store, Inventory::read(client).await?)?;
    if let Some(user) = &job.owner {
        catalog.restrict(&job.key, user);
    }
    Ok(catalog)
}

/// Returns what is damaged.
fn verify_directory(store: &Store) -> Result<Vec<String>, Failure> {
    let mut intact = ChunkSet::default();
    let mut errors = Vec::new();
    for backup in store.backups()? {
        errors.extend(failed(&backup, verify(store, &backup, &mut intact)));
    }
    let clusters = store.names(CLUSTERS)?;
    for name in clusters.iter().filter(|name| !name.ends_with(TEMPORARY)) {
        errors.extend(failed(name, verify_cluster(&store.dir.join(CLUSTERS).join(name))));
    }
    errors.extend(clusters.is_empty().then(|| format!("{} has no backup from a plan", store.dir.display())));
    Ok(errors)
}
