//! Peer identification, from kernel credentials or a TLS certificate.

use super::sock_diag;
use blixard_fs_tree::sessions::ConnectionIdentity;
use blixard_fs_tree::{AUTH_BY_NODE, Caller, Credential, Tree};
use blixard_ninep::NumericId;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use tokio::net::UnixStream;

/// The other end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Peer {
    pub credential: Credential,
    /// The authentication method, shown in `/me`.
    pub auth_method: &'static str,
    /// The peer's address or pid.
    pub from: String,
}

impl Peer {
    /// Identifies the process at the other end of a unix socket. A guest's uid is anonymous.
    pub fn of_unix(stream: &UnixStream, guest_uids: Option<Range<u32>>) -> io::Result<Peer> {
        let found = stream.peer_cred()?;
        let credential = unless_guest(found.uid(), guest_uids.as_ref());
        let from = found.pid().map_or_else(|| "here".to_owned(), |pid| format!("pid:{pid}"));
        Ok(Peer { credential, auth_method: "unix socket uid", from })
    }

    /// Identifies the process at the other end of a loopback connection. A guest reaches the host's loopback through
    /// its own QEMU, so uids are trusted only if guests have a separate range, and those uids are anonymous.
    pub fn of_loopback(peer: SocketAddr, local: SocketAddr, guest_uids: Option<Range<u32>>) -> io::Result<Peer> {
        let from = peer.to_string();
        let Some(guests) = guest_uids else {
            return Ok(Peer { credential: Credential::Unknown, auth_method: "loopback TCP, unknown", from });
        };
        let uid = sock_diag::owner(peer, local)?;
        let credential = uid.map_or(Credential::Unknown, |uid| unless_guest(uid, Some(&guests)));
        Ok(Peer { credential, auth_method: "loopback TCP uid", from })
    }

    /// The anonymous peer of an unauthenticated connection.
    pub fn of_insecure(peer: SocketAddr) -> Peer {
        let from = peer.to_string();
        Peer { credential: Credential::Unknown, auth_method: "insecure TCP, unknown", from }
    }

    /// A peer authenticated by a certificate.
    pub fn of_certificate(peer: SocketAddr, credential: Credential) -> Peer {
        let auth_method = if matches!(credential, Credential::Node { .. }) { AUTH_BY_NODE } else { "TLS certificate" };
        Peer { credential, auth_method, from: peer.to_string() }
    }

    /// The identity under which the connection is registered and counted.
    pub fn connection_identity(&self, tree: &dyn Tree) -> ConnectionIdentity {
        let user = self.caller(tree, "").user;
        let Peer { credential, auth_method, from } = self.clone();
        ConnectionIdentity { user, credential, auth_method, from }
    }

    /// The caller for an attach with `uname` and `n_uname`. Only a node may choose the user name, and only root may
    /// choose a local uid: Linux uses root's mount for all users and attaches once for each.
    pub fn caller_as(&self, tree: &dyn Tree, dialect: &'static str, (uname, n_uname): (&str, NumericId)) -> Caller {
        let credential = match &self.credential {
            Credential::Node { name, number, user } if user.is_empty() => {
                Credential::Node { name: name.clone(), number: *number, user: uname.to_owned() }
            }
            Credential::Uid(0) if n_uname != NumericId::NONE => Credential::Uid(n_uname.0),
            other => other.clone(),
        };
        Peer { credential, ..self.clone() }.caller(tree, dialect)
    }

    /// The user name in a node's attach, if no such user is known. Treating that user as anonymous would persist for
    /// the whole connection.
    pub fn unknown_user<'u>(&self, uname: &'u str, caller: &Caller) -> Option<&'u str> {
        let is_node = matches!(self.credential, Credential::Node { .. });
        Some(uname).filter(|uname| is_node && !uname.is_empty() && *uname != caller.user)
    }

    /// The caller that the peer's own credential maps to.
    pub fn caller(&self, tree: &dyn Tree, dialect: &'static str) -> Caller {
        Caller { from: self.from.clone(), ..tree.caller(&self.credential, self.auth_method, dialect) }
    }
}

fn unless_guest(uid: u32, guest_uids: Option<&Range<u32>>) -> Credential {
    let is_guest = guest_uids.is_some_and(|guests| guests.contains(&uid));
    if is_guest { Credential::Unknown } else { Credential::Uid(uid) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guests_are_anonymous() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (ours, theirs) = (client.peer_addr().unwrap(), client.local_addr().unwrap());
        let uid = rustix::process::getuid().as_raw();
        let credential_with = |guests| Peer::of_loopback(theirs, ours, guests).unwrap().credential;
        assert_eq!(credential_with(Some(uid.saturating_sub(1)..uid + 1)), Credential::Unknown, "a guest");
        assert_eq!(credential_with(None), Credential::Unknown, "guests without a separate uid range");
        assert_eq!(credential_with(Some(uid + 1..uid + 100)), Credential::Uid(uid));
        assert_eq!(Peer::of_insecure(theirs).credential, Credential::Unknown, "even from loopback");
    }
}
