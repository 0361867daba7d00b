//! `blixard keep`: moves directories of a container from its first disk to new volumes.
//!
//! The guest does the copy, when it first mounts a blank volume. The originals stay on the first disk, hidden by the
//! mount, so a failure or an interruption at any point loses nothing.

use super::wait::{self, Deadline};
use blixard_client::internal::line;
use blixard_client::view::{self, DesiredState, VmState};
use blixard_client::{Cluster, Output, Vm};
use blixard_command::failure::Failure;
use blixard_command::output::{print, warn};
use blixard_command::text::parse_vm;
use blixard_command::{consent, warnings, write};
use blixard_text::{name, one_line, size};
use clap::Args;
use std::path::Path;

const SCRIPT: &str = include_str!("keep.sh");
/// Leaves room for a number, within the 20 characters that a guest sees of a volume's name.
const STEM_BYTES_MAX: usize = 18;
const NUMBER_MAX: u32 = 99;
const GIB: u64 = 1 << 30;
/// The risk of a VM whose last update has left files behind.
const LEFT_BEHIND_RISK: &str = "data-left-behind";

#[derive(Debug, Clone, Args)]
pub struct Keep {
    /// The VM's name or number
    #[arg(value_parser = parse_vm)]
    vm: String,
    /// Directories in the guest, by default those of unmounted-data in its status; and attributes of the new volumes,
    /// such as size=20G, which by default is that of the VM's own file system
    #[arg(value_name = "/DIRECTORY|ATTR=VALUE")]
    words: Vec<String>,
}

/// A directory that is still on the first disk.
struct Directory {
    path: String,
    used_bytes: u64,
    /// The size of the file system that it is on.
    room_bytes: u64,
    has_image_files: bool,
}

impl Keep {
    pub(super) async fn run(&self, client: &Cluster) -> Result<(), Failure> {
        let (named, attributes): (Vec<String>, Vec<String>) =
            self.words.iter().cloned().partition(|word| word.starts_with('/'));
        if attributes.iter().any(|word| !word.contains('=')) {
            return Err(Failure::InvalidArguments("a directory starts with /, as in 'blixard keep db /data'"));
        }
        let vm = client.vm(&self.vm);
        check_restartable(&vm.view().await?)?;
        let status = wait::ready(client, &vm, Deadline::NEVER).await?;
        let label = status.label();
        let paths = if named.is_empty() { &status.unmounted_data } else { &named };
        if paths.is_empty() {
            warn(format!("VM {label} has reported no files outside volumes; name a directory to move it anyway"));
        }
        let mut dirs = Vec::new();
        for path in outermost(paths) {
            dirs.extend(inspect(&vm, &status, &path).await?);
        }
        if dirs.is_empty() {
            return print(format!("{label} unchanged\n").as_bytes());
        }
        confirm(&status, &dirs, !named.is_empty())?;
        check_attributes(&dirs, &attributes)?;

        let mut mounts = Vec::new();
        for dir in &dirs {
            let volume = create_volume(client, &status, dir, &attributes).await?;
            mounts.push(format!("{volume}:{}", dir.path));
        }
        move_files(client, &vm, &dirs, &mounts).await?;
        print(String::from_iter(mounts.iter().map(|mount| format!("{label} mount={mount}\n"))).as_bytes())
    }
}

/// For `update`. A service may write its files only as it stops, and no warning can precede that.
pub(super) async fn warn_of_files_left_behind(client: &Cluster, vm: &Vm) {
    // A VM without a warning saves the read of all risks.
    let Some(status) = vm.view().await.ok().filter(|status| status.warning.is_some()) else { return };
    let label = status.label();
    for risk in client.risks().await.unwrap_or_default() {
        if risk.name == LEFT_BEHIND_RISK && !risk.accepted && risk.object.as_ref() == Some(&label) {
            warnings::warn_once(format!("VM {label}: {}", risk.message));
        }
    }
}

fn check_restartable(status: &view::Vm) -> Result<(), Failure> {
    let label = status.label();
    if !status.container {
        return Err(Failure::Vm(format!("VM {label} runs no container image, so no update replaces its files")));
    }
    // It may be in the restart of an interrupted command.
    if status.desired != DesiredState::Running || matches!(status.state, VmState::Failed | VmState::Asleep) {
        return Err(Failure::Vm(format!("VM {label} is {}; first run 'blixard start {label}'", status.state)));
    }
    let Some(machine) = &status.machine else { return Ok(()) };
    if status.spec.image() != machine.image {
        return Err(Failure::Vm(format!(
            "VM {label} would restart with another image, which lacks the files; first run 'blixard set {label} \
             image={}'",
            machine.image
        )));
    }
    Ok(())
}

/// Leaves out the repeated ones, and those that another one contains.
fn outermost(paths: &[String]) -> Vec<String> {
    let mut sorted = Vec::from_iter(paths.iter().map(|path| Path::new(path).components().as_path()));
    sorted.sort();
    sorted.dedup_by(|inner, outer| inner.starts_with(outer));
    sorted.iter().map(|path| path.display().to_string()).collect()
}

/// None if the directory is on a volume already.
async fn inspect(vm: &Vm, status: &view::Vm, path: &str) -> Result<Option<Directory>, Failure> {
    let refusal = |reason: &str| Failure::Vm(format!("cannot move {} of VM {}: {reason}", one_line(path), vm.name()));
    // The guest may have chosen the path, and these characters would end it in `mount=`.
    if path == "/" || path.contains([':', ',']) || path.contains(char::is_control) {
        return Err(refusal("no volume can be mounted at that path"));
    }
    let mut mount_points = status.spec.mounts().into_iter().filter_map(|mount| mount.split(':').nth(1));
    let has_mount = mount_points.any(|point| Path::new(path).starts_with(point));
    let output = run_step(vm, "inspect", path).await?;
    let answer = String::from_utf8_lossy(&output.stdout);
    match (answer.trim(), has_mount) {
        ("mounted", true) => Ok(None),
        ("mounted", false) => Err(refusal("it is not on the first disk, but on a share or a volume")),
        (_, true) => Err(refusal("it has a mount= that is still pending; restart the VM, or remove that mount")),
        ("missing", false) => Err(refusal("the guest has no such directory")),
        (numbers, false) => {
            let numbers: Vec<u64> = numbers.split(' ').map_while(|number| number.parse().ok()).collect();
            let [used_kib, room_kib, from_image] = numbers[..] else {
                return Err(refusal(&format!("the guest cannot read it: {}", first_error(&output))));
            };
            Ok(Some(Directory {
                path: path.to_owned(),
                used_bytes: used_kib.saturating_mul(1024),
                room_bytes: room_kib.saturating_mul(1024),
                has_image_files: from_image == 1,
            }))
        }
    }
}

fn confirm(status: &view::Vm, dirs: &[Directory], are_named: bool) -> Result<(), Failure> {
    let label = status.label();
    let mut losses = Vec::new();
    for Directory { path, .. } in dirs.iter().filter(|dir| dir.has_image_files) {
        let cause = format!("{path} of VM {label} also has files of the image, which no update replaces on a volume");
        if !are_named {
            return Err(Failure::Vm(format!("{cause}; give the data its own directory, or name this one to move all")));
        }
        losses.push(cause);
    }
    if let Some(pending) = &status.next_start {
        losses.push(format!("the restart of VM {label} also applies {pending}"));
    }
    consent::ask_or_warn(&losses, "Move the files?")
}

/// A volume that is too small would cost two restarts.
fn check_attributes(dirs: &[Directory], attributes: &[String]) -> Result<(), Failure> {
    if value_of(attributes, "name").is_some() && dirs.len() > 1 {
        return Err(Failure::InvalidArguments("name= is for one volume; give one directory with it"));
    }
    if ["image", "from", "data"].iter().any(|key| value_of(attributes, key).is_some()) {
        return Err(Failure::InvalidArguments("only a blank volume gets the files; leave out image=, from= and data="));
    }
    let Some(Ok(bytes)) = value_of(attributes, "size").map(size::parse_strict) else { return Ok(()) };
    let Some(dir) = dirs.iter().find(|dir| dir.used_bytes > bytes) else { return Ok(()) };
    Err(Failure::Vm(format!("{} has {} of files; raise size=", dir.path, size::readable(dir.used_bytes))))
}

fn value_of<'a>(attributes: &'a [String], key: &str) -> Option<&'a str> {
    attributes.iter().find_map(|word| word.strip_prefix(key)?.strip_prefix('='))
}

/// Never takes a volume that exists, because one that is not blank would only hide the files. Returns its name.
async fn create_volume(
    client: &Cluster,
    status: &view::Vm,
    dir: &Directory,
    attributes: &[String],
) -> Result<String, Failure> {
    let name = match value_of(attributes, "name") {
        Some(name) => name.to_owned(),
        None => free_name(client, status, &dir.path).await?,
    };
    if status.volumes.iter().any(|attached| attached.serial == name) {
        return Err(Failure::Vm(format!("VM {} has a disk named '{name}' already; choose another", status.label())));
    }
    // The service keeps the room that it had.
    let gib = dir.room_bytes.max(dir.used_bytes.saturating_mul(2)).div_ceil(GIB);
    let mut defaults = vec![("name", name.clone()), ("size", format!("{gib}G"))];
    defaults.extend(status.storage_name.clone().map(|storage| ("storage", storage)));
    if client.me().await?.user != status.owner {
        defaults.push(("owner", status.owner.clone()));
    }
    let mut words = attributes.to_vec();
    for (key, value) in defaults {
        if value_of(attributes, key).is_none() {
            words.push(format!("{key}={value}"));
        }
    }
    write::create(client, "volumes", &line("", &words)).await?;
    client.settle(&format!("volumes/{name}")).await?;
    Ok(name)
}

async fn free_name(client: &Cluster, status: &view::Vm, path: &str) -> Result<String, Failure> {
    let stem = name_stem(status.name.as_deref().unwrap_or("vm"), path);
    for number in 1..=NUMBER_MAX {
        let name = if number == 1 { stem.clone() } else { format!("{stem}{number}") };
        let is_serial = status.volumes.iter().any(|attached| attached.serial == name);
        if !is_serial && client.find::<view::Volume>(&format!("volumes/{name}")).await?.is_none() {
            return Ok(name);
        }
    }
    Err(Failure::Vm(format!("all names like '{stem}' are taken; give the volume a name=")))
}

/// Such as `db-data`.
fn name_stem(vm: &str, path: &str) -> String {
    let last = path.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    let mut stem = format!("{vm}-{}", String::from_iter(last.chars().filter(char::is_ascii_alphanumeric)));
    stem.truncate(stem.floor_char_boundary(STEM_BYTES_MAX));
    let stem = stem.trim_end_matches(|letter: char| !letter.is_ascii_alphanumeric());
    if name::check(stem).is_ok() { stem.to_owned() } else { "data".to_owned() }
}

/// Takes the mounts back unless the service runs with its files on the volumes.
async fn move_files(client: &Cluster, vm: &Vm, dirs: &[Directory], mounts: &[String]) -> Result<(), Failure> {
    run_on_all(vm, "mark", dirs, "cannot be written to").await?;
    // A refusal changes nothing. Once accepted, the cluster goes on without this command.
    let mut call = vm.call(&set_and("mount+", mounts, "restart")).await?;
    let moved = async {
        wait::conclude(client, vm, Some(wait::with_phase(vm, call.wait()).await)).await?;
        wait::ready(client, vm, Deadline::NEVER).await?;
        run_on_all(vm, "verify", dirs, "has not reached its volume").await
    };
    // Any other failure, such as a lost connection, says nothing about the service, which may be using the volumes.
    let cause = match moved.await {
        Err(Failure::Vm(cause)) => cause,
        other => return other,
    };
    let name = vm.name();
    warn(format!("VM {name} restarts without the new mounts, because the move has failed"));
    // A VM that has failed refuses `restart`.
    vm.call(&set_and("mount-", mounts, "stop")).await?.wait().await?;
    vm.start().await?;
    let volumes = Vec::from_iter(mounts.iter().filter_map(|mount| mount.split(':').next())).join(", ");
    let outcome = format!("{cause}\nThe files are still on the first disk. These new volumes stay attached: {volumes}");
    if let Err(failure) = wait::ready(client, vm, Deadline::NEVER).await {
        return Err(Failure::Vm(format!("{outcome}\nThe VM fails without them too: {failure}")));
    }
    let _is_harmless = run_on_all(vm, "unmark", dirs, "").await;
    Err(Failure::Vm(outcome))
}

/// One write, so that no mount stays pending.
fn set_and(operator: &str, mounts: &[String], verb: &str) -> String {
    let changes = Vec::from_iter(mounts.iter().map(|mount| format!("{operator}={mount}")));
    format!("{}\n{verb}", line("set", &changes))
}

async fn run_on_all(vm: &Vm, step: &str, dirs: &[Directory], problem: &str) -> Result<(), Failure> {
    for Directory { path, .. } in dirs {
        let output = run_step(vm, step, path).await?;
        if output.status != 0 {
            return Err(Failure::Vm(format!("{path} of VM {} {problem}: {}", vm.name(), first_error(&output))));
        }
    }
    Ok(())
}

async fn run_step(vm: &Vm, step: &str, path: &str) -> Result<Output, Failure> {
    Ok(vm.exec(&["/.blixard/sh", "-c", SCRIPT, step, path]).await?)
}

fn first_error(output: &Output) -> String {
    let errors = String::from_utf8_lossy(&output.stderr);
    one_line(errors.lines().next().unwrap_or("it is not mounted")).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_named_after_its_vm_and_its_directory() {
        assert_eq!(name_stem("db", "/data"), "db-data");
        assert_eq!(name_stem("flows", "/home/node/.n8n"), "flows-n8n");
        assert_eq!(name_stem("db", "/ü"), "db");
        assert_eq!(name_stem("accounting-server", "/var/lib/postgresql"), "accounting-server");
    }

    #[test]
    fn a_directory_in_another_gets_no_volume() {
        let paths = ["/data/a", "/data-b", "/data/", "/data"].map(str::to_owned);
        assert_eq!(outermost(&paths), ["/data", "/data-b"]);
    }
}
