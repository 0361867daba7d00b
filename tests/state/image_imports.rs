//! Imported images: permissions, which node runs the import, and the handling of the last copy.

use super::cluster::{Cluster, image, new_vm, node_verb, spec, user};
use crate::reschedule::{expire_lease, submit_from, three_nodes};
use blixard::engine::state::image::{ImageSource, ImportReport, ImportRequest};
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::{
    Command, DiskFormat, DiskImage, Firmware, Image, NodeId, NodeScheduleState, NodeVerb, Reply, State, VmSpec,
};
use blixard::text::Code;

const NAME: &str = "debian";

fn import(source: ImageSource) -> Command {
    Command::ImageImport { name: NAME.to_owned(), request: ImportRequest { source, ..ImportRequest::default() } }
}

fn debian(state: &State) -> &Image {
    state.images.named(NAME).unwrap()
}

fn report(cluster: &Cluster, report: ImportReport) -> Command {
    let attempt = debian(&cluster.state).import.as_ref().unwrap().attempt;
    Command::ImageReport { name: NAME.to_owned(), attempt, report }
}

fn ready(digit: &str) -> ImportReport {
    let (format, firmware) = (DiskFormat::Raw, Firmware::Bios);
    let disk = DiskImage { sha256: digit.repeat(64), format, virtual_bytes: 1 << 20, firmware };
    ImportReport::Ready { disk, size_bytes: 1 << 20, container: None }
}

/// Uploads a file as ann to a node other than the first. Its hash consists of `digit`.
fn upload(cluster: &mut Cluster, node: u64, digit: &str) {
    cluster.submit_ok(user("ann"), import(ImageSource::Upload));
    for step in [ImportReport::Started, ready(digit)] {
        let step = report(cluster, step);
        submit_from(cluster, node, step).unwrap();
    }
}

fn uploaded_to_beta() -> Cluster {
    let mut cluster = three_nodes();
    upload(&mut cluster, 2, "a");
    cluster
}

#[test]
fn operators_upload_and_own_their_images_and_only_admins_choose_urls() {
    let mut cluster = Cluster::new();
    let url = ImageSource::Url { url: "https://example.org/a?token=secret".to_owned() };
    let catalogue = |mirror| ImageSource::Catalogue { entry: "debian-12".to_owned(), mirror };
    assert!(!import(url.clone()).to_string().contains("secret"), "the audit trail has no query");
    for (name, source) in [("eve", ImageSource::Upload), ("ann", url), ("ann", catalogue(Some("http://m".to_owned())))]
    {
        assert_eq!(cluster.submit_err(user(name), import(source)).0, Code::Denied);
    }
    cluster.submit_ok(user("ann"), import(catalogue(None)));
    let (delete, forged) = (Command::ImageForget { name: NAME.to_owned() }, report(&cluster, ready("a")));
    assert_eq!(cluster.submit_err(user("ann"), forged).0, Code::Denied);
    assert_eq!(cluster.submit_err(user("bob"), delete.clone()).0, Code::Denied);
    cluster.submit_ok(user("ann"), delete);
}

#[test]
fn one_node_claims_an_import_and_late_reports_are_refused() {
    let mut cluster = three_nodes();
    cluster.submit_ok(user("ann"), import(ImageSource::Upload));
    let (started, done) = (report(&cluster, ImportReport::Started), report(&cluster, ready("a")));
    submit_from(&mut cluster, 2, started.clone()).unwrap();
    assert_eq!(submit_from(&mut cluster, 2, started.clone()), Ok(vec![Reply::Unchanged]));
    assert_eq!(submit_from(&mut cluster, 3, started).unwrap_err().code, Code::Stale);
    assert_eq!(cluster.submit_err(user("ann"), import(ImageSource::Upload)).0, Code::Exists);
    expire_lease(&mut cluster, 2);
    upload(&mut cluster, 3, "b");
    assert_eq!(submit_from(&mut cluster, 2, done).unwrap_err().code, Code::Stale);
    assert_eq!(debian(&cluster.state).sha256, "b".repeat(64));
}

#[test]
fn kernel_image_scan_leaves_imported_images_alone() {
    let mut cluster = uploaded_to_beta();
    let before = debian(&cluster.state).clone();
    assert_eq!(submit_from(&mut cluster, 2, image(NAME)).unwrap_err().code, Code::Exists);
    submit_from(&mut cluster, 2, Command::ImageForget { name: NAME.to_owned() }).unwrap();
    assert_eq!(debian(&cluster.state), &before);
}

#[test]
fn a_drain_waits_until_another_node_has_the_last_copy() {
    let mut cluster = uploaded_to_beta();
    let schedule = |cluster: &Cluster| cluster.state.nodes.get(NodeId(2)).unwrap().schedule;
    assert!(cluster.submit_err(user("root"), node_verb(2, NodeVerb::Remove)).1.contains("the only copy"));
    assert_eq!(cluster.state.image_handover_target(debian(&cluster.state)), Some(NodeId(3)), "the second copy");
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
    assert_eq!(schedule(&cluster), NodeScheduleState::Draining);
    assert_eq!(cluster.state.image_handover_target(debian(&cluster.state)), Some(NodeId(3)), "node 1 has no address");
    submit_from(
        &mut cluster,
        3,
        Command::ImageCopy { name: NAME.to_owned(), sha256: "a".repeat(64), present: true, damaged: false },
    )
    .unwrap();
    assert_eq!(schedule(&cluster), NodeScheduleState::Drained);
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Remove));
    assert_eq!(debian(&cluster.state).state_name(), "ready");
}

#[test]
fn lost_last_copy_is_only_replaced_by_the_same_bytes() {
    let mut cluster = uploaded_to_beta();
    let of_debian = || new_vm(None, VmSpec { image: NAME.to_owned(), ..spec() });
    cluster.submit_ok(user("root"), of_debian());
    expire_lease(&mut cluster, 2);
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Forget));
    assert!(cluster.submit_err(user("root"), of_debian()).1.contains("no node has a copy"));
    assert_eq!(cluster.submit_err(user("bob"), import(ImageSource::Upload)).0, Code::Denied);
    upload(&mut cluster, 3, "b");
    assert!(debian(&cluster.state).failure().unwrap().contains("vm 1 is pinned"));
    upload(&mut cluster, 3, "a");
    cluster.submit_ok(user("root"), of_debian());
}

#[test]
fn a_restored_image_has_failed_and_keeps_its_hash() {
    let cluster = uploaded_to_beta();
    let first = FirstNode { name: "delta", address: "", release: "0.1.0", now_ms: cluster.now_ms };
    let restored = cluster.state.restored(&first).unwrap();
    assert_eq!(restored.check(), Ok(()));
    assert_eq!((debian(&restored).state_name(), &debian(&restored).sha256), ("failed", &"a".repeat(64)));
}
