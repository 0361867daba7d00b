//! The client library of Blixard. It speaks 9P to any node, prints nothing, and needs a Tokio runtime.
//!
//! ```no_run
//! # async fn example() -> Result<(), blixard_client::Error> {
//! let cluster = blixard_client::Cluster::connect("unix!/run/blixard/sock").await?;
//! for vm in cluster.vms().await? {
//!     println!("{} {}", vm.label(), vm.state);
//! }
//! cluster.vm("web").snapshot("a").await?.wait().await?;
//! # Ok(())
//! # }
//! ```
//!
//! A verb returns a [`Call`] when the cluster has accepted it, and [`Call::wait`] gives its outcome. Waits have no
//! deadline; use `tokio::time::timeout`.
//!
//! Later releases keep the documented items working. Hidden items serve Blixard's own commands, and may change.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![warn(missing_docs)]

mod call;
mod cluster;
mod error;
mod events;
mod file;
mod guest;
mod listing;
mod preview;
mod vm;
mod watch;

pub use blixard_api::view;
pub use blixard_text::Code;
pub use call::Call;
pub use cluster::Cluster;
pub use error::Error;
pub use events::{Event, Events};
pub use guest::Output;
pub use preview::Preview;
pub use vm::Vm;

#[doc(hidden)]
pub mod internal {
    pub use crate::call::{CallFile, Reading, line, quote_attribute};
    pub use crate::guest::session::{Session, SessionFile, attribute};
    pub use crate::guest::{DOWNLOAD_SCRIPT, UPLOAD_SCRIPT, script_path};
    pub use blixard_api::call::asks_for_call_reply;
}
