//! The imported disk images of this node.
//!
//! `reconciler` compares the `store` with the state and runs `import` and `fetch`. An import reads a `source` from
//! `upload`, `download`, `catalogue`, `registry` or `snapshot`, and `unpack` turns the result into the stored file.

mod archive;
pub mod catalogue;
mod checksum;
mod download;
mod error;
mod fetch;
mod http;
mod import;
mod known_indexes;
mod reconciler;
mod registry;
mod snapshot;
mod source;
mod store;
mod unpack;
mod upload;
mod verify;

pub use http::parse_url;
pub use reconciler::ImageStoreError;
pub use registry::{is_same_registry, parse_source_url};
pub use store::{ImageStore, ImageStoreOptions, ImportProgress, PeerReader};
pub use upload::Upload;
pub use verify::ImageVerifier;
