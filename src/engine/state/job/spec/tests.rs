//! Tests that derive from the table of job attributes.

use super::*;
use crate::schedule::{MissedPolicy, OverlapPolicy};
use blixard_text::attrs::parse_line;

const TABLE: Table<JobSpec, JobRequest> = JobSpec::ATTRIBUTES;

fn request(line: &str) -> JobRequest {
    let (mut request, attrs) = (JobRequest::default(), parse_line(line).unwrap());
    TABLE.parse(&mut request.spec, &attrs).unwrap();
    TABLE.parse_given(&mut request, &attrs).unwrap();
    request
}

#[test]
fn every_field_has_a_row() {
    let routed =
        ["cpus", "memory_bytes", "disk_bytes", "timeout_ms", "queue", "image", "isolation", "nodes", "adapter"];
    let resolved = ["deadline_ms", "at_ms", "schedule", "vm"];
    let mut without_row = TABLE.with_every_attribute().0.fields_at_default();
    without_row.retain(|field| !routed.contains(field) && !resolved.contains(field));
    assert!(without_row.is_empty(), "add rows to table.rs for {without_row:?}");
}

#[test]
fn the_table_is_well_formed() {
    TABLE.assert_well_formed();
}

#[test]
fn every_row_round_trips() {
    TABLE.assert_rows_round_trip(&["vm", "deadline", "at", "every"]);
    let (spec, routable) = TABLE.with_every_attribute();
    let full = JobRequest { spec, ..routable };
    assert_eq!(request(&full.to_string()), full);
}

#[test]
fn bounds_are_enforced() {
    TABLE.assert_bounds_are_enforced();
    request("cmd=true").spec.check().unwrap();
    for line in ["", "cmd=true env=1A=2", "cmd=true env=BLIXARD_JOB=1", "cmd=true count=2 running-max=0"] {
        assert!(request(line).spec.check().is_err(), "{line}");
    }
}

#[test]
fn exactly_the_attributes_that_the_first_release_cannot_store_need_newer_rules() {
    for attrs in TABLE.samples() {
        let mut request = JobRequest::default();
        TABLE.parse(&mut request.spec, &attrs).unwrap();
        TABLE.parse_given(&mut request, &attrs).unwrap();
        assert_eq!(request.since() == ENTRY_FORMAT_MIN, postcard::to_stdvec(&request).is_ok(), "{attrs:?}");
    }
}

#[test]
fn routable_attributes_stay_out_of_the_requested_spec() {
    let request = request("queue=q image=i isolation=vm cpus=2 memory=1G disk=1G timeout=1s");
    assert_eq!((request.cpus, request.spec), (Some(2), JobSpec::default()));
}

#[test]
fn released_attributes_keep_their_order() {
    let line = "cmd='a b' env='A=1' queue=q labels=a,b image=i vm=3 isolation=shared cpus=2 memory=1G disk=1M \
                output=1K network=yes in=open timeout=1s grace=2s deadline=1970-01-01T00:00:02.000Z \
                at=1970-01-01T00:00:01.000Z count=2 retries=1 backoff=3s on-lost=fail after=3,7 when=any-end \
                priority=1 keep=1h need=c node=n";
    let mut request = request(line);
    request.spec = JobSpec { vm: Some(VmId(3)), deadline_ms: Some(2_000), at_ms: Some(1_000), ..request.spec };
    assert!(request.to_string().starts_with(line), "{request}");
    assert_eq!(request.spec.to_string(), JobRequest::from(request.spec.clone()).to_string());
}

#[test]
fn a_schedule_is_printed_in_place_of_at() {
    let schedule = JobSchedule::parse(None, Some("1m"), MissedPolicy::All, OverlapPolicy::No, 0).unwrap();
    let spec = JobSpec { schedule: schedule.map(Box::new), at_ms: Some(1), ..JobSpec::default() };
    let words = "at=1970-01-01T00:01:00.000Z every=1m missed=all overlap=no";
    assert!(spec.to_string().contains(&format!("grace=10s {words} retries=0")), "{spec}");
    assert_eq!(spec.to_json()["schedule"], words);
}

#[test]
fn the_documented_schedule_policies_are_the_real_ones() {
    let documented = |name: &str| {
        let doc = TABLE.docs().into_iter().find(|doc| doc.name == name).unwrap();
        (doc.form, doc.default.unwrap())
    };
    assert_eq!(documented("missed"), (MissedPolicy::WORDS.join("|"), MissedPolicy::default().to_string()));
    assert_eq!(documented("overlap"), (OverlapPolicy::WORDS.join("|"), OverlapPolicy::default().to_string()));
}
