//! [`Server`]: the state that all operations on the tree share.

use super::content_times::ContentTimes;
use super::on_close::OnCloseQueue;
use super::recent_errors::RecentErrors;
use super::refused_unlinks::RefusedUnlinks;
use super::table::Layout;
use super::text_cache::TextCache;
use super::truncations::Truncations;
use crate::access::confinement::with_vm_names;
use crate::access::open_quota::OpenQuota;
use crate::forward::peer_pool::PeerPool;
use blixard_engine::local::backup_job::PlanRequest;
use blixard_engine::{Engine, LocalHost};
use blixard_engine_services::images::ImageStore;
use blixard_engine_services::inputs::InputStore;
use blixard_engine_services::secrets::KeyStore;
use blixard_engine_state::{Command, NodeId, Principal, State};
use blixard_fs_tree::sessions::Sessions;
use blixard_fs_tree::{Caller, QidPath};
use blixard_ninep::identity::Identity;
use blixard_text::Refusal;
use blixard_util::clock::HybridTime;
use futures::future::{BoxFuture, join_all};
use std::any::{Any, type_name};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// What a node without a quorum has found out by dialling the members. Its state says only how they were before.
#[derive(Debug, Clone)]
pub struct Outage {
    pub silent: BTreeSet<NodeId>,
    pub reason: String,
}

/// The tree over an engine and its host. Clones share the same state.
#[derive(Clone)]
pub struct Server(Arc<ServerShared>);

struct ServerShared {
    layout: &'static Layout,
    extensions: Vec<Arc<dyn Extension>>,
    engine: Engine,
    host: Arc<dyn LocalHost>,
    node: NodeId,
    identity: PathBuf,
    loaded_identity: OnceLock<Arc<Identity>>,
    outage: OnceLock<watch::Receiver<Option<Outage>>>,
    errors: RecentErrors,
    open_quota: OpenQuota,
    peer_pool: PeerPool,
    text_cache: TextCache,
    content_times: ContentTimes,
    truncations: Truncations,
    sessions: Arc<Sessions>,
    on_close: OnCloseQueue,
    refused_unlinks: RefusedUnlinks,
    image_store: OnceLock<Arc<ImageStore>>,
    input_store: OnceLock<Arc<InputStore>>,
    plan_requests: OnceLock<mpsc::Sender<PlanRequest>>,
    key_store: OnceLock<Arc<KeyStore>>,
}

/// State that a directory keeps in this node's memory, such as exec sessions. Its files find it with
/// [`Server::extension`].
pub(crate) trait Extension: Any + Send + Sync {
    /// Does the background work that closed files leave behind, until `stop`.
    fn run<'a>(&'a self, _server: &'a Server, _stop: CancellationToken) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Runs before the commands of a write to a ctl file are submitted, and may delay or reject them. Each command
    /// comes with its line number.
    fn before_submit<'a>(&'a self, _commands: &'a [(usize, Command)]) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(async { Ok(()) })
    }

    /// Drops the data of a deleted user, so that a new user with the same name does not see it.
    fn forget_user(&self, _user: &str) {}
}

impl Server {
    pub(crate) fn with_layout(
        layout: &'static Layout,
        extensions: Vec<Arc<dyn Extension>>,
        engine: Engine,
        host: Arc<dyn LocalHost>,
        node: NodeId,
        identity: PathBuf,
    ) -> Server {
        Server(Arc::new(ServerShared {
            layout,
            extensions,
            engine,
            host,
            node,
            identity,
            loaded_identity: OnceLock::new(),
            outage: OnceLock::new(),
            errors: RecentErrors::default(),
            open_quota: OpenQuota::default(),
            peer_pool: PeerPool::default(),
            text_cache: TextCache::default(),
            content_times: ContentTimes::default(),
            truncations: Truncations::default(),
            sessions: Arc::default(),
            on_close: OnCloseQueue::default(),
            refused_unlinks: RefusedUnlinks::default(),
            image_store: OnceLock::new(),
            input_store: OnceLock::new(),
            plan_requests: OnceLock::new(),
            key_store: OnceLock::new(),
        }))
    }

    /// Lets the status files report on the certificate in use. Only the first call has an effect.
    pub fn set_loaded_identity(&self, identity: Arc<Identity>) {
        self.0.loaded_identity.get_or_init(|| identity);
    }

    pub(crate) fn loaded_identity(&self) -> Option<&Identity> {
        self.0.loaded_identity.get().map(Arc::as_ref)
    }

    /// Lets the status files say why there is no quorum. Only the first call has an effect.
    pub fn set_outage(&self, outage: watch::Receiver<Option<Outage>>) {
        self.0.outage.get_or_init(|| outage);
    }

    pub(crate) fn outage(&self) -> Option<Outage> {
        let outage = self.0.outage.get()?.borrow().clone()?;
        (!self.engine().health().quorum).then_some(outage)
    }

    /// A warning if this node's certificate or the CA's expires soon.
    pub(crate) fn certificate_warning(&self) -> Option<String> {
        self.loaded_identity()?.expiry_warning()
    }

    /// Connects `images/NAME/data` to this node's store. Only the first call has an effect.
    pub fn set_image_store(&self, store: Arc<ImageStore>) {
        self.0.image_store.get_or_init(|| store);
    }

    /// Connects `jobs/ID/in` and `backup` to this node's store. Only the first call has an effect.
    pub fn set_input_store(&self, store: Arc<InputStore>) {
        self.0.input_store.get_or_init(|| store);
    }

    /// Connects `backups/NAME/list` and `restore` to this node's directories. Only the first call has an effect.
    pub fn set_plan_requests(&self, requests: mpsc::Sender<PlanRequest>) {
        self.0.plan_requests.get_or_init(|| requests);
    }

    /// Connects `secrets` to this node's keys. Only the first call has an effect.
    pub fn set_key_store(&self, store: Arc<KeyStore>) {
        self.0.key_store.get_or_init(|| store);
    }

    /// The registry of connections, shared with the 9P server.
    pub fn sessions(&self) -> &Arc<Sessions> {
        &self.0.sessions
    }

    /// Runs the background work triggered by closing files, until `stop`.
    pub async fn run_on_close(&self, stop: CancellationToken) {
        let extensions = join_all(self.extensions().iter().map(|extension| extension.run(self, stop.clone())));
        tokio::join!(self.0.on_close.run(&self.0.engine, stop), extensions);
    }

    /// Call at shutdown: handles dropped from now on do not count as closed by their users.
    pub fn shut_down_on_close(&self) {
        self.0.on_close.shut_down();
    }

    /// True once open files are dropped because the node stops, not because their users closed them.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.0.on_close.is_shutting_down()
    }

    /// Queues a command triggered by a close.
    pub(crate) fn submit_on_close(&self, by: Principal, command: Command) {
        self.0.on_close.push(by, command);
    }

    /// The extension of this type. Fails only if the server was created without it.
    pub(crate) fn extension<T: Extension>(&self) -> Result<Arc<T>, Refusal> {
        let downcast = |extension: &Arc<dyn Extension>| Arc::downcast(extension.clone()).ok();
        let missing = || Refusal::fault(format!("this server has no {}", type_name::<T>()));
        self.extensions().iter().find_map(downcast).ok_or_else(missing)
    }

    pub(super) fn refused_unlinks(&self) -> &RefusedUnlinks {
        &self.0.refused_unlinks
    }

    pub(super) fn extensions(&self) -> &[Arc<dyn Extension>] {
        &self.0.extensions
    }

    pub(crate) fn layout(&self) -> &'static Layout {
        self.0.layout
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.0.engine
    }

    /// The state to show, which may have uncommitted exits. Never store it.
    pub(crate) fn state(&self) -> Arc<State> {
        self.0.engine.shown_state()
    }

    pub(crate) fn host(&self) -> &dyn LocalHost {
        &*self.0.host
    }

    pub(crate) fn node(&self) -> NodeId {
        self.0.node
    }

    /// The path of the node's TLS identity.
    pub(crate) fn identity(&self) -> &Path {
        &self.0.identity
    }

    pub(crate) fn image_store(&self) -> Option<&Arc<ImageStore>> {
        self.0.image_store.get()
    }

    pub(crate) fn plan_requests(&self) -> Option<&mpsc::Sender<PlanRequest>> {
        self.0.plan_requests.get()
    }

    pub(crate) fn input_store(&self) -> Option<&InputStore> {
        self.0.input_store.get().map(|store| &**store)
    }

    pub(crate) fn key_store(&self) -> Option<&KeyStore> {
        self.0.key_store.get().map(|store| &**store)
    }

    pub(crate) fn peer_pool(&self) -> &PeerPool {
        &self.0.peer_pool
    }

    pub(crate) fn open_quota(&self) -> &OpenQuota {
        &self.0.open_quota
    }

    pub(super) fn text_cache(&self) -> &TextCache {
        &self.0.text_cache
    }

    pub(super) fn content_times(&self) -> &ContentTimes {
        &self.0.content_times
    }

    pub(crate) fn truncations(&self) -> &Truncations {
        &self.0.truncations
    }

    /// The current time, for resolving relative times. The state's own time does not advance while nothing is written.
    pub(crate) fn now(&self) -> Result<HybridTime, Refusal> {
        let now = self.engine().time().map_err(|error| Refusal::again(error.to_string()))?;
        // Use the cluster's time if this host's clock is behind it.
        Ok(now.max(self.state().now()))
    }

    pub(crate) fn recent_errors(&self) -> &RecentErrors {
        &self.0.errors
    }

    /// Records an error at a file for the caller. Returns it as the caller is to read it, with the names of VMs.
    pub(crate) fn record_error_at(&self, caller: &Caller, file: QidPath, refusal: Refusal) -> Refusal {
        let state = self.state();
        let refusal = with_vm_names(&state, caller, refusal);
        let now = self
            .engine()
            .time()
            .inspect_err(|error| blixard_util::warn!(%error, "recording an error without a timestamp"));
        let subject = self.subject_of(&state, caller, file);
        self.0.errors.record(caller, subject, &refusal, now.ok().map(|now| now.millis()));
        refusal
    }

    /// Drops everything that this node remembers about a deleted user.
    pub(crate) fn forget_user(&self, user: &str) {
        self.0.errors.forget(user);
        self.extensions().iter().for_each(|extension| extension.forget_user(user));
    }
}
