//! `blixard proxy`: serves a remote node's tree on a private Unix socket, for 9P clients that have no TLS.

use super::listen::{serve_private, socket_path};
use blixard_command::output::log_to_stderr;
use blixard_ninep::client::{ClientOptions, NodeList};
use blixard_ninep::relay::relay;
use clap::Args;
use std::path::{Path, PathBuf};

/// The arguments of `blixard proxy`.
#[derive(Debug, Args)]
pub(super) struct ProxyArgs {
    /// The nodes, such as tls!alpha!5640 or alpha,beta; default: those of --at or the context
    #[arg(value_name = "DIAL")]
    pub(super) nodes: Option<NodeList>,
    /// The socket to create, such as unix!/run/user/1000/blixard; only you and root can connect to it
    #[arg(long, value_name = "unix!PATH", value_parser = socket_path)]
    pub(super) listen: PathBuf,
}

/// Serves until SIGINT, SIGTERM or SIGHUP.
pub(super) async fn serve(nodes: &NodeList, options: &ClientOptions, path: &Path) -> Result<(), String> {
    log_to_stderr();
    nodes.connect(options).await.map_err(|error| error.to_string())?;
    serve_private(path, |client| relay(client, nodes, options, None)).await
}
