//! The images of this host.
//!
//! - Kernel images: `kernel` scans the images directory, `watch` reports changes to it, and `registration` keeps the
//!   log in line with it. `tiny` gives the image of that name this node's guest agent.
//! - Imported disk images: `reconciler` compares the `store` with the state and runs `import` and `fetch`. An import
//!   reads a `source` from `upload`, `download`, `catalogue`, `registry` or `snapshot`, and `unpack` turns the result
//!   into the stored file.

mod archive;
pub mod catalogue;
mod checksum;
mod download;
mod error;
mod fetch;
mod http;
mod import;
mod kernel;
mod reconciler;
mod registration;
mod registry;
mod snapshot;
mod source;
mod store;
mod tiny;
mod unpack;
mod upload;
mod verify;
mod watch;

pub use http::parse_url;
pub(super) use kernel::{ContainerNeeds, KernelImages};
pub(super) use registration::{Registration, scan_images};
pub use registry::parse_source_url;
pub use store::{ImageStore, ImportProgress, PeerReader};
pub use upload::Upload;
pub use verify::ImageVerifier;
