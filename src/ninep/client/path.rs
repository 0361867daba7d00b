//! Path resolution: walks of any length, and symbolic links, which 9P leaves to the client.

use super::{Client, ClientError, Fid};
use crate::linux::open;
use crate::{Qid, WALK_NAMES_MAX};
use bytes::Bytes;

/// The maximum number of links followed in one path. More fail with ELOOP, as on Linux (whose limit is 40).
const LINKS_MAX: usize = 16;

/// Whether to follow a symbolic link at the end of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Follow {
    /// Follow it, like stat(2).
    Last,
    /// Return the link itself, like lstat(2).
    NotLast,
}

/// A resolved path.
pub(super) struct ResolvedPath {
    pub fid: Fid,
    pub qid: Qid,
    /// The names from the root to the file. Only the last can be a link.
    pub names: Vec<String>,
}

/// The result of a possibly partial walk.
struct WalkProgress {
    fid: Option<Fid>,
    /// One qid for each name that was walked.
    qids: Vec<Qid>,
}

impl Client {
    pub(super) async fn walk(&self, path: &str, follow: Follow) -> Result<ResolvedPath, ClientError> {
        let mut names: Vec<String> = components(path).map(str::to_owned).collect();
        for _ in 0..LINKS_MAX {
            let WalkProgress { fid, qids } = self.walk_partial(&names).await?;
            let last = qids.last().copied();
            let link = last.is_some_and(|qid| qid.kind == Qid::LINK) && (fid.is_none() || follow == Follow::Last);
            if link {
                names = self.replace_link(names, qids.len()).await?;
            } else if let Some(fid) = fid {
                let qid = last.unwrap_or(Qid { kind: Qid::DIRECTORY, ..Qid::default() });
                return Ok(ResolvedPath { fid, qid, names });
            } else {
                return self.walk_error(&names, qids.len()).await;
            }
        }
        const ELOOP: i32 = 40;
        Err(ClientError::Refused { errno: ELOOP })
    }

    /// Opens a file, following links, and reads its first bytes without a timeout. Dropping the future cancels the
    /// read. A path without links takes one round trip instead of three.
    pub async fn read_first(&self, path: &str) -> Result<Bytes, ClientError> {
        let names: Vec<&str> = components(path).collect();
        if names.len() <= WALK_NAMES_MAX
            && let Some(data) = self.root().walk_and_read(&names).await?
        {
            return Ok(data);
        }
        self.open(path, open::READ_ONLY).await?.read(0).await
    }

    /// Walks a path that contains no links.
    pub(super) async fn walk_names(&self, names: &[String]) -> Result<ResolvedPath, ClientError> {
        let reached = self.walk_partial(names).await?;
        match (reached.fid, reached.qids.last().copied()) {
            (Some(fid), qid) => {
                let qid = qid.unwrap_or(Qid { kind: Qid::DIRECTORY, ..Qid::default() });
                Ok(ResolvedPath { fid, qid, names: names.to_vec() })
            }
            (None, _) => self.walk_error(names, reached.qids.len()).await,
        }
    }

    /// Replaces the link at the first `count` names with its target. A relative target is resolved against the link's
    /// directory.
    async fn replace_link(&self, names: Vec<String>, count: usize) -> Result<Vec<String>, ClientError> {
        let (before, after) = names.split_at_checked(count).unwrap_or((&names, &[]));
        let link = self.walk_partial(before).await?;
        let fid = link
            .fid
            .ok_or_else(|| ClientError::Protocol("a symbolic link disappeared while it was being read".into()))?;
        let target = fid.readlink().await?;
        let parent = before.split_last().map(|(_, parent)| parent).unwrap_or_default();
        let parent = if target.starts_with('/') { &[] } else { parent };
        Ok(parent.iter().cloned().chain(components(&target).map(str::to_owned)).chain(after.iter().cloned()).collect())
    }

    /// Returns the error of a partial walk. Rwalk does not carry one, so this walks the failing name on its own.
    async fn walk_error(&self, names: &[String], reached: usize) -> Result<ResolvedPath, ClientError> {
        let start = self.walk_partial(names.get(..reached).unwrap_or_default()).await?;
        let next = names.get(reached..).and_then(|rest| rest.split_first()).map(|(next, _)| next.as_str());
        if let (Some(fid), Some(next)) = (start.fid, next) {
            let mut further = fid.new_unbound();
            fid.walk_to(&mut further, &[next]).await?;
        }
        Err(ClientError::Protocol("a failed walk succeeded when it was repeated".into()))
    }

    async fn walk_partial(&self, names: &[String]) -> Result<WalkProgress, ClientError> {
        let root = self.root();
        let mut fid = root.new_unbound();
        let mut qids = Vec::with_capacity(names.len());
        let mut chunks = names.chunks(WALK_NAMES_MAX);
        loop {
            let chunk: Vec<&str> = chunks.next().unwrap_or_default().iter().map(String::as_str).collect();
            let step =
                if fid.needs_clunk { fid.walk_in_place(&chunk).await } else { root.walk_to(&mut fid, &chunk).await };
            let reached = match step {
                // The error concerns this chunk's first name, so the whole walk is partial.
                Err(ClientError::Refused { .. }) if !qids.is_empty() => return Ok(WalkProgress { fid: None, qids }),
                other => other?,
            };
            let complete = reached.len() == chunk.len();
            qids.extend(reached);
            if !complete {
                return Ok(WalkProgress { fid: None, qids });
            }
            if qids.len() == names.len() {
                return Ok(WalkProgress { fid: Some(fid), qids });
            }
        }
    }
}

/// The components of a path, without empty ones and `.`.
fn components(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|name| !matches!(*name, "" | "."))
}
