//! A client of `/dump`. It also supplies the chunks of backups that lie on this machine.

use blixard_api::dump::{Backup, DIRECTORY_ENTRIES_MAX, Entry, LINE_BYTES_MAX, Listed, SUPPLIED_PREFIX, Version};
use blixard_backup::catalog::{Catalog, ChoiceError};
use blixard_backup::dump as saved;
use blixard_backup::inventory::Inventory;
use blixard_backup::manifest::ChunkId;
use blixard_backup::store::{MANIFESTS, Store};
use blixard_client::Cluster;
use blixard_client::internal::attribute;
use blixard_command::failure::{Failure, at};
use blixard_command::output::{print_error, warn};
use blixard_ninep::client::ClientFile;
use blixard_ninep::linux::open;
use blixard_text::Code;
use blixard_text::attrs::shown;
use blixard_text::chunk_request::SEGMENT_BYTES;
use blixard_util::blocking;
use blixard_util::task::{Task, TaskKind};
use bytes::Bytes;
use clap::Args;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use tokio::sync::Mutex;

static SUPPLY: TaskKind = TaskKind::new("dump-supply");

const FILE: &str = "dump";
/// Each takes an open file of the tree. It is more than a user can have readers.
const SUPPLIES_MAX: usize = 8;
/// A reader may have been taken over by the disk that it reads.
pub(super) const LISTING_BYTES_MAX: usize = 512 << 20;

#[derive(Debug, Clone, Args)]
pub struct BackupDirectory {
    /// Take VM@TIME from this directory of backups, and not from the cluster's plans
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
}

impl BackupDirectory {
    pub(crate) fn is_given(&self) -> bool {
        self.from.is_some()
    }
}

pub(crate) struct DumpClient {
    cluster: Cluster,
    directory: Option<PathBuf>,
    /// What each name that the user has given stands for during this command.
    resolved: Mutex<BTreeMap<String, String>>,
    /// Oldest first.
    supplies: Mutex<VecDeque<Supply>>,
}

struct Supply {
    /// The backup's whole name.
    name: String,
    version: String,
    task: Task<()>,
}

pub(crate) struct Answer {
    file: ClientFile,
    offset: u64,
}

impl Answer {
    /// None at the end of a complete answer.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        let data = self.file.read(self.offset).await.map_err(at(FILE))?;
        self.offset += data.len() as u64;
        Ok((!data.is_empty()).then_some(data))
    }

    pub(crate) async fn all(mut self, bytes_max: usize) -> Result<Vec<u8>, Failure> {
        let mut all = Vec::new();
        while let Some(data) = self.next().await? {
            all.extend_from_slice(&data);
            if all.len() > bytes_max {
                return Err(malformed());
            }
        }
        Ok(all)
    }

    async fn lines<T: DeserializeOwned>(self, bytes_max: usize) -> Result<Vec<T>, Failure> {
        let text = self.all(bytes_max).await?;
        let values = serde_json::Deserializer::from_slice(&text).into_iter().take(DIRECTORY_ENTRIES_MAX);
        values.collect::<Result<_, _>>().map_err(|_| malformed())
    }
}

pub(super) fn malformed() -> Failure {
    Failure::GuestAccess("the reader of that version has sent a malformed reply".to_owned())
}

impl DumpClient {
    pub(crate) fn new(cluster: &Cluster, directory: &BackupDirectory) -> DumpClient {
        DumpClient {
            cluster: cluster.clone(),
            directory: directory.from.clone(),
            resolved: Mutex::default(),
            supplies: Mutex::default(),
        }
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(crate) async fn ask(&self, line: &str) -> Result<Answer, Failure> {
        let file = self.cluster.ninep().open(FILE, open::READ_WRITE).await.map_err(|error| {
            if error.is_refused_with(Code::NotFound) {
                return Failure::GuestAccess("a confined user cannot read snapshots and backups".to_owned());
            }
            at(FILE)(error)
        })?;
        file.write(0, format!("{line}\n").as_bytes()).await.map_err(at(FILE))?;
        Ok(Answer { file, offset: 0 })
    }

    /// `name` is as the user has given it. `path` is escaped, and `more` has further attributes.
    pub(crate) async fn ask_about(&self, kind: &str, name: &str, path: &str, more: &str) -> Result<Answer, Failure> {
        self.ask_exactly(kind, &self.exact_name(name).await?, path, more).await
    }

    /// The same for the `version` of a [`Version`].
    pub(super) async fn ask_exactly(&self, kind: &str, exact: &str, path: &str, more: &str) -> Result<Answer, Failure> {
        self.ask(&format!("{} {} {more}", attribute(kind, &self.supplied(exact).await?), attribute("path", path))).await
    }

    pub(crate) async fn stat(&self, name: &str, path: &str) -> Result<Entry, Failure> {
        self.ask_about("stat", name, path, "").await?.lines(LINE_BYTES_MAX).await?.pop().ok_or_else(malformed)
    }

    pub(super) async fn snapshots(&self, subject: &str) -> Result<Vec<Version>, Failure> {
        match self.ask(&attribute("snapshots", subject)).await?.lines(LISTING_BYTES_MAX).await {
            // A deleted VM may still have backups.
            Err(failure) if failure.is_refused_with(Code::NotFound) => Ok(Vec::new()),
            listed => listed,
        }
    }

    /// Warns of the plans that do not answer. The result is true if all have.
    pub(super) async fn backups(&self, subject: &str) -> Result<(Vec<Version>, bool), Failure> {
        if let Some(dir) = &self.directory {
            let subject = subject.to_owned();
            return self.with_catalog(dir, move |_, catalog| Ok((saved::versions(catalog, &subject), true))).await;
        }
        let answer = self.ask(&format!("{} partial=yes", attribute("backups", subject))).await?;
        let (mut versions, mut is_complete) = (Vec::new(), true);
        for line in answer.lines(LISTING_BYTES_MAX).await? {
            match line {
                Listed::Version(version) => versions.push(version),
                Listed::Problem { problem } => {
                    warn(format!("some backups may be missing: {problem}"));
                    is_complete = false;
                }
            }
        }
        Ok((versions, is_complete))
    }

    pub(super) async fn resolve(&self, name: &str) -> Result<Version, Failure> {
        if let Some(dir) = self.directory.as_ref().filter(|_| name.contains('@')) {
            let (name, shown_dir) = (name.to_owned(), dir.clone());
            let choose = move |_: &Store, catalog: &Catalog| match catalog.select(Some(&name)) {
                Ok(saved) => Ok(Version { warnings: catalog.warnings(&name, saved), ..saved::version(saved) }),
                Err(ChoiceError::NotFound(_)) => Err(not_in(&shown_dir, &name)),
                Err(error) => Err(error.into()),
            };
            return self.with_catalog(dir, choose).await;
        }
        self.ask(&attribute("resolve", name)).await?.lines(LINE_BYTES_MAX).await?.pop().ok_or_else(malformed)
    }

    /// The name of a version for the node.
    pub(crate) async fn version(&self, name: &str) -> Result<String, Failure> {
        self.supplied(&self.exact_name(name).await?).await
    }

    /// A name such as `web@latest` means one version for the whole command, even if a plan saves meanwhile.
    async fn exact_name(&self, name: &str) -> Result<String, Failure> {
        let mut resolved = self.resolved.lock().await;
        if let Some(exact) = resolved.get(name) {
            return Ok(exact.clone());
        }
        let Version { version, warnings, .. } = self.resolve(name).await?;
        let without_plan = |name: &str| name.split('/').next().unwrap_or_default().to_owned();
        if name.contains('@') && without_plan(name) != without_plan(&version) {
            print_error(format_args!("{name} is {}", blixard_text::one_line(&without_plan(&version))));
        }
        warnings.iter().for_each(warn);
        resolved.insert(name.to_owned(), version.clone());
        Ok(version)
    }

    /// A backup on this machine is supplied from now on, under the name that this returns.
    async fn supplied(&self, name: &str) -> Result<String, Failure> {
        let Some(dir) = self.directory.as_ref().filter(|_| name.contains('@')) else { return Ok(name.to_owned()) };
        let mut supplies = self.supplies.lock().await;
        supplies.retain(|supply| !supply.task.is_finished());
        if let Some(supply) = supplies.iter().find(|supply| supply.name == name) {
            return Ok(supply.version.clone());
        }
        let wanted = name.to_owned();
        let found = self.with_catalog(dir, move |store, catalog| saved::find(store, catalog, &wanted)).await?.pop();
        let backup = found.ok_or_else(|| not_in(dir, name))?;
        // The same data gets the same key, so a later command finds its reader again.
        let hash = ChunkId::of(serde_json::json!(backup).to_string().as_bytes());
        let key = format!("{:032x}", hash.key());
        let layout = attribute("layout", &serde_json::json!(backup.layout).to_string());
        let requests = self.ask(&format!("supply={key} {layout}")).await?;
        let version = format!("{SUPPLIED_PREFIX}{key}");
        if supplies.len() == SUPPLIES_MAX {
            supplies.pop_front();
        }
        let task = SUPPLY.spawn(supply(requests, dir.clone(), backup));
        supplies.push_back(Supply { name: name.to_owned(), version: version.clone(), task });
        Ok(version)
    }

    async fn with_catalog<T: Send + 'static>(
        &self,
        dir: &Path,
        work: impl FnOnce(&Store, &Catalog) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let dir = dir.to_owned();
        // Without the cluster's records, the manifests still have most of them.
        let cluster = Inventory::read(&self.cluster).await.unwrap_or_default();
        let done = blocking::run(move || {
            if !dir.join(MANIFESTS).is_dir() {
                let dir = dir.display();
                return Err(Failure::Vm(format!("{dir} is no directory of backups: it has no '{MANIFESTS}'")));
            }
            let store = Store::unlocked(&dir);
            work(&store, &Catalog::read(&store, cluster)?)
        });
        done.await.map_err(Failure::Vm)?
    }
}

fn not_in(dir: &Path, name: &str) -> Failure {
    let (name, dir) = (shown(name), dir.display());
    Failure::Vm(format!("the backup '{name}' was not found; 'blixard backup list {dir}' lists them"))
}

/// After a failure the file closes, which ends the reader.
async fn supply(mut requests: Answer, dir: PathBuf, backup: Backup) {
    // A lost connection fails the command's own request too.
    while let Ok(Some(line)) = requests.next().await {
        let frame = match read_frame(&line, &dir, &backup).await {
            Ok(frame) => frame,
            Err(failure) => return print_error(format_args!("{}: {failure}", backup.name)),
        };
        let reply = [&(frame.len() as u32).to_be_bytes(), frame.as_slice()].concat();
        for part in reply.chunks(requests.file.write_max().max(1)) {
            if requests.file.write(0, part).await.is_err() {
                return;
            }
        }
    }
}

async fn read_frame(request: &[u8], dir: &Path, backup: &Backup) -> Result<Vec<u8>, Failure> {
    let parse = |(disk, offset): (&str, &str)| {
        Some((backup.indexes.get(disk.parse::<usize>().ok()?)?, offset.parse::<u64>().ok()?))
    };
    let (indexes, offset) =
        String::from_utf8_lossy(request).trim().split_once(' ').and_then(parse).ok_or_else(malformed)?;
    let Some(index) = indexes.get(&(offset - offset % SEGMENT_BYTES)).cloned() else { return Ok(Vec::new()) };
    let dir = dir.to_owned();
    blocking::run(move || saved::frame(&dir, &index, offset)).await.map_err(Failure::Vm)?
}
