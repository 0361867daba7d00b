//! `blixard launch`: `vms/new`, `userdata`, `start` and `ready` in one command.

use super::launch_words::{LaunchWords, NewVm};
use super::parse_duration;
use super::wait::{self, Deadline};
use crate::{image, local_files, userdata};
use blixard_client::internal::line;
use blixard_client::view::{self, VmState};
use blixard_client::{Cluster, Vm};
use blixard_command::env_file;
use blixard_command::failure::{Failure, explained};
use blixard_command::output::{print, print_error, warn};
use blixard_command::text::quote_attribute;
use blixard_command::write;
use blixard_text::{Code, name, size};
use blixard_userdata::{INPUT_BYTES_MAX, UNCHECKED};
use clap::Args;
use std::collections::BTreeSet;
use std::io::{self, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The sizes of stock cloud images, which their own system nearly fills.
const CLOUD_IMAGE_BYTES: std::ops::RangeInclusive<u64> = 1 << 30..=6 << 30;

#[derive(Debug, Clone, Args)]
pub struct Launch {
    #[command(flatten)]
    words: LaunchWords,
    /// Set env= from a file of NAME=VALUE lines; may be repeated
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Give a container a copy of a file of up to 256K; may be repeated
    #[arg(long, value_name = "FILE:/PATH[:MODE][:OWNER][:rw]")]
    file: Vec<String>,
    /// A file of cloud-init user data, #cloud-config or a script; '-' is the standard input
    #[arg(long, value_name = "FILE")]
    userdata: Option<PathBuf>,
    /// Store the user data as it is, even if cloud-init 22.4 would not read it
    #[arg(long, requires = "userdata")]
    unchecked: bool,
    /// Fail if the guest is not ready after this long; the VM keeps running
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "15m")]
    timeout: Duration,
    /// Return as soon as the start has been accepted, for guests without cloud-init
    #[arg(long, conflicts_with = "timeout")]
    no_wait: bool,
}

impl Launch {
    /// The VM of a command line with `-v ./DIR`, which keeps running to serve those directories.
    pub(crate) fn with_directories(&self) -> Result<Option<NewVm>, Failure> {
        if !self.words.has_directories() {
            return Ok(None);
        }
        if self.no_wait || self.words.detach {
            return Err(Failure::InvalidArguments(
                "this command serves the directory of -v, so it must keep running; leave out -d and --no-wait. Then \
                 & at the end of the line runs it in the background",
            ));
        }
        self.words.resolve().map(Some)
    }
}

pub(super) async fn run(client: &Cluster, launch: &Launch) -> Result<(), Failure> {
    let new = with_free_name(client, &launch.words.resolve()?).await?;
    let vm = create_and_start(client, launch, &new).await?;
    await_guest(client, launch, &new, &vm).await
}

/// Numbers a default name that is taken: `tiny`, `tiny-2`, `tiny-3`.
pub(super) async fn with_free_name(client: &Cluster, new: &NewVm) -> Result<NewVm, Failure> {
    let mut named = new.clone();
    if !new.has_default_name {
        return Ok(named);
    }
    let taken = BTreeSet::from_iter(client.vms().await?.into_iter().filter_map(|vm| vm.name));
    let mut number = 1;
    while taken.contains(&named.name) {
        number += 1;
        named.name = format!("{}-{number}", new.name);
    }
    Ok(named)
}

pub(super) async fn create_and_start(client: &Cluster, launch: &Launch, new: &NewVm) -> Result<Vm, Failure> {
    if let Err(refusal) = name::check(&new.image) {
        return Err(Failure::Vm(format!("{}; {}", refusal.message, image::import_advice(client, &new.image).await)));
    }
    let mut spec = spec_line(client, launch, new).await?;
    let image: view::Image = client.view(&format!("images/{}", new.image)).await.unwrap_or_default();
    let is_iso = image.format.as_deref() == Some("iso");
    // Most installers use no serial console.
    if is_iso && new.values("display").is_empty() {
        spec.insert_str(0, "display=vnc ");
    }
    let userdata = launch.userdata.as_deref().map(|path| read_userdata(launch, new, path)).transpose()?;
    let id = match explained(client, write::create(client, "vms", &spec)).await {
        Err(failure) if failure.is_refused_with(Code::NotFound) => return Err(add_remedy(client, new, failure).await),
        created => created?,
    };
    let vm = client.vm(&id);
    if let Err(failure) = start(client, &id, new, userdata.as_deref()).await {
        return Err(roll_back(&vm, &new.name, failure).await);
    }
    print(format!("{id}\n").as_bytes())?;
    if new.has_default_name {
        print_error(format!("note: the VM is named {}", new.name));
    }
    warn_of_host(client, &vm).await;
    note_small_disk(&image, new);
    if is_iso && !launch.no_wait {
        print_error(format!(
            "note: waiting for a guest agent, which an installer lacks; see its screen with 'blixard console {} --vnc' \
             or in the dashboard; Ctrl-C leaves the VM running, and --no-wait skips this wait",
            new.name
        ));
    }
    Ok(vm)
}

pub(super) async fn await_guest(client: &Cluster, launch: &Launch, new: &NewVm, vm: &Vm) -> Result<(), Failure> {
    if launch.no_wait {
        return Ok(());
    }
    let status = wait::ready(client, vm, Deadline::after(Some(launch.timeout))).await?;
    let address = status.ip.filter(|_| io::stderr().is_terminal());
    if let Some(place) = status.url.or(address.map(|address| address.to_string())) {
        // The VM is ready whether or not this can be printed.
        let _ = writeln!(io::stderr(), "{} is ready at {place}", new.name);
    }
    Ok(())
}

/// Docker fetches a missing image and creates a missing volume, so its users expect that.
async fn add_remedy(client: &Cluster, new: &NewVm, failure: Failure) -> Failure {
    if matches!(client.find::<view::Image>(&format!("images/{}", new.image)).await, Ok(None)) {
        return Failure::Vm(format!("{failure}; {}", image::import_advice(client, &new.image).await));
    }
    for mount in new.values("mount") {
        let volume = mount.split(':').next().unwrap_or_default();
        if matches!(client.find::<view::Volume>(&format!("volumes/{volume}")).await, Ok(None)) {
            return Failure::Vm(format!("{failure}; 'blixard volume create {volume} size=10G' creates it"));
        }
    }
    failure
}

/// A guest becomes ready even if its host cuts it off, so nothing else would tell the user.
async fn warn_of_host(client: &Cluster, vm: &Vm) {
    let Ok(view::Vm { node: Some(name), .. }) = vm.view().await else { return };
    // A confined user may not read a node's files.
    let node: view::Node = client.view(&format!("nodes/{name}")).await.unwrap_or_default();
    for problem in node.problems.iter().filter(|problem| matches!(problem.part.as_str(), "network" | "gateway")) {
        warn(format!("node {name}: {}", problem.reason));
    }
}

/// The default stays the image's size, because a quota counts the whole disk.
fn note_small_disk(image: &view::Image, new: &NewVm) {
    let is_disk_image = image.firmware.is_some() && image.digest.is_none() && image.format.as_deref() != Some("iso");
    if let Some(bytes) = image.virtual_size.filter(|bytes| CLOUD_IMAGE_BYTES.contains(bytes))
        && is_disk_image
        && new.values("disk").is_empty()
    {
        print_error(format!(
            "note: the disk is only as large as its image, {}; for more room, give disk=20G, or run 'blixard set {} \
             disk=20G'",
            size::readable(bytes),
            new.name
        ));
    }
}

/// The line for `vms/new`.
async fn spec_line(client: &Cluster, launch: &Launch, new: &NewVm) -> Result<String, Failure> {
    let positional = [format!("image={}", new.image), format!("name={}", new.name)];
    let files = launch.file.iter().map(|file| format!("file={file}"));
    let given = Vec::from_iter(new.attrs.iter().cloned().chain(files));
    let attrs = local_files::in_words(client, &given).await?;
    // A key file may have CRLF line ends.
    let words = positional.iter().chain(&attrs).map(|word| quote_attribute(&word.replace('\r', "")));
    let variables = env_file::attributes(&launch.env_file)?;
    Ok(variables.iter().map(|word| quote_attribute(word)).chain(words).collect::<Vec<_>>().join(" ") + "\n")
}

fn read_userdata(launch: &Launch, new: &NewVm, path: &Path) -> Result<String, Failure> {
    let mut input = if launch.unchecked { format!("{UNCHECKED}\n").into_bytes() } else { Vec::new() };
    let mut read = || {
        let source: Box<dyn Read> =
            if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(std::fs::File::open(path)?) };
        source.take(INPUT_BYTES_MAX as u64 + 1).read_to_end(&mut input)
    };
    read().map_err(|error| Failure::LocalFile { path: path.to_owned(), error })?;
    let userdata = userdata::check(path.display(), &input)?;
    if userdata.advice.omits_default_user && !new.values("ssh-key").is_empty() {
        warn(format!("{}: 'users:' lacks the entry 'default', which is the user for ssh-key=", path.display()));
    }
    Ok(String::from_utf8_lossy(&blixard_userdata::verbatim(userdata.text.as_bytes())).into_owned())
}

async fn start(client: &Cluster, id: &str, new: &NewVm, userdata: Option<&str>) -> Result<(), Failure> {
    for directory in &new.directories {
        let verb = line("await-share", &[format!("path={}", directory.path)]);
        write::submit_to_vm(client, &client.vm(id), &verb).await?;
    }
    if let Some(text) = userdata {
        client.write(&format!("vms/{id}/userdata"), text).await?;
    }
    // The server holds this back until the user data is committed, and refuses it if that fails.
    write::submit_to_vm(client, &client.vm(id), "start").await
}

/// Deletes the VM, so that the corrected command can be run again. A VM that has ever started is kept: the start may
/// have taken effect after all, or `id=` may have returned an older VM.
async fn roll_back(vm: &Vm, name: &str, failure: Failure) -> Failure {
    let is_deleted = match vm.view().await {
        Ok(status) if status.state == VmState::Defined => {
            vm.call(&format!("delete version={}", status.version)).await.is_ok()
        }
        _ => false,
    };
    Failure::Vm(match is_deleted {
        true => format!("{failure}; no VM was created"),
        false => format!("{failure}; VM {name} remains: see 'blixard show {name}'"),
    })
}
