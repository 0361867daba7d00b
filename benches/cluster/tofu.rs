//! What an OpenTofu run does to its state: lock, write, unlock. Blixard gets the client's HTTP requests, and etcd three
//! transactions with the same conditions.

use crate::etcd::{Change, Etcd, GrpcConnection, Guard};
use crate::load::{Client, Contender, Task};
use crate::tree::{BlixardCluster, HTTP_ADDRESS};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use xxhash_rust::xxh3::xxh3_128;

/// Makes the documents of successive runs. Clones share the serial.
#[derive(Clone)]
struct Runs {
    resources: Arc<str>,
    serial: Arc<AtomicU64>,
}

struct Run {
    lock_id: String,
    lock: String,
    state: String,
}

impl Runs {
    /// Each resource has a random ID, so that the state compresses about as well as a real one.
    fn new(bytes: usize) -> Runs {
        let mut resources = String::new();
        while resources.len() < bytes {
            let (name, id) = (resources.len(), xxh3_128(&resources.len().to_le_bytes()));
            let instance = format!(r#"{{"schema_version":0,"attributes":{{"id":"{id:032x}","input":null}}}}"#);
            resources +=
                &format!(r#"{{"mode":"managed","type":"terraform_data","name":"r{name}","instances":[{instance}]}},"#);
        }
        Runs { resources: resources.trim_end_matches(',').into(), serial: Arc::new(AtomicU64::new(1)) }
    }

    fn next(&self) -> Run {
        let (serial, resources) = (self.serial.fetch_add(1, Ordering::Relaxed), &self.resources);
        Run {
            lock_id: format!("run-{serial}"),
            lock: format!(r#"{{"ID":"run-{serial}","Operation":"OperationTypeApply","Who":"ann@laptop"}}"#),
            state: format!(r#"{{"version":4,"serial":{serial},"lineage":"bench","resources":[{resources}]}}"#),
        }
    }
}

/// A workspace of the Blixard cluster.
pub struct Backend<'c> {
    cluster: &'c BlixardCluster,
    url: String,
    token: String,
    runs: Runs,
}

impl Backend<'_> {
    pub fn new(cluster: &BlixardCluster, bytes: usize) -> Backend<'_> {
        let (node, name) = (&cluster.nodes[cluster.leader()], format!("size{bytes}"));
        node.new_object("users/new", &format!("name={name} role=operator")).unwrap();
        node.new_object("tofu/new", &format!("name={name} users={name}")).unwrap();
        let token = node.blixard(&["token", "issue", &name]).trim().to_owned();
        crate::lab::await_convergence(&cluster.nodes);
        Backend { cluster, url: format!("http://{HTTP_ADDRESS}/tofu/{name}"), token, runs: Runs::new(bytes) }
    }
}

impl Contender for Backend<'_> {
    type Client = BackendClient;

    fn name(&self) -> &'static str {
        self.cluster.name()
    }

    fn leader(&self) -> usize {
        self.cluster.leader()
    }

    fn pids(&self) -> Vec<u32> {
        self.cluster.pids()
    }

    async fn connect(&self, _at: usize, _task: Task, _clients: usize) -> Result<Vec<BackendClient>, String> {
        let http = reqwest::Client::builder().no_proxy().build().map_err(|error| error.to_string())?;
        Ok(vec![BackendClient { http, url: self.url.clone(), token: self.token.clone(), runs: self.runs.clone() }])
    }
}

pub struct BackendClient {
    http: reqwest::Client,
    url: String,
    token: String,
    runs: Runs,
}

impl BackendClient {
    async fn send(&self, method: &str, query: &str, body: String) -> Result<(), String> {
        let request = self.http.request(method.parse().unwrap(), format!("{}{query}", self.url));
        let response = request.bearer_auth(&self.token).body(body).send().await.map_err(|error| error.to_string())?;
        let (status, text) = (response.status(), response.text().await);
        if status.is_success() { Ok(()) } else { Err(format!("{method}: {status}: {text:?}")) }
    }
}

impl Client for BackendClient {
    async fn operate(&mut self) -> Result<(), String> {
        let Run { lock_id, lock, state } = self.runs.next();
        self.send("LOCK", "", lock.clone()).await?;
        self.send("POST", &format!("?ID={lock_id}"), state).await?;
        self.send("UNLOCK", "", lock).await
    }
}

/// A lock key and a state key in etcd.
pub struct EtcdKeys<'e> {
    etcd: &'e Etcd,
    runs: Runs,
}

impl EtcdKeys<'_> {
    pub fn new(etcd: &Etcd, bytes: usize) -> EtcdKeys<'_> {
        EtcdKeys { etcd, runs: Runs::new(bytes) }
    }
}

impl Contender for EtcdKeys<'_> {
    type Client = KeysClient;

    fn name(&self) -> &'static str {
        self.etcd.name()
    }

    fn leader(&self) -> usize {
        self.etcd.leader()
    }

    fn pids(&self) -> Vec<u32> {
        self.etcd.pids()
    }

    async fn connect(&self, _at: usize, _task: Task, _clients: usize) -> Result<Vec<KeysClient>, String> {
        Ok(vec![KeysClient { connection: GrpcConnection::connect().await?, runs: self.runs.clone() }])
    }
}

pub struct KeysClient {
    connection: GrpcConnection,
    runs: Runs,
}

impl Client for KeysClient {
    async fn operate(&mut self) -> Result<(), String> {
        let Run { lock, state, .. } = self.runs.next();
        let (key, value) = (b"lock".as_slice(), lock.as_bytes());
        let write = Change::Put { key: b"state", value: state.as_bytes() };
        self.connection.transact(Guard::Absent { key }, Change::Put { key, value }).await?;
        self.connection.transact(Guard::Equals { key, value }, write).await?;
        self.connection.transact(Guard::Equals { key, value }, Change::Delete { key }).await
    }
}
