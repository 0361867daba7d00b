//! A path-based client of the file tree.

use blixard::fs::Server;
use blixard::fs::tree::{Caller, Completion, Credential, FileKind, Handle, OpenMode, QidPath, Tree};
use blixard::text::Refusal;
use bytes::Bytes;
use std::sync::Arc;

/// The uid of a non-root user.
pub const ANN: u32 = 1_000;

/// A client of one node's tree.
#[derive(Clone)]
pub struct Client {
    server: Server,
    caller: Caller,
}

async fn wait<T>(answer: Completion<T>) -> Result<T, Refusal> {
    match answer {
        Completion::Now(answer) => answer,
        Completion::Later(waiting) => waiting.await,
    }
}

impl Client {
    /// A client for root.
    pub fn new(server: Server) -> Client {
        let caller = server.caller(&Credential::Uid(0), "the simulator", "direct");
        Client { server, caller }
    }

    /// A client of the same tree for another user, with that user's current role.
    pub fn as_user(&self, uid: u32) -> Client {
        let caller = self.server.caller(&Credential::Uid(uid), "the simulator", "direct");
        Client { server: self.server.clone(), caller }
    }

    /// A client with the rights of a VM's guest.
    pub fn as_guest(&self, vm: u64) -> Client {
        let caller = self.server.caller(&Credential::Guest { name: format!("vms/{vm}") }, "the simulator", "direct");
        Client { server: self.server.clone(), caller }
    }

    fn find(&self, path: &str) -> Result<QidPath, Refusal> {
        path.split('/').filter(|name| !name.is_empty()).try_fold(QidPath::ROOT, |dir, name| {
            let place = self.server.walk(&self.caller, dir, name)?;
            match self.server.qid_info(&self.caller, place)?.kind {
                FileKind::Link => self.server.walk(&self.caller, dir, &self.server.readlink(&self.caller, place)?),
                _ => Ok(place),
            }
        })
    }

    fn open(&self, path: &str, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
        self.server.open(&self.caller, self.find(path)?, mode).map(|opened| opened.handle)
    }

    /// `cat PATH`
    pub async fn read(&self, path: &str) -> Result<String, Refusal> {
        read_all(&*self.open(path, OpenMode { read: true, ..OpenMode::default() })?).await
    }

    /// `echo TEXT > PATH`
    pub async fn write(&self, path: &str, text: &str) -> Result<(), Refusal> {
        let handle = self.open(path, OpenMode { write: true, ..OpenMode::default() })?;
        wait(handle.write(0, as_written(path, text))).await.map(drop)
    }

    /// `exec 3>> PATH`
    pub fn open_for_writing(&self, path: &str) -> Result<OpenFile, Refusal> {
        self.open(path, OpenMode { write: true, append: true, ..OpenMode::default() }).map(OpenFile)
    }

    /// Writes a request and reads the response from the same open file.
    pub async fn request(&self, path: &str, text: &str) -> Result<String, Refusal> {
        let handle = self.open(path, OpenMode { read: true, write: true, ..OpenMode::default() })?;
        wait(handle.write(0, as_written(path, text))).await?;
        read_all(&*handle).await
    }

    /// A linearizable barrier. Afterwards the tree shows at least everything committed before the call.
    pub async fn sync(&self) -> Result<u64, Refusal> {
        let handle = self.open("sync", OpenMode { read: true, ..OpenMode::default() })?;
        let text = wait(handle.read(0, 64)).await?;
        String::from_utf8_lossy(&text).trim().parse().map_err(|_| Refusal::fault("a barrier gives a number"))
    }
}

/// A file that is open for writing. It is closed on drop.
pub struct OpenFile(Arc<dyn Handle>);

impl OpenFile {
    /// `echo -n TEXT >&3`
    pub async fn write(&self, text: &str) -> Result<(), Refusal> {
        wait(self.0.write(0, Bytes::copy_from_slice(text.as_bytes()))).await.map(drop)
    }
}

/// A file of lines gets all of them in one transaction.
fn as_written(path: &str, text: &str) -> Bytes {
    let takes_lines = blixard::fs::tree::Behaviour::of_path(path).writes.takes_lines();
    if takes_lines { blixard::text::lines::terminated(text.into()).into() } else { text.to_owned().into() }
}

async fn read_all(handle: &dyn Handle) -> Result<String, Refusal> {
    let mut all = Vec::new();
    loop {
        let chunk = wait(handle.read(all.len() as u64, 8_192)).await?;
        if chunk.is_empty() {
            return String::from_utf8(all).map_err(|_| Refusal::fault("a text is not UTF-8"));
        }
        all.extend_from_slice(&chunk);
    }
}
