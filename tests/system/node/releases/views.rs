//! The files that are rendered from views keep their bytes, and clients can read them back.

use super::unpacked;
use crate::node::fixture::Node;
use crate::support::releases::{self, Release};
use blixard_api::lines::{self, Heading};
use blixard_api::view;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::fmt::Debug;
use std::os::unix::fs::PermissionsExt;

#[test]
fn status_list_and_json_keep_their_bytes() {
    let (mut node, _) = unpacked(Release(25));
    // The script also reads as other users.
    std::fs::set_permissions(node.dir(), std::fs::Permissions::from_mode(0o755)).unwrap();
    node.start();
    let directory = releases::directory().join("views");
    let output = node.shell("sh", &format!("'{}/print'", directory.display()));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let printed = String::from_utf8(output.stdout).unwrap();
    if std::env::var_os("BLIXARD_RECORD").is_some() {
        std::fs::write(directory.join("expected.txt"), &printed).unwrap();
    }
    let expected = std::fs::read_to_string(directory.join("expected.txt")).unwrap();
    for (printed, expected) in printed.split("==> ").zip(expected.split("==> ")) {
        assert_eq!(printed, expected);
    }
    assert_eq!(printed.len(), expected.len());
    check_views(&node);
    node.stop();
}

fn check_views(node: &Node) {
    round_trip::<Vec<view::Vm>>(node, "vms/json");
    round_trip::<Vec<view::Job>>(node, "jobs/json");
    round_trip::<Vec<view::Queue>>(node, "jobs/queues/json");
    round_trip::<Vec<view::Adapter>>(node, "adapters/json");
    round_trip::<Vec<view::Node>>(node, "nodes/json");
    round_trip::<Vec<view::Image>>(node, "images/json");
    round_trip::<Vec<view::Volume>>(node, "volumes/json");
    round_trip::<Vec<view::Storage>>(node, "storage/json");
    round_trip::<Vec<view::User>>(node, "users/json");
    round_trip::<Vec<view::Secret>>(node, "secrets/json");
    round_trip::<Vec<view::Workspace>>(node, "tofu/json");
    round_trip::<Vec<view::Plan>>(node, "backups/json");
    round_trip::<Vec<view::Hook>>(node, "hooks/json");
    round_trip::<Vec<view::Operation>>(node, "operations/json");
    round_trip::<view::Pool>(node, "ipam/office/json");
    round_trip::<view::ClusterStatus>(node, "json");

    let list = node.read("vms/list");
    let (heading, rows) = list.split_once('\n').unwrap();
    for line in rows.lines() {
        let row: view::VmRow = Heading::parse(heading).row(line).unwrap();
        assert_eq!(row, lines::parse(&node.read(&format!("vms/{}/status", row.id))).unwrap());
    }
}

/// Checks that the view has every key and keyword of the file.
fn round_trip<T: DeserializeOwned + Serialize + Debug>(node: &Node, path: &str) {
    let text = node.read(path);
    let view: T = serde_json::from_str(&text).unwrap();
    assert_eq!(serde_json::to_value(&view).unwrap(), serde_json::from_str::<Value>(&text).unwrap(), "{path}");
    assert!(!format!("{view:?}").contains("Other("), "{view:?}");
}

#[test]
fn views_read_the_files_of_every_release() {
    for release in Release::all() {
        let tree = tempfile::tempdir().unwrap();
        release.unpack("expected", tree.path());
        let read_all = |kind: &str, file: &str| {
            let objects = std::fs::read_dir(tree.path().join(kind)).unwrap().flatten();
            let texts =
                Vec::from_iter(objects.filter_map(|object| std::fs::read_to_string(object.path().join(file)).ok()));
            assert!(!texts.is_empty(), "{release:?} has no {kind}");
            texts
        };
        for text in read_all("vms", "json") {
            assert!(serde_json::from_str::<view::Vm>(&text).unwrap().spec.memory() > 0);
        }
        for text in read_all("jobs", "json") {
            assert!(serde_json::from_str::<view::Job>(&text).unwrap().id > 0);
        }
        for text in read_all("users", "status") {
            assert!(lines::parse::<view::User>(&text).unwrap().id > 0);
        }
        for text in read_all("ipam", "status") {
            assert!(lines::parse::<view::Pool>(&text).unwrap().size > 0);
        }
    }
}
