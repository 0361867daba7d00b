//! The verb `unset` of a VM.

use super::harness::Cluster;
use blixard::engine::state::VmSpec;
use blixard::text::Code;

#[tokio::test(flavor = "multi_thread")]
async fn unset_gives_the_spec_of_a_new_vm() {
    let cluster = Cluster::new().await;
    let plain = cluster.create_vm("image=tiny disk=64M").await;
    let given = "cpus=2 memory=64M restart=always grace=1s priority=9 tags=a,b note=hello publish=8080:80 \
                 check=agent snapshot-every=daily protect=yes egress=none env=A=1";
    let changed = cluster.create_vm(&format!("image=tiny disk=64M {given}")).await;
    assert!(cluster.read(&format!("vms/{changed}/spec")).await.contains(" snapshot-every=1d"));

    let names = Vec::from_iter(given.split(' ').map(|word| word.split('=').next().unwrap())).join(" ");
    cluster.write(&format!("vms/{changed}/ctl"), &format!("unset {names}")).await.unwrap();
    let spec = async |vm: u64| cluster.read(&format!("vms/{vm}/spec")).await;
    assert_eq!(spec(changed).await, spec(plain).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_attribute_can_be_unset_unless_a_vm_needs_it() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny disk=64M").await;
    let before = cluster.read("vms/1/spec").await;
    let mut refused = Vec::new();
    for name in VmSpec::ATTRIBUTES.settable_names().as_slice() {
        if let Err(refusal) = cluster.write("vms/1/ctl", &format!("unset {name}")).await {
            assert!(refusal.message.contains("cannot be without it"), "{name}: {refusal}");
            refused.push(name.to_string());
        }
    }
    assert_eq!(refused, ["image", "disk", "firmware", "hardware", "mac"]);
    assert_eq!(cluster.read("vms/1/spec").await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_line_changes_nothing() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny cpus=2").await;
    for (line, code, hint) in [
        ("unset", Code::Invalid, "name the attributes"),
        ("unset cpus memroy", Code::Invalid, "did you mean 'memory'"),
        ("unset cpus env=A", Code::Invalid, "set ATTR-=ITEM"),
        ("unset cpus owner", Code::Invalid, "invalid attribute 'owner'"),
        ("unset cpus version=99", Code::Stale, "version"),
    ] {
        let refusal = cluster.write("vms/1/ctl", line).await.unwrap_err();
        assert!(refusal.code == code && refusal.message.contains(hint), "{line}: {refusal}");
    }
    let refusal = cluster.write_as(&cluster.caller(1001), "vms/1/ctl", "unset cpus").await.unwrap_err();
    assert_eq!(refusal.code, Code::Denied);
    assert!(cluster.read("vms/1/spec").await.contains("cpus=2"));
}
