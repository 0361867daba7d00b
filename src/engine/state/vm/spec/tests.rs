//! Tests that derive from the table of VM attributes.

use super::*;
use crate::attr_table::Heir;
use crate::attr_table::testing::SSH_KEY;
use crate::rules::Rules;
use blixard_text::attrs::parse_line;
use serde_json::json;

const TABLE: Table<VmSpec, SpecChanges> = VmSpec::ATTRIBUTES;

fn spec(line: &str) -> VmSpec {
    let mut spec = VmSpec::default();
    TABLE.parse(&mut spec, &parse_line(line).unwrap()).unwrap();
    spec
}

fn changes(line: &str) -> SpecChanges {
    let mut changes = SpecChanges::default();
    TABLE.parse_given(&mut changes, &parse_line(line).unwrap()).unwrap();
    changes
}

#[test]
fn every_field_has_a_row() {
    let (spec, changes) = TABLE.with_every_attribute();
    let without_row = [
        spec.fields_at_default(),
        spec.constraints.fields_at_default(),
        spec.service.fields_at_default(),
        spec.serving.fields_at_default(),
        spec.service.process.fields_at_default(),
    ]
    .concat();
    assert!(without_row.is_empty(), "add rows to table.rs for {without_row:?}");
    let not_settable = [
        changes.fields_at_default(),
        changes.constraints.fields_at_default(),
        changes.service.fields_at_default(),
        changes.serving.fields_at_default(),
        changes.service.process.fields_at_default(),
    ]
    .concat();
    assert_eq!(
        not_settable,
        ["added_disk_bytes", "owner", "force", "list_edits", "unset"],
        "the verb parses these; other rows must be settable!"
    );
}

/// A new attribute fails this test until its heirs are listed here.
#[test]
fn each_heir_gets_its_attributes() {
    let heirs = [Heir::Clone, Heir::Fork, Heir::GuestsFork, Heir::Restore, Heir::Trial, Heir::NewOwner, Heir::Child];
    let expected = [
        ("CFGRTNC", "pool node arch labels priority allow iops bandwidth nic-bandwidth storage"),
        ("CFGR-NC", "egress"),
        ("--GR-N-", "ip publish protect mac uuid"),
        ("--G--N-", "users expires expire-volumes public hostdev host"),
        ("CF-R-N-", "tags"),
        ("CFGR-N-", "max-loss restore-after"),
        ("CFGRT--", "secret"),
        ("CFGR-N-", "restart ha affinity anti-affinity on-unhealthy snapshot-every nic after tree http idle cors"),
        (
            "CFGRTN-",
            "image cpus memory disk grace place firmware cdrom ssh-key check check-every check-timeout check-grace \
             check-rise check-fall snapshot-keep cpu-model hardware note display tpm secure-boot ejected boot-order \
             disk-bus nic-model volume env cmd argv entrypoint user workdir pid1 mount reserve file os check-host",
        ),
    ];
    let (source, _) = TABLE.with_every_attribute();
    for name in TABLE.names_set_in(&source) {
        let (initials, _) = expected.iter().find(|(_, names)| names.split(' ').any(|known| known == name)).expect(name);
        for (heir, initial) in heirs.into_iter().zip(initials.chars()) {
            let is_kept = TABLE.names_set_in(&TABLE.inherited(&source, heir)).any(|kept| kept == name);
            assert_eq!(is_kept, initial != '-', "{name} of {heir:?}");
        }
    }
}

fn edited(old: &VmSpec, line: &str) -> Result<VmSpec, Refusal> {
    let mut edits = changes(line);
    edits.parse_list_edits(&parse_line(line)?)?;
    let words = parse_line(&edits.to_string())?;
    let mut printed = SpecChanges::default();
    TABLE.parse_given(&mut printed, &words)?;
    printed.parse_list_edits(&words)?;
    assert_eq!(printed.resolved(old), edits.resolved(old));
    let new = old.with_changes(&*edits.resolved(old)?);
    new.check().map(|()| new)
}

#[test]
fn every_list_can_be_edited() {
    let (full, _) = TABLE.with_every_attribute();
    let words = parse_line(&full.to_string()).unwrap();
    for name in TABLE.settable_names().as_slice().iter().copied() {
        let Some(text) = words.iter().find(|word| word.key == name).and_then(|word| word.value.as_ref()) else {
            continue;
        };
        // A command line is one value, whose words may repeat.
        if !TABLE.json_of(name, text).unwrap().unwrap().is_array() || ["argv", "entrypoint"].contains(&name) {
            continue;
        }
        let value = quote(text);
        let added = edited(&VmSpec::default(), &format!("{name}+={value}")).unwrap();
        assert_eq!(added, spec(&format!("{name}={value}")));
        assert_eq!(edited(&added, &format!("{name}+={value}")).unwrap(), added);
        assert_eq!(edited(&VmSpec::default(), &format!("{name}+={value} {name}+={value}")).unwrap(), added);
        let emptied = edited(&added, &format!("{name}-={value}")).ok();
        assert_eq!(emptied, (!["allow", "egress"].contains(&name)).then(VmSpec::default), "{name}");
    }
}

#[test]
fn an_edit_keeps_the_other_items() {
    for (old, line, new) in [
        ("env=B=1 env=C=1 env=D=1", "env+=C=2 env+=A=2 env-=D", "env=A=2 env=B=1 env=C=2"),
        (
            "mount=a:/a mount=b:/b mount=c:/c",
            "mount-=a mount-=/b/ mount+=c:/c:ro mount+=d:/a",
            "mount=c:/c:ro mount=d:/a",
        ),
        ("secret=A:a secret=B:b", "secret+=A:c secret-=B", "secret=A:c"),
        ("tags=b,c,d", "tags+=a tags-=c,d", "tags=a,b"),
        ("publish=80:80 publish=81:81", "publish-=80:80/tcp", "publish=81:81"),
        ("egress=none", "egress+=a.example", "egress=a.example"),
        ("http=1,2,3", "http+=80 http-=1 http+=81,82 http-=3", "http=2,80,81,82"),
        ("tags=b after=x", "tags+=c after+=y tags+=a after+=z", "tags=a,b,c after=x,y,z"),
        (r"env=A=3 env=B=1 env='C:=1\n2'", r"env-=A=3 env-='C:=1\n2'", "env=B=1"),
        ("secret=A:a:file secret=B:b", "secret-=A:a", "secret=B:b"),
    ] {
        assert_eq!(edited(&spec(old), line), Ok(spec(new)), "{line}");
    }
    let old = spec("mount=a:/a env=A=private env=B=1");
    for line in ["mount+=b:/a", "mount-=b", "mount+=", "mount=a:/a mount+=b:/b", "cpus+=1", "name+=x"] {
        assert!(edited(&old, line).is_err(), "{line}");
    }
    let dropped = changes("env=B=2 mount=b:/a").dropped_items(&old);
    assert_eq!(dropped, [("env", vec!["A".to_owned()]), ("mount", vec!["a:/a".to_owned()])]);
}

#[test]
fn an_item_with_another_value_is_not_removed() {
    let old = spec("env=A=3 secret=B:b nic=lan,pool=lan");
    for line in ["env-=A=999", "env-=A=", "secret-=B:other", "nic-=lan,pool=other"] {
        assert_eq!(edited(&old, line).unwrap_err().code, blixard_text::Code::NotFound, "{line}");
    }
}

#[test]
fn the_table_is_well_formed() {
    TABLE.assert_well_formed();
}

#[test]
fn every_row_round_trips() {
    TABLE.assert_rows_round_trip(&[]);
    let (full, changed) = TABLE.with_every_attribute();
    assert_eq!(spec(&full.to_string()), full);
    assert_eq!(changes(&changed.to_string()), changed);
}

#[test]
fn bounds_are_enforced() {
    TABLE.assert_bounds_are_enforced();
    VmSpec::default().check().unwrap();
    for line in ["memory=32769K", "arch=X", "cpu-model=max,+vmx", "publish=80:80 publish=80:81"] {
        assert!(spec(line).check().is_err(), "{line}");
    }
    VmSpec { ssh_keys: vec!["x".to_owned()], ..VmSpec::default() }.check().unwrap_err();
}

#[test]
fn set_has_the_same_effect_as_new() {
    let settable: Vec<String> = TABLE.docs().into_iter().filter(|doc| doc.is_settable).map(|doc| doc.name).collect();
    for attrs in TABLE.samples().iter().filter(|attrs| settable.contains(&attrs[0].key)) {
        let (mut spec, mut changes) = (VmSpec::default(), SpecChanges::default());
        TABLE.parse(&mut spec, attrs).unwrap();
        TABLE.parse_given(&mut changes, attrs).unwrap();
        assert_eq!(VmSpec::default().with_changes(&changes), spec);
    }
}

#[test]
fn exactly_the_attributes_that_the_first_release_cannot_store_need_newer_rules() {
    for attrs in TABLE.samples() {
        let (mut spec, mut changes) = (VmSpec::default(), SpecChanges::default());
        TABLE.parse(&mut spec, &attrs).unwrap();
        TABLE.parse_given(&mut changes, &attrs).unwrap();
        // A new variant can be encoded, but that release could not decode it.
        let is_known = spec.ha != HaPolicy::Restore;
        assert_eq!(spec.since() == ENTRY_FORMAT_MIN, is_known && postcard::to_stdvec(&spec).is_ok(), "{attrs:?}");
        assert_eq!(changes.since() == ENTRY_FORMAT_MIN, is_known && postcard::to_stdvec(&changes).is_ok(), "{attrs:?}");
    }
}

#[test]
fn an_empty_value_clears_an_attribute() {
    let line = " node='' arch='' labels='' affinity='' anti-affinity='' cdrom='' publish=''";
    let before = spec("node=a arch=b labels=c affinity=d anti-affinity=e cdrom=f publish=80:80");
    assert_eq!(before.with_changes(&changes(line)), VmSpec::default());
    assert_eq!(before.with_changes(&SpecChanges::default()), before);
    assert_eq!(changes(line).to_string(), line);
    assert_eq!(spec(&line.replace("cdrom=''", "")), VmSpec::default());
    TABLE.parse(&mut VmSpec::default(), &parse_line("cdrom=''").unwrap()).unwrap_err();
}

#[test]
fn an_empty_value_removes_every_optional_attribute() {
    let (full, _) = TABLE.with_every_attribute();
    let mut refused = Vec::new();
    for name in TABLE.names_set_in(&full).filter(|name| TABLE.settable_names().as_slice().contains(name)) {
        let mut changes = SpecChanges::default();
        if changes.parse(&parse_line(&format!("{name}=")).unwrap()).is_err() {
            refused.push(name);
            continue;
        }
        let new = full.with_changes(&changes);
        let is_off = name == "tree" && new.tree == Some(TreeAccess::None);
        assert!(is_off || !TABLE.names_set_in(&new).any(|kept| kept == name), "{name}");
    }
    // `ssh-key="$(cat MISSING)"` must not lock the user out, so that one takes the word `none`.
    let expected = "image cpus memory disk restart grace ha place priority firmware ssh-key hardware mac";
    assert_eq!(refused.join(" "), expected);
}

#[test]
fn released_attributes_keep_their_order_and_json() {
    let line = format!(
        "image=debian cpus=2 memory=1G disk=8G pool=lan ip=10.0.0.7 restart=always grace=1m ha=stay node=a \
         arch=x86_64 labels=gpu,ssd affinity=b anti-affinity=c place=pack priority=7 firmware=uefi cdrom=d \
         publish=80:80 publish=53:53/udp ssh-key='{SSH_KEY}'"
    );
    assert!(spec(&line).to_string().starts_with(&line), "{}", spec(&line));
    let expected = json!({
        "image": "debian", "cpus": 2, "memory": 1_u64 << 30, "disk": 8_u64 << 30, "pool": "lan", "ip": "10.0.0.7",
        "restart": "always", "grace_ms": 60_000, "ha": "stay", "node": "a", "arch": "x86_64", "labels": ["gpu", "ssd"],
        "affinity": "b", "anti_affinity": "c", "place": "pack", "priority": 7, "firmware": "uefi", "cdrom": "d",
        "publish": ["80:80", "53:53/udp"], "ssh_keys": [SSH_KEY],
    });
    let json = spec(&line).to_json();
    for (key, value) in expected.as_object().unwrap() {
        assert_eq!(json.get(key), Some(value), "{key}");
    }
    assert_eq!(VmSpec::default().to_json()["pool"], "default");
}

#[test]
fn pending_changes_list_only_the_virtual_hardware() {
    let (current, next) = (spec("cdrom=a"), spec("cpus=2 priority=1 firmware=uefi"));
    assert_eq!(
        current.pending_changes(&next, Rules::new(crate::ENTRY_FORMAT)).as_deref(),
        Some("cpus=2 firmware=uefi cdrom=")
    );
    assert_eq!(current.pending_changes(&spec("cdrom=a priority=1"), Rules::new(crate::ENTRY_FORMAT)), None);
}

#[test]
fn windows_changes_only_the_defaults() {
    let pending = spec("tpm=no disk-bus=virtio")
        .pending_changes(&spec("os=windows tpm=no disk-bus=virtio"), Rules::new(RULES_CALLS));
    assert_eq!(pending.as_deref(), Some("display=vnc nic-model=e1000e os=windows"));
    assert!(spec("os=windows").has_tpm());
    assert_eq!(spec("os=windows").disk_bus(), DiskBus::Sata);
}

#[test]
fn a_uuid_is_checked_stored_in_lower_case_and_cleared() {
    let imported = spec("uuid=1B4E28BA-2FA1-41D2-883F-0016D3CCA427");
    assert_eq!(imported.uuid.as_deref(), Some("1b4e28ba-2fa1-41d2-883f-0016d3cca427"));
    assert_eq!(imported.with_changes(&changes("uuid=''")), VmSpec::default());
    for bad in ["1b4e28ba", "1b4e28ba-2fa1-41d2-883f-0016d3cca4,x", "00000000-0000-0000-0000-000000000000"] {
        TABLE.parse(&mut VmSpec::default(), &parse_line(&format!("uuid={bad}")).unwrap()).unwrap_err();
    }
}

#[test]
fn the_documented_default_memory_is_the_real_one() {
    let print = blixard_text::size::print;
    let (kernel, disk) = (print(VmSpec::default().memory_bytes), print(DISK_IMAGE_MEMORY_BYTES));
    let doc = TABLE.docs().into_iter().find(|doc| doc.name == "memory").unwrap();
    assert_eq!(doc.default, Some(format!("{kernel}, or {disk} with a disk or container image")));
}

#[test]
fn the_documented_health_defaults_are_the_real_ones() {
    let docs = TABLE.docs().into_iter().filter(|doc| doc.name.starts_with("check-") || doc.name == "on-unhealthy");
    // Its default is no constant.
    let docs = docs.filter(|doc| doc.name != "check-host");
    let words: Vec<String> = docs.map(|doc| format!("{}={}", doc.name, doc.default.unwrap())).collect();
    assert_eq!(words.len(), 6);
    assert_eq!(spec(&words.join(" ")).health_policy(), VmSpec::default().health_policy());
}

#[test]
fn a_default_that_is_written_out_needs_no_restart() {
    let current = spec("hardware=latest");
    let mut checked = 0;
    for doc in VmSpec::ATTRIBUTES.docs() {
        let Some(default) = doc.default.filter(|default| !default.contains(' ')) else { continue };
        let next = VmSpec { hardware: current.hardware, ..spec(&format!("{}={default}", doc.name)) };
        assert_eq!(current.pending_changes(&next, Rules::new(crate::ENTRY_FORMAT)), None);
        assert_eq!(next.pending_changes(&current, Rules::new(crate::ENTRY_FORMAT)), None);
        checked += 1;
    }
    assert!(checked > 20);
    assert!(spec("cpus=1").pending_changes(&spec("tpm=no"), Rules::new(crate::rules::RULES_VOLUMES)).is_some());
}
