//! The reasons for which a container image is refused.

use std::path::PathBuf;

pub(crate) type Result<T> = std::result::Result<T, OciError>;

#[derive(Debug, thiserror::Error)]
pub enum OciError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("a manifest or its configuration is malformed: {0}")]
    Json(#[from] serde_json::Error),
    #[error("the archive lacks {0:?}")]
    Missing(PathBuf),
    #[error("the data of {0} does not match that digest")]
    WrongDigest(String),
    #[error("it is not for linux/amd64, but for: {0}")]
    Platform(String),
    #[error("choose one image of the archive with member=: {0}")]
    Ambiguous(String),
    #[error("a layer's entry {reason}: {path:?}")]
    Entry { path: PathBuf, reason: &'static str },
    #[error("its layers expand so much that it looks like a compression bomb")]
    Bomb,
    #[error("it exceeds the limit of {0} {1}")]
    Limit(usize, &'static str),
    #[error("its configuration does not list the layers of its manifest")]
    Layers,
    #[error("cannot run {0}: {1}; the node needs the packages squashfs-tools and e2fsprogs")]
    Spawn(&'static str, std::io::Error),
    #[error("{0} failed ({1})")]
    Failed(&'static str, std::process::ExitStatus),
}
