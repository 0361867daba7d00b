//! OpenTofu workspaces: the fixture of their tests.

mod decisions;
mod history;
mod model;
mod workspaces;

use crate::cluster::{Cluster, user};
use blixard::engine::state::secret::WrappedKey;
use blixard::engine::state::tofu::{StateSummary, StateWrite, WorkspaceChanges, WriteIntent};
use blixard::engine::state::{ArchiveRecord, Command, KeyVerb, Principal, Reply, TofuVerb, Workspace};
use blixard::text::Code;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

const KEY: &str = "key-1";

fn tofu(verb: TofuVerb) -> Command {
    Command::Tofu { name: "prod".to_owned(), verb }
}

fn key_verb(verb: KeyVerb) -> Command {
    Command::ClusterKey { verb }
}

fn wrapped(key_id: &str) -> WrappedKey {
    WrappedKey { key_id: key_id.to_owned(), sealed: Bytes::new() }
}

fn lock(id: &str) -> TofuVerb {
    TofuVerb::Lock { id: id.to_owned(), info: format!("{{ \"ID\": \"{id}\" }}").into() }
}

fn unlock(id: &str) -> TofuVerb {
    TofuVerb::Unlock { id: id.to_owned() }
}

/// A state: its lineage, its serial, and a letter for the rest of its content.
type Content = (&'static str, u64, char);

fn text((lineage, serial, rest): Content) -> String {
    format!("{lineage}/{serial}/{rest}")
}

/// A write of one part, which has the state's text.
fn state_write(intent: WriteIntent, content: Content) -> StateWrite {
    let (text, mut sha256) = (text(content), [0; 32]);
    sha256.iter_mut().zip(text.bytes().rev()).for_each(|(hash, byte)| *hash = byte);
    let (lineage, serial, size_bytes) = (content.0.to_owned(), content.1, text.len() as u64);
    let summary = StateSummary { serial, lineage, sha256, md5: [0; 16], size_bytes };
    StateWrite { intent, summary, data_key: wrapped(KEY), upload: 0, parts: 1, last_part: text.into() }
}

fn update(lock: Option<&str>, content: Content) -> StateWrite {
    state_write(WriteIntent::Update { lock: lock.map(str::to_owned) }, content)
}

fn write(lock: Option<&str>, content: Content) -> TofuVerb {
    TofuVerb::Write(Box::new(update(lock, content)))
}

fn rollback(of: u64, replaces: Option<u64>, content: Content) -> TofuVerb {
    TofuVerb::Write(Box::new(state_write(WriteIntent::Rollback { of, replaces, lock: None }, content)))
}

fn append(upload: u64, index: u32, part: &'static str) -> TofuVerb {
    TofuVerb::Append { upload, index, part: part.into() }
}

/// The last part of an upload, written without a lock.
fn commit(upload: u64, parts: u32, content: Content) -> TofuVerb {
    TofuVerb::Write(Box::new(StateWrite { upload, parts, ..update(None, content) }))
}

fn with_users(users: &[&str]) -> WorkspaceChanges {
    let users = Some(users.iter().map(|user| (*user).to_owned()).collect());
    WorkspaceChanges { users, ..WorkspaceChanges::default() }
}

/// A cluster with ann's empty workspace `prod`, which bob may use too.
fn prod(changes: WorkspaceChanges) -> Cluster {
    prod_in(Cluster::new(), changes)
}

fn prod_in(mut cluster: Cluster, changes: WorkspaceChanges) -> Cluster {
    cluster.submit_ok(Principal::Agent, key_verb(KeyVerb::Add { id: KEY.to_owned() }));
    cluster.run(&[TofuVerb::Create(with_users(&["bob"])), TofuVerb::Set(changes)]);
    cluster
}

impl Cluster {
    /// Submits a verb. Checks that a refusal changes nothing, and that the archive has exactly the
    /// blobs that are in use.
    fn tofu(&mut self, by: &str, verb: TofuVerb) -> Result<Reply, Code> {
        let before = self.state.workspaces.clone();
        let result = self.submit(user(by), tofu(verb));
        if result.is_err() {
            assert_eq!(self.state.workspaces, before);
        }
        let in_use: BTreeSet<u64> = self.state.workspaces.iter().flat_map(|workspace| workspace.blobs()).collect();
        assert_eq!(self.blobs().into_keys().collect::<BTreeSet<u64>>(), in_use);
        result.map_err(|refusal| refusal.code)
    }

    /// Submits verbs as ann, which must succeed.
    fn run(&mut self, verbs: &[TofuVerb]) {
        for verb in verbs {
            self.tofu("ann", verb.clone()).unwrap_or_else(|code| panic!("{verb}: {code:?}"));
        }
    }

    fn prod(&self) -> &Workspace {
        self.state.workspaces.named("prod").unwrap()
    }

    fn lock_id(&self) -> Option<&str> {
        self.prod().lock.holder().map(|holder| &*holder.id)
    }

    /// The parts that an archive would have.
    fn blobs(&self) -> BTreeMap<u64, Vec<Bytes>> {
        let mut blobs: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
        for record in &self.archive {
            match record {
                ArchiveRecord::PutPart { blob, index, bytes } => {
                    let parts = blobs.entry(*blob).or_default();
                    assert_eq!(parts.len(), *index as usize);
                    parts.push(bytes.clone());
                }
                ArchiveRecord::DropBlob(blob) => assert!(blobs.remove(blob).is_some()),
                _ => {}
            }
        }
        blobs
    }

    /// The stored text of each version, oldest first.
    fn stored_states(&self) -> Vec<String> {
        let blobs = self.blobs();
        let text = |blob: u64| String::from_utf8(blobs[&blob].concat()).unwrap();
        self.prod().versions.iter().map(|version| text(version.blob)).collect()
    }

    /// Advances the time, and lets an entry notice it.
    fn pass_ms(&mut self, ms: u64) {
        self.now_ms += ms;
        self.submit_ok(Principal::Agent, Command::JobsDue);
    }
}
