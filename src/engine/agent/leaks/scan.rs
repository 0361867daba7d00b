//! Lists this node's resources from the kernel and the file system, without the agent's records.
//!
//! Other nodes may share the host. This node's resources are in its data directory, or have its tag in their names.
//! Files are named relative to the data directory, and cgroups relative to the root of their hierarchy.

use super::Sources;
use super::compare::{Found, Inventory, Kind, Owner};
use super::expected::{HostProfile, IMAGE_BLOBS, INPUT_BLOBS, SHARED, dnsmasq_name};
use blixard_engine_adapters::process::{SHIMS_CGROUP, cgroup_of};
use blixard_engine_adapters::vm::pool::is_warm_dir;
use blixard_engine_host::ServiceMode;
use blixard_engine_host::net::{Names, dnsmasq_processes, inventory};
use blixard_engine_volumes::dir::{bases, is_layer};
use blixard_engine_volumes::{NAMED_DIR, markers_dir};
use blixard_util::blocking;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, FileType};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The time for listing one kind. All kinds are listed concurrently.
const SCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// A VM keeps the run directories of its last two starts.
const RUN_DIRS_KEPT: usize = 2;

type Listing = Result<Vec<Found>, String>;

/// Lists every kind of resource that this node can create.
pub(super) async fn scan(sources: &Sources<'_>) -> (Inventory, HostProfile) {
    let names = match &sources.host.services {
        ServiceMode::Bridged(options) => Some(options.names.clone()),
        ServiceMode::Off | ServiceMode::UserMode => None,
    };
    let files = Arc::new(FileScanner {
        data: sources.options.data_dir.clone(),
        cgroup_bases: sources.host.cgroups.bases(),
        attempts: sources
            .engine
            .state()
            .jobs
            .on_node(sources.options.node)
            .map(|job| (job.id.0, job.attempt))
            .collect(),
    });
    let mut scans: Vec<(Kind, BoxFuture<'_, Listing>)> = vec![
        (Kind::Process, processes(sources, &files).boxed()),
        (Kind::Cgroup, files.run(FileScanner::cgroups)),
        (Kind::Disk, disks(sources, &files).boxed()),
        (Kind::Socket, files.run(FileScanner::sockets)),
        (Kind::Blob, blobs(sources, &files).boxed()),
        (Kind::Directory, files.run(FileScanner::directories)),
    ];
    if let Some(names) = &names {
        scans.push((Kind::Tap, devices(names, |names, name| names.vm_of_tap(name).map(Owner::Vm)).boxed()));
        scans.push((Kind::Bridge, devices(names, |names, name| names.pool_of_bridge(name).map(Owner::Pool)).boxed()));
        scans.push((
            Kind::Vxlan,
            devices(names, |names, name| names.pool_of_tunnel(name).map(|_| Owner::Unknown)).boxed(),
        ));
        scans.push((Kind::Nftables, nftables(names).boxed()));
    }
    let mut timed = Vec::new();
    for (kind, listing) in scans {
        timed.push(with_timeout(kind, listing));
    }
    let inventory: Inventory = join_all(timed).await.into_iter().collect();
    let disks = inventory.get(&Kind::Disk).into_iter().flatten().flatten();
    let host = HostProfile {
        has_qemu: sources.hypervisor.name() == "qemu",
        names,
        cgroup_base: files.cgroup_bases.first().map(|base| cgroup_name(base)),
        markers: disks.map(|found| &found.name).filter(|name| name.contains("disks/")).cloned().collect(),
    };
    (inventory, host)
}

async fn with_timeout(kind: Kind, listing: BoxFuture<'_, Listing>) -> (Kind, Listing) {
    let listed = tokio::time::timeout(SCAN_TIMEOUT, listing).await;
    (kind, listed.unwrap_or_else(|_elapsed| Err(format!("timed out after {}s", SCAN_TIMEOUT.as_secs()))))
}

/// The processes of VMs and their fences by run directory, those of jobs by cgroup, and dnsmasq by bridge.
async fn processes(sources: &Sources<'_>, files: &Arc<FileScanner>) -> Listing {
    let root = sources.records.root();
    let listed = sources.hypervisor.orphans(root, &[]).await.map_err(|error| error.to_string())?;
    let mut by_dir: BTreeMap<String, Vec<u32>> = BTreeMap::new();
    for (process, dir) in listed {
        by_dir.entry(dir.strip_prefix(root).unwrap_or(&dir).display().to_string()).or_default().push(process.pid);
    }
    let mut found = files.run(FileScanner::job_processes).await?;
    for (dir, pids) in by_dir {
        let owner = vm_owner(dir.split('/').next().unwrap_or_default());
        found.push(Found { name: format!("vms/{dir}"), owner, pids });
    }
    if let ServiceMode::Bridged(options) = &sources.host.services {
        let names = options.names.clone();
        found.extend(blocking::run(move || name_servers(&names)).await??);
    }
    Ok(found)
}

fn name_servers(names: &Names) -> Listing {
    let mut by_pool: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
    for (pool, process) in dnsmasq_processes(names).map_err(|error| format!("/proc: {error}"))? {
        by_pool.entry(pool).or_default().push(process.pid);
    }
    let mut found = Vec::new();
    for (pool, pids) in by_pool {
        found.push(Found { name: dnsmasq_name(names, pool), owner: Owner::Unknown, pids });
    }
    Ok(found)
}

async fn disks(sources: &Sources<'_>, files: &Arc<FileScanner>) -> Listing {
    let mut found = files.run(FileScanner::disks).await?;
    let state = sources.engine.state();
    for storage in state.storages.iter() {
        let names =
            sources.volumes.pools.open(&state, storage).namespaces().await.map_err(|error| error.to_string())?;
        let volumes = names.iter().filter(|name| !name.starts_with(blixard_engine_volumes::rbd::BASE_PREFIX));
        found.extend(volumes.map(|name| Found::new(format!("storage/{}/{name}", storage.name), Owner::Unknown)));
    }
    if let Some(storage) = &sources.volumes.shared_storage {
        let cluster = sources.engine.state().cluster().unwrap_or_default().to_owned();
        found.extend(
            storage.access(move |root| Ok(shared_disks(root, &cluster))).await.map_err(|error| error.to_string())??,
        );
    }
    Ok(found)
}

/// The disks on shared storage and their markers, except for those of a cluster with another name.
fn shared_disks(root: &Path, cluster: &str) -> Listing {
    let with_owner = |(name, _): (String, FileType)| {
        if name.rsplit_once(".removed-").is_some_and(|(aside, _)| aside.ends_with(&format!("-{cluster}"))) {
            return Some((Owner::Unknown, name));
        }
        let (vm, created) = name.strip_suffix(cluster)?.strip_suffix('-')?.split_once('-')?;
        Some((Owner::SharedDisk(vm.parse().ok()?, created.parse().ok()?), name))
    };
    let markers = entries(&markers_dir(root))?.into_iter().filter_map(with_owner);
    let mut found: Vec<_> = markers.map(|(owner, vm)| Found::new(format!("{SHARED}/disks/{vm}"), owner)).collect();
    found.extend(named_volumes(root, &format!("{SHARED}/"), &format!("-{cluster}"))?);
    for (owner, vm) in entries(&root.join("vms"))?.into_iter().filter_map(with_owner) {
        let names = layer_names(&root.join("vms").join(&vm))?;
        found.extend(names.iter().map(|name| Found::new(format!("{SHARED}/vms/{vm}/{name}"), owner)));
    }
    Ok(found)
}

/// The layers of the named volumes whose directories end with `suffix`, or did before they were set aside.
fn named_volumes(root: &Path, prefix: &str, suffix: &str) -> Listing {
    let owner = |name: &str| {
        let (id, created) = name.strip_suffix(suffix)?.split_once('-')?;
        Some(Owner::Volume(id.parse().ok()?, created.parse().ok()?))
    };
    let mut found = Vec::new();
    for (name, _) in entries(&root.join(NAMED_DIR))? {
        let aside = name.rsplit_once(".removed-").and_then(|(former, _)| owner(former)).map(|_| Owner::Unknown);
        let Some(owner) = owner(&name).or(aside) else { continue };
        let layers = layer_names(&root.join(NAMED_DIR).join(&name))?;
        found.extend(layers.iter().map(|layer| Found::new(format!("{prefix}{NAMED_DIR}/{name}/{layer}"), owner)));
    }
    Ok(found)
}

fn layer_names(dir: &Path) -> Result<Vec<String>, String> {
    Ok(entries(dir)?.into_iter().map(|(name, _)| name).filter(|name| is_layer(name)).collect())
}

async fn blobs(sources: &Sources<'_>, files: &Arc<FileScanner>) -> Listing {
    let bases = sources.volumes.shared_bases().await.map_err(|error| error.to_string())?;
    let used: BTreeSet<_> = bases.iter().map(|base| format!("{IMAGE_BLOBS}/{base}")).collect();
    let mut found = files.run(FileScanner::blobs).await?;
    found.iter_mut().filter(|blob| used.contains(&blob.name)).for_each(|blob| blob.owner = Owner::InUse);
    Ok(found)
}

async fn devices(names: &Names, owner_of: fn(&Names, &str) -> Option<Owner>) -> Listing {
    let all = inventory::devices().await.map_err(|error| error.0)?;
    Ok(all.into_iter().filter_map(|name| owner_of(names, &name).map(|owner| Found::new(name, owner))).collect())
}

async fn nftables(names: &Names) -> Listing {
    let entries = inventory::loaded_entries(names).await.map_err(|error| error.0)?;
    Ok(entries.into_iter().map(|entry| Found::new(entry.name, entry.vm.map_or(Owner::Unknown, Owner::Vm))).collect())
}

/// The scans that read directories. They block.
struct FileScanner {
    data: PathBuf,
    /// The parent of the VMs' cgroups in each hierarchy.
    cgroup_bases: Vec<PathBuf>,
    /// The job attempts that are active on this node.
    attempts: Vec<(u64, u64)>,
}

impl FileScanner {
    fn run(self: &Arc<Self>, list: fn(&FileScanner) -> Listing) -> BoxFuture<'static, Listing> {
        let scanner = self.clone();
        async move { blocking::run(move || list(&scanner)).await? }.boxed()
    }

    fn entries(&self, dir: &str) -> Result<Vec<(String, FileType)>, String> {
        entries(&self.data.join(dir))
    }

    /// The generations that have a directory in `vms/VM`, newest first.
    fn generations(&self, vm: &str) -> Result<Vec<u64>, String> {
        let names = subdirectories(&self.data.join("vms").join(vm))?;
        let mut generations: Vec<u64> = names.iter().filter_map(|name| name.parse().ok()).collect();
        generations.sort_unstable_by(|a, b| b.cmp(a));
        Ok(generations)
    }

    fn vm_dirs(&self) -> Result<Vec<String>, String> {
        // A VM's directory may be a symbolic link to another file system.
        Ok(self.entries("vms")?.into_iter().map(|(name, _)| name).collect())
    }

    fn directories(&self) -> Listing {
        let mut found = Vec::new();
        for vm in self.vm_dirs()? {
            found.push(Found::new(format!("vms/{vm}"), vm_owner(&vm)));
            let surplus = self.generations(&vm)?.into_iter().skip(RUN_DIRS_KEPT);
            found.extend(surplus.map(|generation| Found::new(format!("vms/{vm}/{generation}"), Owner::Unknown)));
        }
        for (name, _) in self.entries("jobs")? {
            let owner = if is_warm_dir(&name) { Owner::InUse } else { attempt_owner(&name) };
            found.push(Found::new(format!("jobs/{name}"), owner));
        }
        Ok(found)
    }

    /// Disks, and the markers of their creation.
    fn disks(&self) -> Listing {
        let markers = entries(&markers_dir(&self.data))?;
        let mut found: Vec<_> = markers.iter().map(|(vm, _)| Found::new(format!("disks/{vm}"), vm_owner(vm))).collect();
        found.extend(named_volumes(&self.data, "", "")?);
        for vm in self.vm_dirs()? {
            for name in layer_names(&self.data.join("vms").join(&vm))? {
                found.push(Found::new(format!("vms/{vm}/{name}"), vm_owner(&vm)));
            }
        }
        Ok(found)
    }

    /// Socket files. Connecting to one would take the place of its only client.
    fn sockets(&self) -> Listing {
        let mut found = Vec::new();
        for vm in self.vm_dirs()? {
            for generation in self.generations(&vm)? {
                let dir = format!("vms/{vm}/{generation}");
                let sockets = self.entries(&dir)?.into_iter().filter(|(_, file_type)| file_type.is_socket());
                found.extend(sockets.map(|(name, _)| Found::new(format!("{dir}/{name}"), vm_owner(&vm))));
            }
        }
        Ok(found)
    }

    fn blobs(&self) -> Listing {
        let bases = bases(&self.data.join("vms")).map_err(|error| error.to_string())?;
        let mut found = Vec::new();
        for (store, owner) in [(IMAGE_BLOBS, Owner::Image), (INPUT_BLOBS, Owner::Unknown)] {
            for dir in [store.to_owned(), format!("{store}/partial")] {
                for (name, _) in self.entries(&dir)?.into_iter().filter(|(_, file_type)| !file_type.is_dir()) {
                    let is_base = dir == IMAGE_BLOBS && bases.contains(&name);
                    found.push(Found::new(format!("{dir}/{name}"), if is_base { Owner::InUse } else { owner }));
                }
            }
            found.extend(self.temporary_files(&format!("{store}/tmp"))?);
        }
        Ok(found)
    }

    /// A temporary file is being written for as long as this process has it open.
    fn temporary_files(&self, dir: &str) -> Listing {
        let files = self.entries(dir)?;
        if files.is_empty() {
            return Ok(Vec::new());
        }
        let (path, descriptors) = (self.data.join(dir), Path::new("/proc/self/fd"));
        let path = path.canonicalize().map_err(|error| format!("{}: {error}", path.display()))?;
        let open: BTreeSet<PathBuf> =
            entries(descriptors)?.iter().filter_map(|(fd, _)| fs::read_link(descriptors.join(fd)).ok()).collect();
        let owner = |name: &str| if open.contains(&path.join(name)) { Owner::InUse } else { Owner::Unknown };
        Ok(files.iter().map(|(name, _)| Found::new(format!("{dir}/{name}"), owner(name))).collect())
    }

    fn cgroups(&self) -> Listing {
        let mut owners = BTreeMap::new();
        for base in &self.cgroup_bases {
            let groups = subdirectories(base)?;
            owners.extend(groups.iter().map(|name| (format!("{}/{name}", cgroup_name(base)), vm_owner(name))));
        }
        owners.extend(self.job_cgroups()?.into_iter().map(|(_, found)| (found.name, found.owner)));
        Ok(owners.into_iter().map(|(name, owner)| Found::new(name, owner)).collect())
    }

    fn job_processes(&self) -> Listing {
        let mut groups = BTreeMap::new();
        for (dir, found) in self.job_cgroups()? {
            let path = dir.join("cgroup.procs");
            let pids: Vec<u32> = match fs::read_to_string(&path) {
                Ok(text) => text.lines().filter_map(|line| line.parse().ok()).collect(),
                Err(error) if is_absent(&error) => continue,
                Err(error) => return Err(format!("{}: {error}", path.display())),
            };
            if !pids.is_empty() {
                groups.insert(found.name.clone(), Found { pids, ..found });
            }
        }
        Ok(groups.into_values().collect())
    }

    /// The cgroups of jobs with their directories, once per hierarchy.
    fn job_cgroups(&self) -> Result<Vec<(PathBuf, Found)>, String> {
        let warm = self.warm_vm_cgroups()?;
        let mut found = Vec::new();
        for base in self.cgroup_bases.iter().map(|base| base.with_extension("jobs")) {
            for name in subdirectories(&base)?.into_iter().filter(|name| name != SHIMS_CGROUP) {
                let owner = warm.get(&name).copied().unwrap_or_else(|| attempt_owner(&name));
                found.push((base.join(&name), Found::new(format!("{}/{name}", cgroup_name(&base)), owner)));
            }
        }
        Ok(found)
    }

    /// A warm VM's cgroup is not named after a job, and keeps its name when the VM gets one.
    fn warm_vm_cgroups(&self) -> Result<BTreeMap<String, Owner>, String> {
        let idle = self.entries("jobs")?.into_iter().filter(|(name, _)| is_warm_dir(name));
        let busy = self.attempts.iter().map(|&(job, n)| (format!("{job}-{n}-pool"), Owner::Attempt(job, n)));
        let dirs = idle.map(|(name, _)| (name, Owner::InUse)).chain(busy);
        Ok(dirs.filter_map(|(dir, owner)| Some((cgroup_of(&self.data.join("jobs").join(dir))?, owner))).collect())
    }
}

fn vm_owner(name: &str) -> Owner {
    if let Some((vm, number)) = name.split_once(".removed-")
        && let (Ok(vm), Ok(number)) = (vm.parse(), number.parse())
    {
        return Owner::SetAside(vm, number);
    }
    name.parse().map_or(Owner::Unknown, Owner::Vm)
}

/// The owner of a name that starts with `JOB-ATTEMPT`.
fn attempt_owner(name: &str) -> Owner {
    let mut numbers = name.split('-').map(|part| part.parse().ok());
    numbers.next().flatten().zip(numbers.next().flatten()).map_or(Owner::Unknown, |(job, n)| Owner::Attempt(job, n))
}

/// `blixard/TAG`, for a base directory in any hierarchy.
fn cgroup_name(base: &Path) -> String {
    let root = base.ancestors().nth(2).unwrap_or(base);
    base.strip_prefix(root).unwrap_or(base).display().to_string()
}

/// A cgroup that has just been removed gives ENODEV.
fn is_absent(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::NOTDIR | Errno::NODEV))
}

fn subdirectories(dir: &Path) -> Result<Vec<String>, String> {
    Ok(entries(dir)?.into_iter().filter(|(_, file_type)| file_type.is_dir()).map(|(name, _)| name).collect())
}

/// The entries of a directory, which may be absent, or be the root of a file system.
fn entries(dir: &Path) -> Result<Vec<(String, FileType)>, String> {
    let failed = |error: io::Error| format!("{}: {error}", dir.display());
    let listed = match fs::read_dir(dir) {
        Err(error) if is_absent(&error) => return Ok(Vec::new()),
        listed => listed.map_err(failed)?,
    };
    let mut found = Vec::new();
    for entry in listed {
        match entry.and_then(|entry| Ok((entry.file_name(), entry.file_type()?))) {
            Ok((name, _)) if name == "lost+found" => {}
            Ok((name, file_type)) => found.push((name.to_string_lossy().into_owned(), file_type)),
            Err(error) if is_absent(&error) => {}
            Err(error) => return Err(failed(error)),
        }
    }
    Ok(found)
}
