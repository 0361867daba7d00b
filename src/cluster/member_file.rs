//! What this machine is in its cluster: DATA/member.toml, written by `blixard cluster init` or when the machine joined.
//!
//! Without it a data folder belongs to no cluster, and nothing is begun by accident: a first node whose disk was lost would
//! otherwise be a second cluster of the same name. Knows `peers` (addresses) and `text`.

use crate::peers::Peer;
use crate::text::{Dial, Refusal, name};
use crate::util::atomic_file;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

/// The file in the data folder.
const MEMBER_FILE: &str = "member.toml";

/// Why it can't be read or written. Each message says what would be right.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    /// There is none.
    #[error(
        "not found: {data} belongs to no cluster yet: begin one with 'blixard cluster init NAME --data {data}', or join one with \
         'blixard serve --join TOKEN' (TOKEN is what 'blixard cluster invite' prints on a node that is in); \
         if this was a node and its disk is lost, join it anew: never begin a second cluster in its place", data = .0.display()
    )]
    Missing(PathBuf),
    /// There is one already.
    #[error("{} is node '{name}' of cluster '{cluster}' already; to let others reach it: blixard serve --advertise HOST; to begin another cluster, name another --data", .path.display())]
    Exists {
        /// The data folder.
        path: PathBuf,
        /// The node there.
        name: String,
        /// Its cluster.
        cluster: String,
    },
    /// Something else is in it.
    #[error("{} is invalid: {reason}; it is written by blixard alone: put back a backup of it", .path.display())]
    Invalid {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// The system refused.
    #[error("{}: {source}", .path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// What it said.
        source: io::Error,
    },
}

/// What this machine is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The cluster's name.
    pub cluster: String,
    /// The node's name.
    pub name: String,
    /// The node's number.
    pub node: u64,
    /// Its identity in Raft.
    pub raft: u64,
    /// Where other nodes reach it, as `HOST!PORT`; empty: nobody does.
    #[serde(default)]
    pub address: String,
    /// Its store was begun: if it is not there any more it has been lost, and is not begun again under the same identity.
    #[serde(default)]
    pub formed: bool,
    /// It is not part of Raft, and follows the log of a member.
    #[serde(default)]
    pub worker: bool,
    /// The numbers of the nodes that were removed: they are not to be heard also before the log is open, which says so.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub removed: BTreeSet<u64>,
    /// The other members, as they were when this was written last.
    #[serde(default, rename = "peer", skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<Peer>,
}

impl Member {
    /// The number in Raft of whoever has begun a cluster.
    pub const FIRST_RAFT_ID: u64 = 1;

    /// The first node of a new cluster.
    ///
    /// # Errors
    /// A name or address that can't be one.
    pub fn first(cluster: &str, node: &str, address: &str) -> Result<Member, Refusal> {
        name::check(cluster).map_err(|r| Refusal::invalid(format!("cluster: {}", r.message)))?;
        name::check(node).map_err(|r| Refusal::invalid(format!("node: {}", r.message)))?;
        Ok(Member {
            cluster: cluster.to_owned(),
            name: node.to_owned(),
            node: 1,
            raft: Member::FIRST_RAFT_ID,
            address: address.to_owned(),
            formed: false,
            worker: false,
            removed: BTreeSet::new(),
            peers: Vec::new(),
        })
    }

    /// Reads it.
    ///
    /// # Errors
    /// There is none, or it is no such file.
    pub fn read(data_dir: &Path) -> Result<Member, MemberError> {
        let path = data_dir.join(MEMBER_FILE);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(MemberError::Missing(data_dir.to_owned()));
            }
            Err(source) => return Err(MemberError::Io { path, source }),
        };
        toml::from_str(&text).map_err(|error| MemberError::Invalid { path, reason: error.message().to_owned() })
    }

    /// Writes it, whole or not at all.
    ///
    /// # Errors
    /// The system's.
    pub fn write(&self, data_dir: &Path) -> Result<(), MemberError> {
        let path = data_dir.join(MEMBER_FILE);
        let text = toml::to_string(self)
            .map_err(|error| MemberError::Invalid { path: path.clone(), reason: error.to_string() })?;
        atomic_file::replace(&path, 0o600, text.as_bytes()).map_err(|source| MemberError::Io { path, source })
    }
}

/// What is there of this name goes out of the way, as `NAME.removed`.
///
/// # Errors
/// The system's.
pub fn set_aside_entry(data_dir: &Path, file_name: &str) -> Result<(), MemberError> {
    let (path, aside) = (data_dir.join(file_name), data_dir.join(format!("{file_name}.removed")));
    let io_error = |source| MemberError::Io { path: path.clone(), source };
    if !path.exists() {
        return Ok(());
    }
    if aside.is_dir() {
        std::fs::remove_dir_all(&aside).map_err(io_error)?;
    }
    std::fs::rename(&path, &aside).map_err(io_error)
}

/// The node is no member any more: its file is set aside, so that the folder can join anew, and so are its store, its authority and its audit
/// trail, which are that cluster's. The member file goes last: who was interrupted finds out once more that he was removed.
///
/// # Errors
/// The system's.
pub fn set_aside(data_dir: &Path) -> Result<(), MemberError> {
    for file_name in ["audit", "log", "ca", MEMBER_FILE] {
        set_aside_entry(data_dir, file_name)?;
    }
    Ok(())
}

/// Ends a [`set_aside`] that was cut off when nothing but the member file was left: without the authority nobody can be asked any more.
///
/// # Errors
/// The system's.
pub fn finish_set_aside(data_dir: &Path) -> Result<(), MemberError> {
    match !data_dir.join("ca").exists() && data_dir.join("ca.removed").exists() {
        true => set_aside_entry(data_dir, MEMBER_FILE),
        false => Ok(()),
    }
}

/// `HOST` or `HOST!PORT` as an address that other nodes can dial.
///
/// # Errors
/// What is wrong with it, and how one looks.
pub fn address(text: &str) -> Result<String, Refusal> {
    match format!("tls!{text}").parse() {
        Ok(Dial::Tls { host, port }) if host != crate::text::dial::ANY_HOST && port != 0 => {
            Ok(format!("{host}!{port}"))
        }
        _ => Err(Refusal::invalid(format!(
            "invalid address '{}': it is a name or address of this machine by which the other nodes reach it, as alpha, 10.0.0.1 \
             or alpha!5640",
            crate::text::attrs::shown(text)
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_colon_is_not_a_port_separator() {
        assert_eq!(
            (address("alpha").unwrap(), address("fd00::1").unwrap()),
            ("alpha!5640".into(), "fd00::1!5640".into())
        );
        for bad in ["10.0.0.1:5640", "alpha:5640", "[fd00::1]", "[fd00::1]:5640"] {
            assert!(address(bad).unwrap_err().message.contains("alpha!5640"), "{bad}");
        }
    }

    #[test]
    fn the_member_file_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        assert!(matches!(Member::read(dir.path()), Err(MemberError::Missing(_))));
        let mut member = Member::first("lab", "alpha", "alpha!5640").unwrap();
        member.peers.push(Peer { raft: 2, address: "beta!5640".into() });
        member.write(dir.path()).unwrap();
        assert_eq!(Member::read(dir.path()).unwrap(), member);
        std::fs::write(dir.path().join(MEMBER_FILE), "cluster = 1").unwrap();
        assert!(Member::read(dir.path()).unwrap_err().to_string().contains("is invalid"));
    }

    #[test]
    fn an_interrupted_set_aside_is_completed() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path();
        Member::first("lab", "alpha", "alpha!5640").unwrap().write(data_dir).unwrap();
        std::fs::create_dir(data_dir.join("ca")).unwrap();
        finish_set_aside(data_dir).unwrap();
        assert!(Member::read(data_dir).is_ok(), "it was never begun");
        std::fs::rename(data_dir.join("ca"), data_dir.join("ca.removed")).unwrap();
        finish_set_aside(data_dir).unwrap();
        assert!(matches!(Member::read(data_dir), Err(MemberError::Missing(_))));
    }

    #[test]
    fn advertised_addresses_are_validated() {
        assert_eq!(address("alpha").unwrap(), "alpha!5640");
        assert_eq!(address("10.0.0.1!99").unwrap(), "10.0.0.1!99");
        for bad in ["", "*", "alpha!0", "alpha!x", "a!1!2"] {
            assert!(address(bad).is_err(), "{bad}");
        }
    }
}
