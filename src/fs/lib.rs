//! The file tree: it renders cluster state as text and parses writes into commands. All decisions are made in the
//! engine.
//!
//! Each top-level directory is described by a static table of files and ctl verbs. [`Server`] derives walk, stat,
//! readdir, open and remove from those tables, and implements the `Tree` trait that the FUSE, 9P and HTTP frontends
//! serve. A file whose data is on another node is forwarded to that node over 9P.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod access;
mod backup;
mod certificates;
mod core;
mod denied;
mod dump;
mod forward;
mod history;
mod hooks;
mod hostdevs;
mod images;
mod ipam;
mod jobs;
mod kind_doc;
mod login;
mod metrics;
mod nodes;
mod operations;
mod plans;
pub mod reference;
mod risks;
mod root;
mod schema;
mod secrets;
mod select;
mod specs;
mod storage;
mod tofu;
mod upload;
mod usage;
mod users;
mod vms;
mod volumes;

pub use access::guest_view::GuestView;
pub use access::visitors::Admission;
pub use core::answer::Answer;
pub use core::server::{Outage, Server};
pub use plans::background::{BackgroundRequest, BackgroundRequests};
pub use plans::source::PlanDirectories;
pub use vms::exec::registry::has_shares;
pub use vms::firmware_state::TPM_HEADER_BYTES;

use blixard_engine::{Engine, LocalHost};
use blixard_engine_state::NodeId;
use core::log_index::LogIndexCache;
use core::server::Extension;
use jobs::explain::ExplainCache;
use std::path::PathBuf;
use std::sync::Arc;
use vms::exec::ExecSessions;
use vms::userdata::Drafts;

impl Server {
    /// Creates the tree that this node serves.
    ///
    /// `identity` is the path of the node's TLS identity, used to forward requests to other nodes.
    pub fn new(engine: Engine, host: Arc<dyn LocalHost>, node: NodeId, identity: PathBuf) -> Server {
        let extensions: Vec<Arc<dyn Extension>> = vec![
            Arc::new(ExecSessions::new()),
            Arc::new(vms::session_log::SessionLog::default()),
            Arc::new(Drafts::default()),
            Arc::new(dump::Readers::new()),
            Arc::new(dump::Supplies::default()),
            Arc::new(ExplainCache::default()),
            Arc::new(LogIndexCache::default()),
            Arc::new(history::QuerySlots::default()),
            Arc::new(metrics::ScrapeSlots::default()),
            Arc::new(plans::background::Connection::default()),
            Arc::new(plans::chunks::ChunkSlots::default()),
            Arc::new(plans::source::Connection::default()),
            Arc::new(risks::SharedSurvey::default()),
            Arc::new(tofu::LargeStates::default()),
        ];
        Server::with_layout(&root::LAYOUT, extensions, engine, host, node, identity)
    }
}
