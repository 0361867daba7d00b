//! `/select` applies the conditions of `blixard list`.

use super::harness::{Cluster, read_all, write};
use blixard_fs_tree::OpenMode;
use blixard_text::{Code, Refusal};

async fn select(cluster: &Cluster, uid: u32, line: &str) -> Result<String, Refusal> {
    let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
    let handle = cluster.open(&cluster.caller(uid), "select", mode)?.handle;
    write(&*handle, line).await?;
    Ok(String::from_utf8(read_all(&*handle).await?).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn conditions_select_objects() {
    let cluster = Cluster::new().await;
    assert_eq!(select(&cluster, 0, "vms tag=prod").await.unwrap(), "");
    // Their JSON takes several reads.
    cluster.write("vms/new", &"image=tiny memory=64M\n".repeat(100)).await.unwrap();
    cluster.create_vm("image=tiny memory=128M tags=prod,web note='a b'").await;
    assert_eq!(select(&cluster, 0, "vms memory=64M").await.unwrap().lines().count(), 100);
    assert_eq!(select(&cluster, 0, "vms tag=prod note='a b'\n").await.unwrap(), "101\n");
    assert_eq!(select(&cluster, 0, "images state=ready").await.unwrap(), "tiny\n");
    for (line, hint) in [("vm", "'vms'"), ("vms state=runing", "'running'"), ("vms colour=red", "nothing has")] {
        let refusal = select(&cluster, 0, line).await.unwrap_err();
        assert!(refusal.message.contains(hint), "{line}: {refusal}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_confined_user_selects_only_their_vms() {
    let cluster = Cluster::new().await;
    cluster.write("vms/new", "image=tiny\nimage=tiny\n").await.unwrap();
    cluster.write("users/new", "name=con uid=1003 within=vms/2").await.unwrap();
    assert_eq!(select(&cluster, 1003, "vms image=tiny").await.unwrap(), "2\n");
    assert!(select(&cluster, 1003, "nodes").await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_selects_the_object_that_was_created_with_it() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny hardware=0").await;
    let vm = "mac=BC:24:11:AA:0B:01 ip=FD00:0::0:7 hardware=latest allow=80/tcp egress=API.Invalid \
              nic=back,pool=default host=Shop.Invalid grace=120s";
    for (directory, required, attributes, selected) in [
        ("ipam", "name=six", "network=FD00:0::/64 gateway=FD00::0:1", "six\n"),
        ("vms", "image=tiny pool=six", vm, "2\n"),
        ("users", "name=con", "within=vms/2", "con\n"),
        ("secrets", "name=key", "hosts=API.Invalid", "key\n"),
        ("tofu", "name=prod", "keep-age=48h lock-lease=120m", "prod\n"),
        ("backups", "name=all dir=/backups", "timeout=120m keep-zone=europe/berlin", "all\n"),
        ("jobs", "cmd=true", "env=A=1", "1\n"),
    ] {
        cluster.write(&format!("{directory}/new"), &format!("{required} {attributes}")).await.unwrap();
        for word in attributes.split(' ') {
            assert_eq!(select(&cluster, 0, &format!("{directory} {word}")).await.unwrap(), selected, "{word}");
        }
    }
    for (line, selected) in [
        ("vms mac=02:00:00:00:00:01,BC:24:11:AA:0B:01", "2\n"),
        ("vms mac=BC:24:11:AA:0B:02", ""),
        ("vms allow=80/tcp,81/tcp", ""),
        ("vms nic=back", "2\n"),
        ("vms nic=front", ""),
        ("nodes memory-ratio=123%", ""),
    ] {
        assert_eq!(select(&cluster, 0, line).await.unwrap(), selected, "{line}");
    }
    assert!(select(&cluster, 0, "vms mac=BC:24").await.unwrap_err().message.starts_with("mac=: invalid"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_value_or_an_unknown_name_is_refused() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny").await;
    cluster.create_vm("image=tiny tags=a note=b, egress=none users=ann").await;
    cluster.write_as(&cluster.caller(1001), "jobs/new", "cmd=true\n").await.unwrap();
    for kind in ["vms", "jobs", "volumes", "images", "nodes", "users"] {
        for condition in ["name=", "state=''", "owner=", "owner=ann,", "owner=anne", "owner=ann,anne"] {
            let refusal = select(&cluster, 0, &format!("{kind} {condition}")).await.unwrap_err();
            assert_eq!(refusal.code, Code::Invalid, "{kind} {condition}");
        }
    }
    let of_vms = ["tag=", "tag=,a", "egress=", "users=anne", "node=alhpa", "image=tine", "pool=x", "storage=x"];
    for line in of_vms.map(|condition| format!("vms {condition}")).into_iter().chain(["jobs queue=x".to_owned()]) {
        assert_eq!(select(&cluster, 0, &line).await.unwrap_err().code, Code::Invalid, "{line}");
    }
    for (line, selected) in [
        ("vms tag=none", "1\n"),
        ("vms note=none", "1\n"),
        ("vms note=b,", "2\n"),
        ("vms health=none", "1\n2\n"),
        ("vms egress=unset", "1\n"),
        ("vms egress=none", "2\n"),
        ("vms tag=unused", ""),
        ("vms owner=vic", ""),
        ("vms users=ann", "2\n"),
        ("vms storage=shared", ""),
        ("jobs owner=ann,vic", "1\n"),
    ] {
        assert_eq!(select(&cluster, 0, line).await.unwrap(), selected, "{line}");
    }
}
