//! `blixard run-backup`: the process that does one job in the directory of a plan, for the daemon.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use blixard_cluster::restore::check_backup;
use blixard_engine::local::backup_job::{Action, BackupJob, OffsiteAccess, Selection};
use blixard_engine_state::VmId;
use blixard_engine_state::backup::PlanReport;
use blixard_ninep::MSIZE_MAX;
use blixard_ninep::client::Client;
use blixard_ninep::linux::open;
use blixard_text::Code;
use futures::{StreamExt, stream};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;

use super::manifest::{backup_name, now, subject_of};
use super::restic::{Restic, parse_credentials};
use super::restore::{RestoreVm, restore};
use super::retention::Retention;
use super::save::{ByPlan, SNAPSHOT_MINUTES_MAX, Saved, save};
use super::store::{CLUSTERS, ChunkSet, IfLocked, Store, TEMPORARY, create_dir, file_error};
use super::verify::{list, select, verify};
use super::vm_json::VmJson;
use super::{detached, mount, note, offsite, prune, read_if_exists};
use blixard_client::failure::{Failure, at, explained};
use blixard_client::output::print;

/// A node serves four readers of disks, and one is left for users.
const VMS_AT_ONCE: usize = 3;
/// The seconds between the attempts to save something that is busy.
const RETRY_DELAYS: [u64; 7] = [1, 3, 10, 30, 120, 300, 900];

pub async fn main() -> Result<(), Failure> {
    let (job, client) = connect().await.map_err(Failure::Input)?;
    let outcome = explained(&client, run(&client, &job)).await;
    report(&PlanReport::Ended { error: outcome.err().map(|failure| failure.to_string()) })
}

async fn connect() -> io::Result<(BackupJob, Client)> {
    rustix::stdio::dup2_stderr(io::stdout())?;
    let socket = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    let mut socket = UnixStream::from_std(socket)?;
    let mut job = vec![0; socket.read_u32().await? as usize];
    socket.read_exact(&mut job).await?;
    Ok((serde_json::from_slice(&job)?, Client::from_stream(socket, MSIZE_MAX).await.map_err(io::Error::other)?))
}

fn report(report: &PlanReport) -> Result<(), Failure> {
    print(format!("{}\n", serde_json::json!(report)).as_bytes())
}

async fn run(client: &Client, job: &BackupJob) -> Result<(), Failure> {
    let dir = Path::new(&job.spec.dir);
    let mount = mount::check(dir, job.mount.as_deref())?;
    let readable = || {
        let mut store = Store::open(dir);
        store.viewer = job.owner.clone().map(|owner| (job.key.clone(), owner));
        store
    };
    match &job.action {
        Action::Backup(selection) => {
            report(&PlanReport::Started { mount })?;
            Run { client, job, selection, store: Store::create(dir, IfLocked::Wait)? }.all().await
        }
        Action::Verify => report(&PlanReport::Started { mount }).and_then(|()| verify_all(&readable())),
        Action::List => list(&readable()),
        Action::Restore { backup, name, replace, attributes } => {
            let store = readable();
            restore(
                client,
                &store,
                &RestoreVm::with_target(name.clone(), *replace, attributes.clone()),
                select(&store, Some(backup))?,
            )
            .await
        }
    }
}

fn verify_all(store: &Store) -> Result<(), Failure> {
    let mut intact = ChunkSet::default();
    let mut errors = Vec::new();
    for backup in store.backups()? {
        errors.extend(failed(&backup, verify(store, &backup, &mut intact)));
    }
    let clusters = store.names(CLUSTERS)?;
    for name in clusters.iter().filter(|name| !name.ends_with(TEMPORARY)) {
        errors.extend(failed(name, check_cluster(&store.dir.join(CLUSTERS).join(name))));
    }
    errors.extend(clusters.is_empty().then(|| format!("{} has no backup from a plan", store.dir.display())));
    summarize(&errors)
}

fn check_cluster(path: &Path) -> Result<(), Failure> {
    check_backup(path).map_err(|error| Failure::Vm(error.to_string()))
}

fn failed<T>(subject: &str, outcome: Result<T, Failure>) -> Option<String> {
    outcome.err().map(|failure| format!("{subject}: {failure}"))
}

fn summarize(errors: &[String]) -> Result<(), Failure> {
    errors.iter().for_each(note);
    match errors {
        [] => Ok(()),
        [only] => Err(Failure::Vm(only.clone())),
        all => Err(Failure::Vm(format!("{} errors, all in the node's log: {}", all.len(), all.join("; ")))),
    }
}

struct Run<'a> {
    client: &'a Client,
    job: &'a BackupJob,
    selection: &'a Selection,
    store: Store,
}

impl Run<'_> {
    /// No step depends on the success of another.
    async fn all(&self) -> Result<(), Failure> {
        let Run { client, selection, store, .. } = self;
        let mut errors = selection.errors.clone();
        let vms = stream::iter(&selection.vms).map(async |id| failed(&format!("vm {id}"), self.save_vm(*id).await));
        errors.extend(vms.buffer_unordered(VMS_AT_ONCE).collect::<Vec<_>>().await.into_iter().flatten());
        for name in &selection.detached_volumes {
            let saved = self.retrying(|| detached::save(client, store, name, self.plan())).await;
            errors.extend(failed(&format!("volume {name}"), saved));
        }
        // It comes last, so that it knows every VM that was saved.
        errors.extend(failed("the cluster's backup", self.retrying(|| self.save_cluster()).await));
        let expired = prune::expired(store, Some(&self.job.key), self.retention());
        errors.extend(failed("pruning", expired.and_then(|expired| prune::prune(store, &expired))));
        errors.extend(
            selection.offsite.as_ref().and_then(|access| failed("the off-site copy", self.copy_offsite(access))),
        );
        summarize(&errors)
    }

    fn plan(&self) -> ByPlan<'_> {
        ByPlan { name: &self.job.plan, key: &self.job.key, is_incremental: self.selection.trusts_directory }
    }

    fn retention(&self) -> Retention {
        let spec = &self.job.spec;
        Retention { last: spec.keep_last, daily: spec.keep_daily, weekly: spec.keep_weekly, monthly: spec.keep_monthly }
    }

    async fn retrying<T, F: Future<Output = Result<T, Failure>>>(&self, attempt: impl Fn() -> F) -> Result<T, Failure> {
        for delay in RETRY_DELAYS {
            match explained(self.client, attempt()).await {
                Err(Failure::At { path, error })
                    if error.is_refused_with(Code::Busy) || error.is_refused_with(Code::Again) =>
                {
                    note(format!("{path}: {error}; the next attempt is in {delay}s"));
                    tokio::time::sleep(Duration::from_secs(delay)).await;
                }
                outcome => return outcome,
            }
        }
        explained(self.client, attempt()).await
    }

    async fn save_vm(&self, vm: VmId) -> Result<(), Failure> {
        let Run { client, store, .. } = self;
        let id = &vm.to_string();
        let attempt = || async {
            match VmJson::read(client, id).await? {
                VmJson { disk_missing: true, .. } => Err(Failure::Vm("its disk is missing".to_owned())),
                vm => save(client, store, vm, Some(self.plan())).await,
            }
        };
        let saved = self.retrying(attempt).await;
        if read_if_exists(client, &format!("vms/{id}/state")).await?.is_none_or(|state| state.trim() == "deleting") {
            return Ok(());
        }
        report(&PlanReport::Saved { vm, error: saved.as_ref().err().map(Failure::to_string) })?;
        let Saved { backup, transfer, .. } = saved?;
        note(format!("saved {backup}: {} of {} chunks were new", transfer.fetched, transfer.chunks));
        // The merge of the previous snapshot counts as one of the VMs at once.
        let _shown_in_its_status = VmJson::within(client, id, SNAPSHOT_MINUTES_MAX, VmJson::is_idle).await;
        Ok(())
    }

    async fn save_cluster(&self) -> Result<(), Failure> {
        let dir = self.store.dir.join(CLUSTERS);
        create_dir(&dir)?;
        let temporary = dir.join(TEMPORARY);
        let path = dir.join(backup_name(&self.job.key, &now()));
        if let Err(failure) = self.download_cluster(&temporary).await.and_then(|()| check_cluster(&temporary)) {
            let _absent = fs::remove_file(&temporary);
            return Err(failure);
        }
        fs::rename(&temporary, &path).map_err(file_error(&path))?;
        self.store.sync(CLUSTERS).and_then(|()| self.store.sync(""))?;
        let mut own = self.store.names(CLUSTERS)?;
        own.retain(|name| subject_of(name) == self.job.key);
        let expired = Vec::from_iter(self.retention().expired(&own, jiff::Timestamp::now()).into_iter().cloned());
        let _readers = self.store.exclude_readers()?;
        prune::remove(&self.store, CLUSTERS, &expired)
    }

    async fn download_cluster(&self, path: &Path) -> Result<(), Failure> {
        let source = self.client.open("backup", open::READ_ONLY).await.map_err(at("backup"))?;
        let mut file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(path).map_err(file_error(path))?;
        let mut offset = 0;
        loop {
            let part = source.read(offset).await.map_err(at("backup"))?;
            if part.is_empty() {
                return file.sync_all().map_err(file_error(path));
            }
            file.write_all(&part).map_err(file_error(path))?;
            offset += part.len() as u64;
        }
    }

    fn copy_offsite(&self, access: &OffsiteAccess) -> Result<(), Failure> {
        let Run { job, store, .. } = self;
        let mut variables = parse_credentials(&access.credentials)?;
        let own =
            [("REPOSITORY", &*job.spec.offsite), ("PASSWORD", access.password.trim()), ("CACHE_DIR", "restic-cache")];
        variables.extend(own.map(|(name, value)| (format!("RESTIC_{name}"), value.to_owned())));
        if job.spec.offsite.starts_with('/') {
            mount::check(Path::new(&job.spec.offsite), None)?;
        }
        let restic = Restic { dir: store.dir.clone(), variables };
        let newest = offsite::copy(&restic, &job.key, access.may_create)?;
        let (superseded, held) = offsite::superseded(&restic, store, &job.key, &newest)?;
        report(&PlanReport::CopiedOffsite { held })?;
        if !superseded.is_empty() {
            restic.run("forget", superseded.iter().map(String::as_str).chain(["--prune"]))?;
        }
        Ok(())
    }
}
