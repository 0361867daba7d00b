//! `/backup`: its contents, who may read it, and the rejection of damaged backups.

use super::harness::{Cluster, read_all, resolve};
use blixard::engine::state::{Command, Principal, Role, VmId, VmReport};
use blixard::engine::storage::backup;
use blixard::engine::storage::backup::BackupError;
use blixard::fs::tree::{Handle, OpenMode, Tree};
use blixard::text::Code;
use sha2::{Digest, Sha256};
use std::sync::Arc;

const READ: OpenMode = OpenMode { read: true, write: false, truncate: false, append: false, nonblock: false };

async fn populated() -> Cluster {
    let cluster = Cluster::new().await;
    cluster.create_vm("name=web image=tiny memory=64M").await;
    cluster.write("ipam/new", "name=lab network=10.50.0.0/24").await.unwrap();
    cluster
}

fn open(cluster: &Cluster) -> Arc<dyn Handle> {
    cluster.open(&cluster.root(), "backup", READ).unwrap().handle
}

fn read_back(bytes: &[u8]) -> Result<blixard::engine::state::State, BackupError> {
    backup::read(bytes).map(|(_, state)| state)
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_is_the_state_at_its_first_read() {
    let cluster = populated().await;
    let handle = open(&cluster);
    let state = cluster.engine.state();
    let first = resolve(handle.read(0, 10)).await.unwrap();
    cluster.create_vm("name=later image=tiny").await;
    // Offsets are ignored, and later writes are not included.
    let rest = read_all(&*handle).await.unwrap();
    let bytes = [&first[..], &rest].concat();
    assert_eq!(read_back(&bytes).unwrap(), *state);
    let (head, _) = backup::read(&bytes[..]).unwrap();
    assert_eq!((head.cluster.as_str(), head.seq), ("test", state.seq()));
    assert!(resolve(handle.read(0, 10)).await.unwrap().is_empty(), "end of file");
    let mut whole = Vec::new();
    backup::write(&state, &mut whole).unwrap();
    assert!(bytes.starts_with(b"blxback3") && bytes.ends_with(&whole), "the database precedes the state");
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_has_no_uncommitted_exit() {
    let cluster = populated().await;
    let report = |report| Command::VmReport { vm: VmId(1), generation: 1, report };
    cluster.write("vms/1/ctl", "start").await.unwrap();
    cluster.report(report(VmReport::Started { pid: 7 })).await;
    cluster.engine.show_exit(report(VmReport::PoweredOff));
    assert_eq!(cluster.read("vms/1/state").await, "stopped\n");
    let bytes = read_all(&*open(&cluster)).await.unwrap();
    assert_eq!(read_back(&bytes).unwrap(), *cluster.engine.state());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_admins_read_backups() {
    let cluster = populated().await;
    let place = cluster.find("backup").unwrap();
    assert_eq!(cluster.stat("backup").mode, 0o444);
    for uid in [1001, 1002, 4_000_000_000] {
        let caller = cluster.caller(uid);
        assert_eq!(cluster.server.stat(&caller, place).unwrap().mode, 0, "{uid}");
        let refusal = cluster.server.open(&caller, place, READ).err().unwrap();
        assert_eq!(refusal.code, Code::Denied, "{refusal}");
    }
    // A reader who loses the admin role cannot continue.
    let set = |role| Command::UserSet { name: "ann".into(), role, uid: Some(1001) };
    cluster.submit(set(Role::Admin)).await;
    let handle = cluster.server.open(&cluster.caller(1001), place, READ).unwrap().handle;
    resolve(handle.read(0, 10)).await.unwrap();
    cluster.engine.submit(Principal::User("root".into()), vec![set(Role::Viewer)]).await.unwrap();
    assert_eq!(resolve(handle.read(0, 10)).await.unwrap_err().code, Code::Denied);
}

/// Creates enough VMs with poorly compressible names that a backup overflows the buffer for its reader.
async fn fill(cluster: &Cluster) {
    let name =
        |n: u32| -> String { Sha256::digest(n.to_be_bytes()).iter().map(|byte| format!("{byte:02x}")).collect() };
    for from in (0..12_500).step_by(2_500) {
        let new =
            |n| Command::VmNew { name: Some(format!("v{}", &name(n)[..60])), spec: Default::default(), key: None };
        cluster.engine.submit(Principal::User("root".into()), (from..from + 2_500).map(new).collect()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_backups_are_limited() {
    let cluster = populated().await;
    fill(&cluster).await;
    let mut handles: Vec<_> = (0..4).map(|_| open(&cluster)).collect();
    for handle in &handles {
        resolve(handle.read(0, 10)).await.unwrap();
    }
    let fifth = open(&cluster);
    assert_eq!(resolve(fifth.read(0, 10)).await.unwrap_err().code, Code::Busy);
    // Read one to the end and close the others.
    let first = handles.swap_remove(0);
    assert!(read_all(&*first).await.unwrap().len() > 5 * 64 * 1024);
    handles.clear();
    for left in (0..1_000).rev() {
        match resolve(fifth.read(0, 10)).await {
            Ok(bytes) => return assert_eq!(bytes.len(), 10),
            // Their writer threads have not noticed the close yet.
            Err(refusal) => assert!(refusal.code == Code::Busy && left > 0, "{refusal}"),
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_or_foreign_backups_are_rejected() {
    let cluster = populated().await;
    let mut bytes = Vec::new();
    backup::write(&cluster.engine.state(), &mut bytes).unwrap();
    for bytes in [&bytes, &read_all(&*open(&cluster)).await.unwrap().to_vec()] {
        for at in 0..bytes.len() {
            for flip in [0x01, 0x80] {
                let mut altered = bytes.clone();
                altered[at] ^= flip;
                assert!(read_back(&altered).is_err(), "byte {at}");
            }
            assert!(read_back(&bytes[..at]).is_err(), "cut at {at}");
        }
    }
    let longer = [&bytes[..], b"\n"].concat();
    assert!(matches!(read_back(&longer), Err(BackupError::Damaged(_))));
    for foreign in [&b""[..], b"hello", b"blxsnap2", &[0; 4096]] {
        assert!(matches!(read_back(foreign), Err(BackupError::Foreign)), "{foreign:?}");
    }
    // A backup of another format version is intact but rejected.
    let body = bytes.len() - 32;
    let mut other = bytes[..body].to_vec();
    other[10] ^= 0x40;
    let hash = Sha256::digest(&other);
    other.extend_from_slice(&hash);
    let refused = read_back(&other).unwrap_err();
    assert!(matches!(refused, BackupError::Format { .. }), "{refused}");
    assert!(refused.to_string().contains("cluster 'test'"), "{refused}");
}

#[test]
fn endless_junk_is_refused_early() {
    use std::io::Read;
    for signature in ["", "blxback1", "blxback2", "blxback3"] {
        for byte in [0, b'y'] {
            let mut junk = signature.as_bytes().chain(std::io::repeat(byte)).take(1 << 20);
            assert!(blixard::engine::storage::backup::read(&mut junk).is_err());
            assert!(junk.limit() > 0, "{signature} {byte}");
        }
    }
}
