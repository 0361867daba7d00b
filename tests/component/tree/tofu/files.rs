//! The files of a workspace.

use super::{Fixture, state};
use crate::support::random::Random;
use crate::support::wait::wait_for_async;
use crate::tree::harness::{blocks, resolve, write};
use blixard::fs::tree::{Handle, OpenMode, Tree};
use blixard::text::{Code, Refusal, hex};
use std::sync::Arc;

const READ: OpenMode = OpenMode { read: true, write: false, truncate: false, append: false, nonblock: false };
const WRITE: OpenMode = OpenMode { read: false, write: true, ..READ };
const STATE: &str = "tofu/prod/state";
const CTL: &str = "tofu/prod/ctl";

impl Fixture {
    fn open(&self, uid: u32, path: &str, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
        self.cluster.open(&self.cluster.caller(uid), path, mode).map(|opened| opened.handle)
    }

    /// Writes the state as `cat` does.
    async fn copy(&self, text: &str, chunk_bytes: usize) -> Result<Arc<dyn Handle>, Refusal> {
        let file = self.open(0, STATE, WRITE)?;
        for (index, chunk) in text.as_bytes().chunks(chunk_bytes).enumerate() {
            resolve(file.write((index * chunk_bytes) as u64, chunk.to_vec().into())).await?;
        }
        Ok(file)
    }

    async fn code(&self, path: &str, text: &str) -> Code {
        self.cluster.write(path, text).await.unwrap_err().code
    }

    fn history(&self) -> Vec<String> {
        let entries = self.cluster.list(self.cluster.find("tofu/prod/history").unwrap());
        entries.into_iter().map(|entry| entry.name).collect()
    }
}

/// A state of 2 MiB that takes several parts.
fn large_state(serial: u64) -> String {
    state(serial, "a", &hex(Random(serial).exact_bytes(1 << 20)))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_state_is_saved_whole_or_not_at_all() {
    let tofu = Fixture::new().await;
    let (cluster, first) = (&tofu.cluster, state(1, "a", "hunter2"));
    assert_eq!(cluster.read(STATE).await, "");
    tofu.copy(&first, 4096).await.unwrap();
    assert_eq!((cluster.read(STATE).await, cluster.stat(STATE).size), (first.clone(), first.len() as u64));

    let second = state(2, "a", "}");
    let cut = tofu.copy(&second[..second.len() - 4], 7).await.unwrap();
    assert!(write(&*cut, "").await.unwrap_err().message.contains("ends before its closing brace"));
    drop(cut);
    for (text, code) in [
        ("hunter2", Code::Invalid),
        ("{\"serial\": 2}", Code::Invalid),
        (&format!("{second}}}"), Code::Invalid),
        (&format!("md5=AAAAAAAAAAAAAAAAAAAAAA==\n{second}"), Code::Invalid),
        (&format!("lock=gone\n{second}"), Code::Stale),
        (&state(0, "a", ""), Code::Stale),
        (&state(2, "b", ""), Code::Stale),
    ] {
        assert_eq!(tofu.code(STATE, text).await, code, "{text}");
    }
    let file = tofu.open(0, STATE, WRITE).unwrap();
    assert_eq!(resolve(file.write(5, second.clone().into())).await.unwrap_err().code, Code::Invalid);
    assert_eq!(tofu.open(0, STATE, OpenMode { append: true, ..WRITE }).err().unwrap().code, Code::Invalid);
    assert_eq!(cluster.read(STATE).await, first);
    for path in ["log", "err", "tofu/list", "tofu/prod/status"] {
        assert!(!cluster.read(path).await.contains("hunter2"), "{path}");
    }

    // Between two empty writes, even the white space after the brace is kept.
    let file = tofu.open(0, STATE, WRITE).unwrap();
    write(&*file, "").await.unwrap();
    for byte in second.bytes() {
        write(&*file, [byte]).await.unwrap();
    }
    assert_eq!(cluster.read(STATE).await, first);
    write(&*file, "").await.unwrap();
    assert_eq!(cluster.read(STATE).await, second);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_a_write_and_an_unlock_take_one_entry_each() {
    let tofu = Fixture::new().await;
    let cluster = &tofu.cluster;
    cluster.write(STATE, &state(1, "a", "")).await.unwrap();
    let before = cluster.engine.state().seq();
    cluster.write(CTL, "lock lock=mine info='a repair'").await.unwrap();
    cluster.write(STATE, &format!("lock=mine\n{}", state(2, "a", ""))).await.unwrap();
    let lock = cluster.read("tofu/prod/lock").await;
    assert!(lock.starts_with("id mine\nuser root\nwho root\noperation manual\ninfo a repair\n"), "{lock}");
    assert!(lock.contains("\nage "), "{lock}");
    cluster.write(CTL, "unlock lock=mine").await.unwrap();
    assert_eq!(cluster.engine.state().seq(), before + 3);
    assert_eq!(cluster.read("tofu/prod/lock").await, "");

    cluster.write(CTL, "lock lock=theirs").await.unwrap();
    for (verb, code) in [
        ("lock lock=other", Code::Busy),
        ("rollback serial=1", Code::Busy),
        ("clear", Code::Busy),
        ("delete", Code::Busy),
        ("unlock lock=other", Code::Stale),
        ("unlock", Code::Invalid),
        ("lock", Code::Invalid),
        ("accept change=all", Code::Invalid),
        ("set", Code::Invalid),
        ("rollback", Code::Invalid),
        ("rollback serial=9", Code::NotFound),
    ] {
        assert_eq!(tofu.code(CTL, verb).await, code, "{verb}");
    }
    assert_eq!(tofu.code(STATE, &state(3, "a", "")).await, Code::Busy);
    cluster.write(CTL, "unlock force=yes").await.unwrap();
    resolve(cluster.server.remove(&cluster.root(), cluster.find("tofu").unwrap(), "prod", true)).await.unwrap();
    assert!(cluster.find("tofu/prod").is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn every_version_can_be_read_and_rolled_back_to() {
    let tofu = Fixture::new().await;
    let cluster = &tofu.cluster;
    for text in [state(7, "a", "first"), state(9, "a", "second")] {
        cluster.write(STATE, &text).await.unwrap();
    }
    cluster.write(CTL, "accept change=serial").await.unwrap();
    cluster.write(STATE, &state(7, "a", "third")).await.unwrap();
    cluster.write(CTL, "rollback serial=7.1").await.unwrap();
    assert_eq!(cluster.read(STATE).await, state(10, "a", "first"));
    assert!(cluster.read("tofu/prod/history/10/status").await.contains("\nrollback-of 1\n"));
    assert_eq!(tofu.history(), ["list", "7.1", "9", "7", "10"]);
    assert_eq!(cluster.read("tofu/prod/history/list").await.lines().count(), 5);
    for (name, value) in [("7.1", "first"), ("7", "third"), ("7.3", "third")] {
        assert_eq!(cluster.read(&format!("tofu/prod/history/{name}/state")).await, state(7, "a", value));
    }
    for name in ["8", "07", "7.2", "7.0", "7."] {
        assert_eq!(cluster.find(&format!("tofu/prod/history/{name}")).unwrap_err().code, Code::NotFound, "{name}");
    }

    cluster.write(CTL, "clear").await.unwrap();
    assert_eq!(cluster.read(STATE).await, "");
    cluster.write(STATE, r#"{"serial":1,"encrypted_data":"AA==","encryption_version":"v0"}"#).await.unwrap();
    assert!(cluster.write(CTL, "rollback serial=1").await.unwrap_err().message.contains("encrypted"));
    cluster.write(CTL, "set keep-versions=2").await.unwrap();
    assert_eq!(tofu.history(), ["list", "10", "1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_states_travel_in_parts_and_wait_for_memory() {
    let tofu = Fixture::new().await;
    let (cluster, first) = (&tofu.cluster, large_state(1));
    tofu.copy(&first, 128 << 10).await.unwrap();
    assert!(cluster.engine.state().workspaces.versions().all(|(_, version)| version.parts > 5));

    let before = cluster.engine.state().seq();
    assert_eq!(tofu.copy(&large_state(0), 128 << 10).await.err().unwrap().code, Code::Stale);
    assert_eq!(cluster.engine.state().seq(), before, "a state that will be refused stays out of the log");
    let endless = format!("{{{}", " ".repeat(64 << 20));
    assert_eq!(tofu.code(STATE, &endless).await, Code::TooLong);

    // One user gets half of the slots.
    let mut readers = Vec::new();
    for uid in [0, 0, 0, 0, 1001] {
        let reader = tofu.open(uid, STATE, READ).unwrap();
        assert!(resolve(reader.read(0, usize::MAX)).await.unwrap() == first);
        readers.push(reader);
    }
    assert!(blocks(tofu.open(0, STATE, WRITE).unwrap().write(0, endless[..2 << 20].to_owned().into())));
    let (rolled_back, ()) = tokio::join!(cluster.write(CTL, "rollback serial=1"), async { drop(readers) });
    rolled_back.unwrap();
    assert!(cluster.read(STATE).await == first.replacen(": 1,", ": 2,", 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn contents_are_for_the_owner_named_users_and_admins() {
    let tofu = Fixture::new().await;
    let cluster = &tofu.cluster;
    cluster.write(STATE, &state(1, "a", "")).await.unwrap();
    cluster.write("ctl", "set private=no").await.unwrap();
    let who = |file: &str, mode| -> Vec<u32> {
        let may_open = |uid: &u32| tofu.open(*uid, &format!("tofu/prod/{file}"), mode).is_ok();
        [0, 1001, 1002, 1003, 4000].into_iter().filter(may_open).collect()
    };
    let check = |readers: &[u32], writers: &[u32]| {
        for file in ["state", "lock", "lock.json", "history/1/state", "history/1/status"] {
            assert_eq!(who(file, READ), readers, "{file}");
            assert_eq!(who(file, WRITE), if file == "state" { writers } else { &[] }, "{file}");
        }
        assert_eq!(who("ctl", WRITE), writers);
    };
    check(&[0, 1001], &[0, 1001]);
    cluster.write(CTL, "set users=bob,vic").await.unwrap();
    check(&[0, 1001, 1002, 1003], &[0, 1001, 1003]);
    assert_eq!(cluster.write_as(&cluster.caller(1003), CTL, "delete").await.unwrap_err().code, Code::Denied);

    let reader = tofu.open(1003, STATE, READ).unwrap();
    resolve(reader.read(0, 1)).await.unwrap();
    cluster.write(CTL, "set users=").await.unwrap();
    assert_eq!(resolve(reader.read(1, 1)).await.unwrap_err().code, Code::Denied);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_moves_every_version_to_the_new_key() {
    let tofu = Fixture::new().await;
    let cluster = &tofu.cluster;
    for serial in 1..=3 {
        cluster.write(STATE, &state(serial, "a", "")).await.unwrap();
    }
    let old = cluster.engine.state().secrets.usable_key(&cluster.engine.state().nodes).unwrap().to_owned();
    cluster.write("secrets/ctl", "rotate").await.unwrap();
    let is_moved = || cluster.engine.state().workspaces.versions().all(|(_, version)| version.data_key.key_id != old);
    wait_for_async("the rotation", is_moved).await;
    assert!(cluster.read("secrets/status").await.contains("\nrotation none\n"));
    assert_eq!(cluster.read("tofu/prod/history/1/state").await, state(1, "a", ""));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_bit_is_an_error_and_an_event() {
    let tofu = Fixture::new().await;
    tofu.cluster.write(STATE, &state(1, "a", "")).await.unwrap();
    let events = tofu.open(0, "events", READ).unwrap();
    tofu.damage().await;
    let refusal = resolve(tofu.open(0, STATE, READ).unwrap().read(0, 1)).await.unwrap_err();
    assert!(refusal.code == Code::Fault && refusal.message.contains("history/1.1 is damaged"), "{refusal}");
    let event = resolve(events.read(0, 4096)).await.unwrap();
    assert!(String::from_utf8_lossy(&event).contains("damaged"), "{event:?}");
}
