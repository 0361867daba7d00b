//! Serves the tree to this node's guests.

use blixard_engine_agent::Agent;
use blixard_engine_state::Guest;
use blixard_fs::{GuestView, Server};
use blixard_fs_tree::Credential;
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use blixard_util::task::TaskKind;
use futures::FutureExt;
use std::sync::Arc;
use tokio::net::UnixStream;
use tokio_util::sync::CancellationToken;

static CONNECTION: TaskKind = TaskKind::new("guest-tree");

pub(super) fn start(supervisor: &Supervisor, agent: Agent, server: Server) -> Result<(), String> {
    supervisor.start("guest-trees", RestartPolicy::VITAL, move |stop| run(agent.clone(), server.clone(), stop))
}

async fn run(agent: Agent, server: Server, stop: CancellationToken) -> Result<(), String> {
    let serve = |guest: Guest, stream: UnixStream| {
        let view = Arc::new(GuestView::new(server.clone(), guest));
        let credential = Credential::Guest { name: guest.to_string() };
        // In a task of its own, one guest's load or a panic affects no other.
        CONNECTION.spawn(blixard_fs_ninep::serve_channel_as(view, stream, credential)).map(drop).boxed()
    };
    stop.run_until_cancelled(agent.serve_guest_trees(&serve)).await.unwrap_or(Ok(()))
}
