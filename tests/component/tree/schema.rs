//! `/schema` agrees with the usage texts of the `new` and ctl files.

use super::harness::Cluster;
use serde_json::Value;

fn names(list: &Value) -> Vec<&str> {
    list.as_array().unwrap().iter().map(|item| item["name"].as_str().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_schema_has_every_attribute_of_the_new_files() {
    let cluster = Cluster::new().await;
    let schema: Value = serde_json::from_str(&cluster.read("schema").await).unwrap();
    for kind in ["vms", "jobs", "images"] {
        let usage = cluster.read(&format!("{kind}/new")).await;
        let listed = usage.lines().filter_map(|line| Some(line.split(' ').nth(1)?.split_once('=')?.0));
        assert_eq!(names(&schema["new"][kind]), listed.collect::<Vec<_>>());
    }
    let memory = schema["new"]["vms"].as_array().unwrap().iter().find(|item| item["name"] == "memory").unwrap();
    assert!(memory["form"] == "SIZE" && memory["range"] == "32M to 1T" && memory["repeatable"] == false, "{memory}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_schema_has_every_verb_of_the_ctl_files() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny memory=64M").await;
    cluster.write("jobs/new", "cmd=true queue=batch").await.unwrap();
    let schema: Value = serde_json::from_str(&cluster.read("schema").await).unwrap();
    for object in ["vms/1", "jobs/1", "nodes/alpha", "images/tiny", "jobs/queues/batch"] {
        let (kind, usage) = (object.rsplit('/').nth(1).unwrap(), cluster.read(&format!("{object}/ctl")).await);
        let listed = usage.lines().filter_map(|line| line.split(' ').next()).filter(|word| !["", "#"].contains(word));
        // No form can write it.
        let listed = listed.filter(|verb| *verb != "unset");
        assert_eq!(names(&schema["verbs"][kind]), listed.collect::<Vec<_>>());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_field_of_a_verb_has_help_and_a_control() {
    let cluster = Cluster::new().await;
    let schema: Value = serde_json::from_str(&cluster.read("schema").await).unwrap();
    for (kind, verbs) in schema["verbs"].as_object().unwrap() {
        for verb in verbs.as_array().unwrap() {
            for field in verb["fields"].as_array().unwrap() {
                assert!(field["help"] != "" && field["control"].is_string(), "{kind} {}: {field}", verb["name"]);
            }
        }
    }
    let snapshot = schema["verbs"]["vms"].as_array().unwrap().iter().find(|verb| verb["name"] == "snapshot").unwrap();
    assert_eq!(names(&snapshot["fields"]), ["name", "memory", "note"]);
    assert_eq!(snapshot["fields"][1]["keywords"], serde_json::json!(["yes", "no"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_attribute_of_a_vm_or_job_has_one_subject() {
    let cluster = Cluster::new().await;
    let schema: Value = serde_json::from_str(&cluster.read("schema").await).unwrap();
    for kind in ["vms", "jobs"] {
        let subjects = schema["subjects"][kind].as_array().unwrap();
        // A fork has a form of its own.
        for name in names(&schema["fields"][kind]).into_iter().filter(|name| *name != "fork") {
            let grouped = subjects.iter().flat_map(|subject| subject["attributes"].as_array().unwrap());
            assert_eq!(grouped.filter(|listed| listed.as_str() == Some(name)).count(), 1, "{kind}: {name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_value_clears_a_vlan() {
    let cluster = Cluster::new().await;
    let pool = "name=lan network=10.50.0.0/24 range=10.50.0.10-10.50.0.20 bridge=br0 vlan=7";
    cluster.write("ipam/new", pool).await.unwrap();
    cluster.write("ipam/lan/ctl", "set vlan=").await.unwrap();
    assert!(!cluster.read("ipam/lan/status").await.contains("vlan"));
}
