//! The host's side of a guest's mount of the tree. The mount outlasts its connections.

use crate::Feature;
use crate::client::{ClientError, GuestClient};
use crate::session::{SessionSpec, TREE_SERVICE};
use blixard_text::Code;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub const MOUNT_VERB: &str = "mount-tree";
pub const UNMOUNT_VERB: &str = "unmount-tree";

/// It can be repeated. Requests to the mount wait for [`relay`].
pub async fn mount(guest: &GuestClient) -> Result<(), ClientError> {
    let reason = match guest.write_ctl(MOUNT_VERB).await {
        Err(ClientError::Refused { .. }) if guest.has(Feature::Mounts).await? => {
            "its kernel may lack FUSE, as an old 'tiny' does until it is imported again; see its console"
        }
        Err(ClientError::Refused { .. }) => {
            "its agent is too old; restart the VM, and if that does not help, see its node's status"
        }
        other => return other,
    };
    let message = format!("the guest cannot mount /n/blixard: {reason}");
    Err(ClientError::explained(Code::Unsupported.errno(), message))
}

/// Passes bytes between the mount and a 9P server until either leaves. `run` differs for each start of a VM.
pub async fn relay(guest: &GuestClient, run: &str, server: impl AsyncRead + AsyncWrite) -> Result<(), ClientError> {
    let argv = vec![TREE_SERVICE.to_owned(), run.to_owned()];
    let (session, _lease) =
        guest.start_session(&SessionSpec { argv, is_service: true, ..SessionSpec::default() }).await?;
    let (mut replies, mut requests) = tokio::io::split(server);
    let from_guest = async {
        let mut offset = 0;
        loop {
            let data = session.read_stdout(offset).await?;
            if data.is_empty() {
                return Ok(());
            }
            requests.write_all(&data).await.map_err(closed)?;
            offset += data.len() as u64;
        }
    };
    let to_guest = async {
        let mut offset = 0;
        let mut data = Vec::with_capacity(crate::MSIZE as usize);
        while replies.read_buf(&mut data).await.map_err(closed)? > 0 {
            session.write_stdin(offset, &data).await?;
            offset += data.len() as u64;
            data.clear();
        }
        Ok(())
    };
    tokio::select! {
        ended = from_guest => ended,
        ended = to_guest => ended,
    }
}

fn closed(error: io::Error) -> ClientError {
    ClientError::Closed(error.to_string())
}
