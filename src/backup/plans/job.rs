//! `blixard run-backup`: the process that does one job in the directory of a plan, for the daemon.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, SystemTime};

use blixard_client::{Cluster, view};
use blixard_engine::local::backup_job::{Action, BackupJob, OffsiteAccess, Selection};
use blixard_engine_state::VmId;
use blixard_engine_state::backup::{PlanReport, PlanSpec, WARNINGS_MAX};
use blixard_ninep::MSIZE_MAX;
use blixard_ninep::client::Client;
use blixard_ninep::linux::open;
use blixard_text::{Code, Refusal};
use futures::{StreamExt, stream};

use super::offsite::{Repository, parse_credentials};
use super::{answer, mount, note, progress, verify_cluster};
use blixard_backup::catalog::Catalog;
use blixard_backup::inventory::{Identity, Inventory, check_not_lost};
use blixard_backup::manifest::{backup_name, now};
use blixard_backup::restore::{RestoreVm, restore_selected};
use blixard_backup::retention::{Retention, parse_zone};
use blixard_backup::save::{ByPlan, SNAPSHOT_MINUTES_MAX, Saved, save};
use blixard_backup::store::{CLUSTERS, ChunkSet, IfLocked, Store, TEMPORARY, create_dir, file_error};
use blixard_backup::verify::{list, list_originals, verify};
use blixard_backup::{detached, prune, vms};
use blixard_command::failure::{Failure, at, explained};
use blixard_command::output::print;

/// A node serves four readers of disks, and one is left for users.
const VMS_AT_ONCE: usize = 3;
/// The seconds between the attempts to save something that is busy.
const RETRY_DELAYS: [u64; 7] = [1, 3, 10, 30, 120, 300, 900];
/// The backups of one VM between two runs. Only a run prunes, so without a limit a user could fill the directory.
const BETWEEN_RUNS_MAX: usize = 10;
const OFFSITE: &str = "the off-site copy";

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

/// The spec has its zone written out.
fn retention_of(spec: &PlanSpec) -> Result<Retention, Refusal> {
    Ok(Retention {
        last: spec.keep_last,
        hourly: spec.keep_hourly,
        daily: spec.keep_daily,
        weekly: spec.keep_weekly,
        monthly: spec.keep_monthly,
        yearly: spec.keep_yearly,
        zone: parse_zone(&spec.keep_zone)?,
    })
}

fn report(report: &PlanReport) -> Result<(), Failure> {
    print(format!("{}\n", serde_json::json!(report)).as_bytes())
}

async fn run(client: &Cluster, job: &BackupJob) -> Result<(), Failure> {
    let dir = Path::new(&job.spec.dir);
    let mount = mount::check(dir, job.mount.as_deref())?;
    match &job.action {
        Action::Backup(selection) => {
            if let Some(access) = &selection.offsite
                && access.may_create
            {
                // Plans that share the repository wait for this start.
                let _reported_by_the_run = create_dir(dir).and_then(|()| Repository::open(job, access));
            }
            report(&PlanReport::Started { mount })?;
            Run { client, job, selection, store: Store::create(dir, IfLocked::Wait)? }.all().await
        }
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
            list(&store, &visible_backups(client, job, &store).await?, shows_specs)
        }
        Action::Originals => list_originals(&visible_backups(client, job, &Store::open(dir)).await?),
        Action::Save { vm, last_run_ms } => save_between_runs(client, job, &vm.to_string(), *last_run_ms).await,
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

fn check_origin(catalog: &Catalog, backup: &str, vm: &view::Vm) -> Result<(), Failure> {
    let origin = &catalog.select(Some(backup))?.identity;
    let is_of_vm = catalog.cluster.vms.get(origin).is_some_and(|saved| saved.id == vm.id);
    let volume = catalog.cluster.volumes.get(origin).map(|volume| format!("volumes/{}", volume.name));
    if is_of_vm || vms::disk_directories(vm).into_iter().any(|disk| Some(disk) == volume) {
        return Ok(());
    }
    Err(Failure::Vm(format!("invalid restart=: {backup} is no backup of VM {} or of its volumes", vm.label())))
}

/// Saves one VM with the rights of the user who asks.
async fn save_between_runs(client: &Cluster, job: &BackupJob, id: &str, last_run_ms: u64) -> Result<(), Failure> {
    let vm = vms::within(client, id, SNAPSHOT_MINUTES_MAX, vms::is_idle).await?;
    check_has_disks(client, &vm).await?;
    let mut store = Store::create(Path::new(&job.spec.dir), IfLocked::Fail)?;
    store.report_progress_to(progress::reporter());
    let catalog = Catalog::read(&store, Inventory::default())?;
    let history = catalog.history(&Identity::Vm(vm.identity.clone().unwrap_or_default()));
    let unpruned = history.iter().filter(|saved| saved.is_extra && saved.created_ms > last_run_ms);
    if unpruned.count() >= BETWEEN_RUNS_MAX {
        return Err(Failure::Vm(format!(
            "VM {id} has been saved {BETWEEN_RUNS_MAX} times since the plan's last successful run; wait for the next"
        )));
    }
    let plan = ByPlan { name: None, key: &job.key, is_incremental: false };
    let Saved { backup, .. } = save(client, &store, vm, Some(plan)).await?;
    // Others may write to the directory while the temporary snapshot is merged.
    drop(store);
    let _shown_in_its_status = vms::within(client, id, SNAPSHOT_MINUTES_MAX, vms::is_idle).await;
    print(format!("{backup}\n").as_bytes())
}

/// The backup of a lost disk would be empty, and would make good ones expire.
async fn check_has_disks(client: &Cluster, vm: &view::Vm) -> Result<(), Failure> {
    if vm.disk_missing {
        return Err(Failure::Vm("its disk is missing".to_owned()));
    }
    if vms::is_off(vm) {
        for directory in vms::disk_directories(vm) {
            check_not_lost(client, &directory).await?;
        }
    }
    Ok(())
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
    client: &'a Cluster,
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
        // Without the cluster, pruning keeps more.
        let catalog = Catalog::read(store, Inventory::read(client).await.unwrap_or_default())?;
        let mut warnings = self.warnings(&catalog);
        warnings.iter().for_each(note);
        warnings.truncate(WARNINGS_MAX);
        report(&PlanReport::Warnings(warnings))?;
        errors.extend(failed("pruning", self.prune(&catalog)));
        if let Some(access) = &selection.offsite {
            errors.extend(failed(OFFSITE, self.copy_offsite(access)));
        }
        summarize(&errors)
    }

    fn warnings(&self, catalog: &Catalog) -> Vec<String> {
        let mut warnings = Vec::new();
        if !self.selection.may_prune {
            warnings.push("nothing was pruned, because the clock of its node has jumped".to_owned());
        }
        if let Some(access) = &self.selection.offsite
            && let Ok(credentials) = parse_credentials(&access.credentials)
        {
            warnings.extend(credentials.warnings().map(|warning| format!("credentials: {warning}")));
        }
        for (identity, volume) in &catalog.cluster.volumes {
            if let Some(last) =
                catalog.history(identity).iter().rfind(|saved| saved.plan.as_ref() == Some(&self.job.key))
                && self.selection.other_volumes.contains(&volume.name)
            {
                warnings.push(format!(
                    "it no longer covers volume '{}', whose last backup is {}; add it to volumes=, or give it backup=no",
                    volume.name, last.backup));
            }
        }
        warnings
    }

    fn prune(&self, catalog: &Catalog) -> Result<(), Failure> {
        let Run { job, store, .. } = self;
        if !self.selection.may_prune {
            return prune::prune(store, &[]).map(drop);
        }
        let retention = retention_of(&job.spec).map_err(|refusal| Failure::Vm(refusal.message))?;
        prune::prune_clusters(store, &job.key, &retention)?;
        prune::prune(store, &prune::expired(store, catalog, Some(&job.key), &retention)?).map(drop)
    }

    fn plan(&self) -> ByPlan<'_> {
        ByPlan { name: Some(&self.job.plan), key: &self.job.key, is_incremental: self.selection.trusts_directory }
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
            let vm = client.vm(id).view().await?;
            // Its recovery, or work that its node has left, would keep it busy. Retries would delay the next runs.
            if !vm.operations.is_empty() {
                vms::check_node_up(client, &vm).await?;
            }
            check_has_disks(client, &vm).await?;
            save(client, store, vm, Some(self.plan())).await
        };
        let saved = self.retrying(attempt).await;
        if client.vm(id).find().await?.is_none_or(|vm| vm.state == view::VmState::Deleting) {
            return Ok(());
        }
        report(&PlanReport::Saved { vm, error: saved.as_ref().err().map(Failure::to_string) })?;
        let Saved { backup, transfer, .. } = saved?;
        note(format!("saved {backup}: {} of {} chunks were new", transfer.fetched, transfer.chunks));
        // The merge of the previous snapshot counts as one of the VMs at once.
        let _shown_in_its_status = vms::within(client, id, SNAPSHOT_MINUTES_MAX, vms::is_idle).await;
        Ok(())
    }

    async fn save_cluster(&self) -> Result<(), Failure> {
        let dir = self.store.dir.join(CLUSTERS);
        create_dir(&dir)?;
        let temporary = dir.join(TEMPORARY);
        let path = dir.join(backup_name(&self.job.key, &now()));
        if let Err(failure) = self.download_cluster(&temporary).await.and_then(|()| verify_cluster(&temporary)) {
            let _absent = fs::remove_file(&temporary);
            return Err(failure);
        }
        if let Err(error) = make_newest(&temporary, &dir) {
            note(format!("warning: cannot date the cluster's backup: {error}"));
        }
        fs::rename(&temporary, &path).map_err(file_error(&path))?;
        self.store.sync(CLUSTERS).and_then(|()| self.store.sync(""))
    }

    async fn download_cluster(&self, path: &Path) -> Result<(), Failure> {
        let source = self.client.ninep().open("backup", open::READ_ONLY).await.map_err(at("backup"))?;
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
        let repository = Repository::open(self.job, access)?;
        let older = repository.copy(&self.store)?;
        report(&PlanReport::CopiedOffsite { held: older.held })?;
        repository.prune(&older)
    }
}

/// A recovery takes the cluster's backup with the latest modification time, and a clock may have been ahead.
fn make_newest(path: &Path, dir: &Path) -> io::Result<()> {
    let mut latest = SystemTime::UNIX_EPOCH;
    for entry in fs::read_dir(dir)? {
        latest = latest.max(entry?.metadata()?.modified()?);
    }
    if path.metadata()?.modified()? < latest {
        File::open(path)?.set_modified(latest + Duration::from_secs(2))?;
    }
    Ok(())
}
