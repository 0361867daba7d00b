//! `blixard image import` and `prune`.

use super::files::write_line;
use super::{image_name, tiny};
use blixard_client::Cluster;
use blixard_client::view::{Image, ImageState};
use blixard_command::failure::{Failure, at, explained};
use blixard_command::output::{is_interactive, print, print_error, warn};
use blixard_command::text::quote_attribute;
use blixard_command::write::{self, Write};
use blixard_ninep::client::ClientFile;
use blixard_ninep::linux::open;
use blixard_text::attrs::shown;
use blixard_text::{Code, name};
use bytes::Bytes;
use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io::{self, Read, Seek};
use std::os::fd::AsFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How often the progress bar is redrawn.
const REDRAW_INTERVAL: Duration = Duration::from_millis(250);
/// Writes are multiples of this size, so that the node finds aligned blocks of zeros.
const BLOCK_BYTES: usize = 64 << 10;
/// A first argument that starts with one of these is an attribute, not a source.
const ATTRIBUTES: &[&str] = &[
    "name=",
    "url=",
    "catalogue=",
    "mirror=",
    "from=",
    "sha256=",
    "sha512=",
    "member=",
    "size=",
    "firmware=",
    "users=",
    "secret=",
    "update=",
];

const IMPORT_USAGE: &str = "blixard image import NAME [FILE | URL | -] [ATTR=VALUE]...\n       \
                            blixard image import FILE | URL [ATTR=VALUE]...";

/// The subcommands of `blixard image`.
#[derive(Debug, Clone, Subcommand)]
pub enum ImageCommand {
    /// Import a disk image, an ISO or a container image and wait until it is ready
    #[command(visible_alias = "create", override_usage = IMPORT_USAGE)]
    #[command(arg = crate::yes::flag())]
    Import(Import),
    /// Build a container image from a Dockerfile, with Buildah in a VM of your own
    #[command(arg = crate::yes::flag())]
    Build(Box<crate::build::Build>),
    /// Delete the replaced versions of images that no VM, snapshot or job needs, and print their names
    #[command(arg = crate::yes::flag())]
    Prune {
        /// Only those of these images; default: of all that you may change
        names: Vec<String>,
    },
}

/// The arguments of `blixard image import`.
#[derive(Debug, Clone, Args)]
pub struct Import {
    /// The name of the new image. Without a source it is looked up in the catalogue, as debian-12; 'tiny' is built
    /// on the node's host from the distribution's packages. A file or a URL in its place names the image after itself
    name: String,
    /// A file, an HTTP(S) URL, docker://NAME:TAG, oci://REGISTRY/NAME:TAG or '-' for standard input; then attributes
    /// such as sha256=HASH
    #[arg(value_name = "SOURCE | ATTR=VALUE")]
    words: Vec<String>,
    /// If the image exists, replace it with a new version, by default from the same source; existing VMs keep theirs
    #[arg(long)]
    update: bool,
    /// It stands in for standard input.
    #[arg(skip)]
    pipe: Option<Arc<io::PipeReader>>,
}

/// A local file or pipe to upload.
struct Input {
    path: PathBuf,
    file: std::fs::File,
    /// None for a pipe.
    size_bytes: Option<u64>,
}

pub(super) async fn run(client: &Cluster, command: &ImageCommand) -> Result<(), Failure> {
    match command {
        ImageCommand::Import(import) if import.is_tiny() => tiny::import(client).await,
        ImageCommand::Import(import) if import.starts_with_source(client).await? => {
            import.named(client).await?.run(client).await
        }
        ImageCommand::Import(import) => import.run(client).await,
        ImageCommand::Build(_) => Err(Failure::InvalidArguments("'image build' is no step of another command")),
        ImageCommand::Prune { names } => prune(client, names).await,
    }
}

/// As `image import --update NAME`. Returns the word for the outcome.
pub(super) async fn pull(client: &Cluster, name: &str) -> Result<&'static str, Failure> {
    Import { name: name.to_owned(), words: Vec::new(), update: true, pipe: None }.import_or_update(client).await
}

/// As `image import --update NAME -`, from a pipe. A new image is private to `owner`. Returns the word for the outcome.
pub(super) async fn import_pipe(
    client: &Cluster,
    name: &str,
    owner: &str,
    pipe: io::PipeReader,
) -> Result<&'static str, Failure> {
    // Two builds of one image take turns.
    for directory in [directory(name)?, directory(&name::of_update(name))?] {
        if client.find::<Image>(&directory).await?.is_some_and(|image| image.state == ImageState::Importing) {
            let _has_ended_somehow = client.settle(&directory).await;
        }
    }
    let is_new = client.find::<Image>(&directory(name)?).await?.is_none_or(|old| old.state == ImageState::Failed);
    let mut words = vec!["-".to_owned()];
    words.extend(is_new.then(|| format!("users={owner}")));
    let import = Import { name: name.to_owned(), words, update: true, pipe: Some(Arc::new(pipe)) };
    import.import_or_update(client).await
}

/// The command that gets an image which the cluster lacks. `image` may be another tool's name, such as `nginx:1.27`.
pub(super) async fn import_advice(client: &Cluster, image: &str) -> String {
    if image == tiny::NAME || is_in_catalogue(client, image).await {
        return format!("'blixard image import {image}' imports it");
    }
    // Incus writes `images:debian/12` and `ubuntu:24.04`. The latter is a container image too.
    let in_incus = image.strip_prefix("images:");
    let cloud_name = in_incus.unwrap_or(image).trim_end_matches("/cloud").replace(['/', ':'], "-");
    let cloud_advice = match is_in_catalogue(client, &cloud_name).await {
        true => format!("'blixard image import {cloud_name}' imports the cloud image '{cloud_name}'"),
        false => "'blixard cat catalogue/list' lists the cloud images".to_owned(),
    };
    if in_incus.is_some() {
        return cloud_advice;
    }
    if image.starts_with(['/', '.']) {
        return "'blixard image import FILE' imports a disk or an ISO".to_owned();
    }
    let source = if image.contains("://") { image.to_owned() } else { format!("docker://{image}") };
    format!(
        "'blixard image import {}' imports a container image as '{}', and {cloud_advice}",
        shown(&source),
        image_name::of_source(&source)
    )
}

async fn is_in_catalogue(client: &Cluster, name: &str) -> bool {
    // A confined user has no catalogue.
    let list = client.read("catalogue/list").await.unwrap_or_default();
    String::from_utf8_lossy(&list).lines().skip(1).any(|line| line.split(' ').next() == Some(name))
}

async fn prune(client: &Cluster, names: &[String]) -> Result<(), Failure> {
    let before: Vec<Image> = client.list("images").await?;
    let mut updated = BTreeSet::from_iter(before.iter().filter_map(|image| image.replaced_by.clone()));
    // A restored VM may have a version of an image that was never imported here.
    updated.retain(|name| before.iter().any(|image| image.name == *name));
    let mut outcome = Ok(());
    let chosen = if names.is_empty() { updated } else { names.iter().cloned().collect() };
    write::confirm_all(client, chosen.iter().map(|name| Write::verb(&format!("images/{name}"), "prune")), None).await?;
    for name in chosen {
        match write::submit(client, &directory(&name)?, "prune").await {
            Err(error) if names.is_empty() && error.is_refused_with(Code::Denied) => {}
            Err(error) if outcome.is_ok() => outcome = Err(error),
            _ => {}
        }
    }
    // What was deleted is named even if another image was refused.
    let after: Vec<Image> = client.list("images").await?;
    let is_gone = |old: &&Image| old.replaced_by.is_some() && after.iter().all(|image| image.id != old.id);
    before.iter().filter(is_gone).try_for_each(|image| print(format!("{}\n", image.name).as_bytes()))?;
    // Docker's command of this name deletes more.
    if before.iter().all(|image| image.replaced_by.is_none()) {
        print_error("note: no image has a replaced version; 'blixard image delete IMAGE' deletes a current one");
    }
    if is_interactive() {
        note_kept_versions(&after, names);
    }
    outcome
}

fn note_kept_versions(images: &[Image], names: &[String]) {
    for image in images {
        let is_chosen = names.is_empty() || image.replaced_by.as_ref().is_some_and(|name| names.contains(name));
        if is_chosen && let Some(reason) = &image.kept_because {
            print_error(format_args!("{} stays, because {reason}", image.name));
        }
    }
}

fn directory(name: &str) -> Result<String, Failure> {
    let invalid = |refusal: blixard_text::Refusal| Failure::Image { name: name.to_owned(), reason: refusal.message };
    name::check(name).map_err(invalid)?;
    Ok(format!("images/{name}"))
}

impl Import {
    /// Whether the first operand is a file or a URL, and not the image's name.
    async fn starts_with_source(&self, client: &Cluster) -> Result<bool, Failure> {
        let is_valid_name = name::check(&self.name).is_ok();
        if self.source().is_some() || self.has_source_attribute() {
            if !is_valid_name && self.name.contains(['/', ':']) {
                return Err(Failure::InvalidArguments("the name comes first, as in 'blixard image import NAME FILE'"));
            }
            return Ok(false);
        }
        // It may be a pipe, as from `<(...)`.
        let is_file = Path::new(&self.name).metadata().is_ok_and(|metadata| !metadata.is_dir());
        if !is_valid_name {
            if is_file || self.name.contains("://") {
                return Ok(true);
            }
            return Err(self.failure(&format!("there is no such file; {}", import_advice(client, &self.name).await)));
        }
        // A file that happens to be in this directory must not replace what the name has always meant.
        if !is_file || self.name == tiny::NAME || is_in_catalogue(client, &self.name).await {
            return Ok(false);
        }
        Ok(!self.is_update() || client.find::<Image>(&directory(&self.name)?).await?.is_none())
    }

    /// Moves the source to its place after a name: that of `--name`, or else one that is derived from the source.
    async fn named(&self, client: &Cluster) -> Result<Import, Failure> {
        let given = self.words.iter().find_map(|word| word.strip_prefix("name="));
        let name = given.map_or_else(|| image_name::of_source(&self.name), str::to_owned);
        if given.is_none() {
            if name::check(&name).is_err() {
                return Err(Failure::InvalidArguments(
                    "no name can be derived from this source; give one, as in 'blixard image import NAME FILE'",
                ));
            }
            print_error(format_args!("the image's name is '{name}'"));
            // The file of a new version often has another name than the image.
            if self.is_update() && client.find::<Image>(&directory(&name)?).await?.is_none() {
                warn(format!(
                    "there is no image '{name}' to update, so this creates it; 'blixard image import --update NAME \
                     {}' updates the image NAME",
                    shown(&self.name)
                ));
            }
        }
        let attrs = self.words.iter().filter(|word| !word.starts_with("name="));
        Ok(Import { name, words: std::iter::once(&self.name).chain(attrs).cloned().collect(), ..self.clone() })
    }

    fn source(&self) -> Option<&String> {
        self.words.first().filter(|word| !ATTRIBUTES.iter().any(|key| word.starts_with(key)))
    }

    fn has_source_attribute(&self) -> bool {
        self.has("url=") || self.has("catalogue=") || self.has("from=")
    }

    fn is_update(&self) -> bool {
        self.update || self.has("update=yes")
    }

    async fn run(&self, client: &Cluster) -> Result<(), Failure> {
        print(format!("{}\n", self.import_or_update(client).await?).as_bytes())
    }

    /// Returns the word for the outcome.
    async fn import_or_update(&self, client: &Cluster) -> Result<&'static str, Failure> {
        let own = directory(&self.name)?;
        let old = if self.is_update() { client.find::<Image>(&own).await? } else { None };
        // An image that is new, or whose last import has failed, needs an ordinary one.
        let Some(old) = old.filter(|old| old.state != ImageState::Failed) else {
            self.import(client, &own, None).await?;
            return Ok("ready");
        };
        self.import(client, &directory(&name::of_update(&self.name))?, Some(&old)).await?;
        let new: Image = client.view(&own).await?;
        Ok(if new.sha256 == old.sha256 { "unchanged" } else { "updated" })
    }

    async fn import(&self, client: &Cluster, directory: &str, updated: Option<&Image>) -> Result<(), Failure> {
        let (line, input) = self.request(updated)?;
        let is_from_catalogue = self.source().is_none() && !self.has_source_attribute() && updated.is_none();
        match explained(client, write::create(client, "images", &line)).await {
            Err(failure) if is_from_catalogue && failure.is_refused_with(Code::NotFound) => {
                let advice = format!("for a container image, run 'blixard image import docker://{}'", self.name);
                return Err(Failure::Object(format!("{failure}; {advice}")));
            }
            written => drop(written?),
        }
        self.note_readers();
        let path = format!("{directory}/wait");
        let wait = match client.ninep().open(&path, open::READ_ONLY).await {
            // The download has ended already. A failed one would have stayed.
            Err(error) if updated.is_some() && input.is_none() && error.is_refused_with(Code::NotFound) => {
                return Ok(());
            }
            opened => opened.map_err(at(&path))?,
        };
        let is_unchecked = input.as_ref().is_some_and(Input::is_pipe) && !self.has("size=") && !self.has("sha256=");
        let data_path = format!("{directory}/data");
        let upload_to = match input {
            Some(input) => {
                Some((input, client.ninep().open(&data_path, open::WRITE_ONLY).await.map_err(at(&data_path))?))
            }
            None => None,
        };
        let work = async {
            let uploaded = match upload_to {
                Some((input, data)) => upload(client, directory, input, data, self.has("size=")).await,
                None => Ok(()),
            };
            (uploaded, wait.read(0).await)
        };
        let bar = progress_bar(&self.name);
        let (uploaded, outcome) = tokio::select! {
            done = work => done,
            never = show_progress(client, directory, &bar) => match never {},
        };
        bar.finish_and_clear();
        match &*outcome.map_err(at(&path))? {
            b"ready\n" => {
                if is_unchecked {
                    self.warn_if_raw(client).await;
                }
                uploaded
            }
            b"deleted\n" => Err(self.failure("it was deleted during the import")),
            _ => {
                let failure = self.clean_up(client, directory).await;
                // The node knows only that the upload ended early.
                Err(uploaded.err().filter(|error| matches!(error, Failure::LocalFile { .. })).unwrap_or(failure))
            }
        }
    }

    /// Every other format shows where it ends.
    async fn warn_if_raw(&self, client: &Cluster) {
        let image: Image = client.view(&format!("images/{}", self.name)).await.unwrap_or_default();
        if image.format.as_deref() == Some("raw") {
            let (name, size) = (&self.name, image.virtual_size.unwrap_or(image.size));
            warn(format!(
                "a raw disk from a pipe looks complete even if its sender has failed; check that '{name}' should have \
                 {size} bytes, or give sha256="
            ));
        }
    }

    /// Confirms who may read an image that has a snapshot's files.
    fn note_readers(&self) {
        let lists = self.words.iter().filter_map(|word| word.strip_prefix("users="));
        let users = BTreeSet::from_iter(lists.flat_map(|list| list.split(',')).filter(|user| !user.is_empty()));
        if users.is_empty() || !self.has("from=") {
            return;
        }
        match Vec::from_iter(users).join(", ").as_str() {
            "none" => print_error(format_args!("only you and admins can read '{}'", self.name)),
            users => print_error(format_args!("only you, admins and {users} can read '{}'", self.name)),
        }
    }

    /// Whether this asks for the built-in image. With `< FILE` the user means an upload, and has forgotten the `-`.
    fn is_tiny(&self) -> bool {
        // A shell that reads its script from standard input has read a part of it already.
        let is_unread_file = |mut input: Input| {
            input.file.metadata().is_ok_and(|metadata| metadata.is_file())
                && input.file.stream_position().is_ok_and(|position| position == 0)
        };
        self.name == tiny::NAME && self.words.is_empty() && !Input::open("-").is_ok_and(is_unread_file)
    }

    fn has(&self, attribute: &str) -> bool {
        self.words.iter().any(|word| word.starts_with(attribute))
    }

    /// The line for `images/new`, and the file to upload. An upload always has a size, so that a cut-off one fails.
    fn request(&self, updated: Option<&Image>) -> Result<(String, Option<Input>), Failure> {
        let source = self.source();
        let mut words = vec![format!("name={}", self.name)];
        words.extend(self.words.iter().skip(usize::from(source.is_some())).cloned());
        words.retain(|word| word != "update=yes");
        words.extend(updated.map(|_| "update=yes".to_owned()));
        let has_source_attribute = self.has_source_attribute();
        let mut input = None;
        match source {
            None if has_source_attribute => {}
            None if updated.is_some_and(|image| image.source.as_deref() == Some("upload")) => {
                return Err(self.failure("it was uploaded, so give the file of its new version"));
            }
            None if updated.is_some() => {}
            None => words.push(format!("catalogue={}", self.name)),
            Some(url) if url.contains("://") => words.push(format!("url={url}")),
            Some(_) if has_source_attribute => {
                return Err(Failure::InvalidArguments("give a file, url=, catalogue= or from=, but only one of them"));
            }
            Some(path) => {
                let opened = match &self.pipe {
                    Some(pipe) => Input::of_pipe(pipe),
                    None => Input::open(path),
                };
                let opened = opened.map_err(|error| Failure::LocalFile { path: path.into(), error })?;
                if !self.has("size=") {
                    words.push(opened.size_bytes.map_or("size=later".to_owned(), |bytes| format!("size={bytes}")));
                }
                input = Some(opened);
            }
        }
        Ok((words.iter().map(|word| quote_attribute(word)).collect::<Vec<_>>().join(" "), input))
    }

    fn failure(&self, reason: &str) -> Failure {
        Failure::Image { name: self.name.clone(), reason: reason.to_owned() }
    }

    /// Reads why the import failed and deletes its record, unless the image was ready before.
    async fn clean_up(&self, client: &Cluster, directory: &str) -> Failure {
        let status: Image = client.view(directory).await.unwrap_or_default();
        if status.state == ImageState::Failed && status.format.is_none() {
            // A record that stays does no harm: the name can be imported again.
            let _removed = client.ninep().remove(directory).await;
        }
        self.failure(&blixard_text::one_line(status.error.as_deref().unwrap_or("the import failed")))
    }
}

impl Input {
    fn open(path: &str) -> io::Result<Input> {
        let file = match path {
            "-" => std::fs::File::from(io::stdin().as_fd().try_clone_to_owned()?),
            path => std::fs::File::open(path)?,
        };
        let metadata = file.metadata()?;
        if metadata.is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        // Standard input may be a file that was partly read already.
        let size_bytes = (metadata.is_file() && path != "-").then_some(metadata.len());
        Ok(Input { path: path.into(), file, size_bytes })
    }

    fn of_pipe(pipe: &io::PipeReader) -> io::Result<Input> {
        Ok(Input { path: "-".into(), file: pipe.as_fd().try_clone_to_owned()?.into(), size_bytes: None })
    }

    fn is_pipe(&self) -> bool {
        self.file.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo())
    }

    /// Reads `count` bytes, or fewer at the end.
    async fn read(self, count: usize) -> Result<(Input, Bytes), Failure> {
        let read = tokio::task::spawn_blocking(move || {
            let mut chunk = Vec::with_capacity(count);
            match (&self.file).take(count as u64).read_to_end(&mut chunk) {
                Ok(_) => Ok((self, chunk.into())),
                Err(error) => Err(Failure::LocalFile { path: self.path, error }),
            }
        });
        read.await.map_err(|error| Failure::Input(error.into()))?
    }
}

/// Sends the input and closes `data`, which ends the upload.
async fn upload(
    client: &Cluster,
    directory: &str,
    input: Input,
    data: ClientFile,
    has_size: bool,
) -> Result<(), Failure> {
    let path = format!("{directory}/data");
    let size_follows = input.size_bytes.is_none() && !has_size;
    let sent_bytes = send(&data, &path, input).await?;
    if size_follows && sent_bytes > 0 {
        write_line(client, &format!("{directory}/ctl"), &format!("set size={sent_bytes}")).await?;
    }
    Ok(())
}

/// Reads the next chunk while the last one is being written.
async fn send(data: &ClientFile, path: &str, input: Input) -> Result<u64, Failure> {
    let count = (data.write_max() / BLOCK_BYTES * BLOCK_BYTES).max(BLOCK_BYTES).min(data.write_max());
    let (mut input, mut chunk) = input.read(count).await?;
    let mut offset = 0;
    while !chunk.is_empty() {
        let write = async { data.write_with_timeout(None, offset, &chunk).await.map_err(at(path)) };
        let (next, ()) = tokio::try_join!(input.read(count), write)?;
        offset += chunk.len() as u64;
        (input, chunk) = next;
    }
    Ok(offset)
}

/// A bar on the standard error; hidden if that is not a terminal.
fn progress_bar(name: &str) -> ProgressBar {
    ProgressBar::no_length().with_prefix(name.to_owned())
}

/// Draws the node's count of received bytes, which covers uploads and downloads alike.
async fn show_progress(client: &Cluster, directory: &str, bar: &ProgressBar) -> Infallible {
    while !bar.is_hidden() {
        tokio::time::sleep(REDRAW_INTERVAL).await;
        let status: Image = client.view(directory).await.unwrap_or_default();
        let (received, total) = (status.received.unwrap_or(0), status.total);
        let template = match total {
            Some(total) if received >= total => "{prefix} {spinner} checking and storing ({elapsed})",
            Some(_) => "{prefix} {wide_bar} {bytes}/{total_bytes} {bytes_per_sec} ({eta} left)",
            None => "{prefix} {spinner} {bytes} {bytes_per_sec} ({elapsed})",
        };
        ProgressStyle::with_template(template).into_iter().for_each(|style| bar.set_style(style));
        total.into_iter().for_each(|total| bar.set_length(total));
        bar.set_position(received);
        bar.tick();
    }
    std::future::pending().await
}
