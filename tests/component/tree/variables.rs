//! The names of `env=`, and edits of lists.

use super::harness::Cluster;
use blixard::engine::state::rules::RULES_VOLUME_LIFECYCLE;
use blixard::text::Code;

const WRITES: [(&str, &str); 3] = [
    ("vms/new", "image=tiny env=discovery.type=single-node"),
    ("vms/1/ctl", "set env=x-y=1"),
    ("jobs/new", "cmd=true at=1h env=a.b=1"),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_name_may_have_dots_and_dashes() {
    let cluster = Cluster::new().await;
    for (path, line) in WRITES {
        cluster.write(path, line).await.unwrap();
    }
    cluster.write("vms/1/ctl", "set env+=discovery.type=a env+=b-=2 env-=x-y").await.unwrap();
    assert!(cluster.read("vms/1/spec").await.contains(r"env='b-=2\ndiscovery.type=a'"));
}

/// The errno is part of the digest that a replay of an older log must reach.
#[tokio::test(flavor = "multi_thread")]
async fn older_rules_refuse_such_a_name_with_the_errno_of_their_release() {
    let cluster = Cluster::with_rules(RULES_VOLUME_LIFECYCLE).await;
    cluster.create_vm("image=tiny").await;
    for (path, line) in WRITES {
        let refusal = cluster.write(path, line).await.unwrap_err();
        assert_eq!(refusal.code, Code::Invalid, "{line}");
        assert!(refusal.message.contains("upgrade every node"), "{line}: {refusal}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_line_may_edit_a_list_twice_and_a_removal_compares_the_value() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny env=A=3").await;
    cluster.write("vms/1/ctl", "set tags+=a tags+=b").await.unwrap();
    assert_eq!(cluster.write("vms/1/ctl", "set env-=A=999").await.unwrap_err().code, Code::NotFound);
    assert!(cluster.read("vms/1/spec").await.contains("tags=a,b env='A=3'"));
}
