//! The connection to a cluster, and requests by path.

use crate::file::{File, LineReader};
use crate::internal::{CallFile, Reading, quote_attribute};
use crate::{Call, Error, Events, Preview, Vm, call, listing, preview, view};
use blixard_api::behaviour::Behaviour;
use blixard_api::call::asks_for_call_reply;
use blixard_api::lines;
use blixard_ninep::client::{Client, ClientOptions, NodeList};
use blixard_ninep::linux::open;
use serde::de::DeserializeOwned;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

/// A connection to one node of a cluster. Clones share it, and their requests run concurrently.
///
/// A lost connection is not restored: connect again after an [`Error::Connection`].
#[derive(Clone)]
pub struct Cluster(Arc<Client>);

impl Cluster {
    /// Connects to the first of `nodes` that answers, as `blixard --at` does: `unix!/run/blixard/sock`, or
    /// `alpha,beta`. TLS uses the identity in `$BLIXARD_IDENTITY`, or else `~/.config/blixard/identity.pem`.
    pub async fn connect(nodes: &str) -> Result<Cluster, Error> {
        Cluster::connect_with(nodes, ClientOptions::default()).await
    }

    /// Like [`Cluster::connect`], with an identity file from `blixard user create --out` or `blixard login`.
    pub async fn connect_as(nodes: &str, identity: impl AsRef<Path>) -> Result<Cluster, Error> {
        let identity = Some(identity.as_ref().to_owned());
        Cluster::connect_with(nodes, ClientOptions { identity, ..ClientOptions::default() }).await
    }

    async fn connect_with(nodes: &str, options: ClientOptions) -> Result<Cluster, Error> {
        let nodes = nodes.parse::<NodeList>().map_err(|error| Error::Connect(error.into()))?;
        nodes.connect(&options).await.map(Cluster::from).map_err(|error| Error::Connect(error.into()))
    }

    /// The user of this connection.
    pub async fn me(&self) -> Result<view::Me, Error> {
        self.read_fields("me").await
    }

    /// The VM with this name or number. Nothing is looked up until it is used.
    pub fn vm(&self, name: impl ToString) -> Vm {
        Vm { cluster: self.clone(), name: name.to_string() }
    }

    /// The VMs that the user can see.
    pub async fn vms(&self) -> Result<Vec<view::Vm>, Error> {
        self.list("vms").await
    }

    /// Creates a VM without starting it. Each attribute is one unquoted `ATTR=VALUE`, such as `note=the shop`.
    pub async fn create_vm(&self, attributes: &[&str]) -> Result<Vm, Error> {
        Ok(self.vm(self.create("vms", &call::line("", attributes)).await?))
    }

    /// Writes lines in the tree's syntax to the `new` file of a kind, such as `volumes`. Returns the reply, which has
    /// one number per line. With `reply=call`, it has the lines of a call, up to its outcome.
    pub async fn create(&self, kind: &str, lines: &str) -> Result<String, Error> {
        let file = File::open(self, &format!("{kind}/new"), open::READ_WRITE).await?;
        let mut reply = file.request(lines).await?;
        if asks_for_call_reply(lines.as_bytes()) {
            let mut reader = LineReader::new(file);
            while let Some(more) = reader.next_lines().await? {
                reply.extend(["\n", more.trim_end()]);
            }
        }
        Ok(reply)
    }

    /// All objects of a kind, as in `cluster.list::<view::Volume>("volumes")`.
    pub async fn list<T: DeserializeOwned>(&self, kind: &str) -> Result<Vec<T>, Error> {
        self.filter_map(kind, Some).await
    }

    /// One object, as in `cluster.view::<view::Node>("nodes/alpha")`. The cluster's own directory is empty.
    pub async fn view<T: DeserializeOwned>(&self, directory: &str) -> Result<T, Error> {
        let path = format!("{directory}/json");
        match self.read(&path).await {
            // Some directories, such as a snapshot's, have only `status`.
            Err(error) if error.is_not_found() => self.read_fields(&format!("{directory}/status")).await,
            read => serde_json::from_slice(&read?).map_err(|error| Error::malformed(&path, error)),
        }
    }

    /// Like [`Cluster::view`], but None if there is no such object.
    pub async fn find<T: DeserializeOwned>(&self, directory: &str) -> Result<Option<T>, Error> {
        match self.view(directory).await {
            Err(error) if error.is_not_found() => Ok(None),
            read => read.map(Some),
        }
    }

    /// Sends lines in the syntax of `ctl` to any object, as in `cluster.call("nodes/alpha", "drain")`.
    pub async fn call(&self, directory: &str, lines: &str) -> Result<Call, Error> {
        self.call_with(directory, lines, Reading::UntilOutcome).await
    }

    /// What [`Cluster::call`] would take away or warn of. It changes nothing, and is refused if the call would be.
    pub async fn preview(&self, directory: &str, lines: &str) -> Result<Preview, Error> {
        self.preview_write(&format!("{directory}/call"), lines).await
    }

    /// The risks of the cluster and of the objects that the user can see, including the accepted ones.
    pub async fn risks(&self) -> Result<Vec<view::Risk>, Error> {
        let path = "risks.json";
        serde_json::from_slice(&self.read(path).await?).map_err(|error| Error::malformed(path, error))
    }

    /// The events of a kind such as `vms`, of an object such as `vms/web`, or with an empty path of the whole cluster.
    /// They start now, except that an object's past events come first.
    pub async fn events(&self, directory: &str) -> Result<Events, Error> {
        Events::open(self, directory).await
    }

    /// Reads a file of the tree, such as `vms/web/log`, of at most 64 MiB.
    pub async fn read(&self, path: &str) -> Result<Vec<u8>, Error> {
        self.0.read_all(path).await.map_err(|error| Error::at(path, error))
    }

    /// Writes to a file of the tree, such as `vms/web/userdata`, in one message, and closes it.
    pub async fn write(&self, path: &str, data: impl AsRef<[u8]>) -> Result<(), Error> {
        let file = File::open(self, path, open::WRITE_ONLY).await?;
        let data = data.as_ref().to_vec();
        let takes_lines = Behaviour::of_path(path).writes.takes_lines();
        file.write(&if takes_lines { blixard_text::lines::terminated(data) } else { data }).await?;
        file.confirm().await?;
        file.raw.close().await.map_err(|error| Error::at(path, error))
    }
}

#[doc(hidden)]
impl Cluster {
    pub fn ninep(&self) -> &Client {
        &self.0
    }

    pub async fn call_with(&self, directory: &str, lines: &str, reading: Reading) -> Result<Call, Error> {
        CallFile::of_object(self, directory, reading).await?.write(lines).await
    }

    /// Like [`Cluster::create`], but the reply has the warnings too. `lines` must not start with a comment.
    pub async fn create_as_call(&self, kind: &str, lines: &str) -> Result<Call, Error> {
        Call::create(self, kind, lines).await
    }

    /// `path` is a `call` file, or the `new` file of a kind.
    pub async fn preview_write(&self, path: &str, lines: &str) -> Result<Preview, Error> {
        preview::run(self, path, lines).await
    }

    /// Maps the objects of a kind as they arrive, because there may be a million.
    pub async fn filter_map<O: DeserializeOwned, T>(
        &self,
        kind: &str,
        map: impl FnMut(O) -> Option<T>,
    ) -> Result<Vec<T>, Error> {
        listing::filter_map(&File::open(self, &format!("{kind}/json"), open::READ_ONLY).await?, map).await
    }

    /// The numbers or names of the objects that meet conditions such as `state=running`.
    pub async fn select(&self, kind: &str, conditions: &[String]) -> Result<Vec<String>, Error> {
        let mut line = kind.to_owned();
        for condition in conditions {
            line += &format!(" {}", quote_attribute(condition));
        }
        let entries = File::open(self, "select", open::READ_WRITE).await?.request(&line).await?;
        Ok(entries.lines().map(str::to_owned).collect())
    }

    /// Reads a file of `key value` lines.
    pub async fn read_fields<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        lines::parse(&String::from_utf8_lossy(&self.read(path).await?)).map_err(|error| Error::malformed(path, error))
    }

    /// The node that this connection goes to.
    pub async fn own_node(&self) -> Result<view::Node, Error> {
        let status: view::ClusterStatus = self.view("").await?;
        self.view(&format!("nodes/{}", status.node.unwrap_or_default())).await
    }

    /// Blocks on an object's `wait` file, and returns its state.
    pub async fn settle(&self, directory: &str) -> Result<String, Error> {
        self.await_word(&format!("{directory}/wait")).await
    }

    pub(crate) async fn await_word(&self, path: &str) -> Result<String, Error> {
        let line = self.0.read_first(path).await.map_err(|error| Error::at(path, error))?;
        Ok(String::from_utf8_lossy(&line).trim().to_owned())
    }
}

#[doc(hidden)]
impl From<Client> for Cluster {
    fn from(client: Client) -> Cluster {
        Cluster(Arc::new(client))
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").finish_non_exhaustive()
    }
}
