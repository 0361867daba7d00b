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
        assert_eq!(names(&schema["verbs"][kind]), listed.collect::<Vec<_>>());
    }
}
