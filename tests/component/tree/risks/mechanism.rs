//! What all rules share: the preview, the acceptance of a risk, who is told what, and older rules.

use super::super::harness::{Cluster, read_all, write};
use blixard::fs::tree::{Caller, OpenMode};
use blixard::text::Code;

const ANN: u32 = 1001;
const VIC: u32 = 1002;
const CON: u32 = 1003;

/// The whole reply, also that of a refused write.
async fn reply(cluster: &Cluster, caller: &Caller, path: &str, text: &str) -> String {
    let file = cluster.open(caller, path, OpenMode { read: true, write: true, ..OpenMode::default() }).unwrap().handle;
    let _repeated_in_the_reply = write(&*file, text).await;
    String::from_utf8(read_all(&*file).await.unwrap()).unwrap()
}

async fn read_as(cluster: &Cluster, uid: u32, path: &str) -> String {
    let mode = OpenMode { read: true, nonblock: true, ..OpenMode::default() };
    let file = cluster.open(&cluster.caller(uid), path, mode).unwrap().handle;
    String::from_utf8(read_all(&*file).await.unwrap()).unwrap()
}

/// The subjects in the user's `risks`.
async fn subjects(cluster: &Cluster, uid: u32) -> Vec<String> {
    let list = read_as(cluster, uid, "risks").await;
    list.lines()
        .skip(1)
        .map(|line| line.split("  ").filter(|cell| !cell.is_empty()).nth(1).unwrap().trim().into())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_preview_changes_nothing_and_uses_up_no_key() {
    let cluster = Cluster::new().await;
    let root = cluster.root();
    cluster.create_vm("name=web image=tiny allow=22 allow=80").await;
    let before = cluster.engine.state();
    let preview = reply(&cluster, &root, "vms/web/call", "set allow=22 id=k preview=yes").await;
    assert!(preview.starts_with("loss allow= of web drops ") && preview.ends_with("\ndone\n"), "{preview}");
    for (path, line) in [
        ("vms/new", "name=db image=tiny preview=yes"),
        ("vms/web/call", "delete preview=yes"),
        ("users/ann/call", "disable preview=yes"),
        ("call", "set domain=apps.example preview=yes"),
        ("call", "snapshot preview=yes"),
        ("jobs/new", "cmd=true preview=yes"),
        ("nodes/new", "role=worker preview=yes"),
    ] {
        assert_eq!(reply(&cluster, &root, path, line).await, "done\n", "{path}: {line}");
    }
    let after = cluster.engine.state();
    assert_eq!((after.seq(), after.hash()), (before.seq(), before.hash()));

    // With a key that was used up, another verb would be refused.
    let real = reply(&cluster, &root, "vms/web/call", "set allow=22 note=other id=k").await;
    assert_eq!(real, preview.replace("loss ", "warning "));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_preview_has_the_refusal_of_the_real_write() {
    let cluster = Cluster::new().await;
    let (root, ann) = (cluster.root(), cluster.caller(ANN));
    cluster.create_vm("name=web image=tiny users=ann").await;
    for (caller, path, line) in [
        (&root, "vms/web/call", "pause"),
        (&root, "vms/web/call", "fly"),
        (&root, "vms/new", "name=web image=tiny reply=call"),
        (&ann, "vms/web/call", "delete"),
    ] {
        let errors = read_as(&cluster, caller.uid.unwrap(), "err").await;
        let preview = reply(&cluster, caller, path, &format!("{line} preview=yes")).await;
        assert!(preview.starts_with("failed "), "{preview}");
        assert_eq!(read_as(&cluster, caller.uid.unwrap(), "err").await, errors);
        assert_eq!(reply(&cluster, caller, path, line).await, preview);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistaken_preview_is_never_committed() {
    let cluster = Cluster::new().await;
    cluster.create_vm("name=web image=tiny").await;
    let seq = cluster.engine.state().seq();
    for (path, text) in [
        ("vms/web/ctl", "delete preview=yes"),
        ("vms/web/call", "delete preview=true"),
        ("vms/web/call", "delete preview"),
        ("vms/web/call", "set note=a preview=yes\ndelete"),
        ("vms/new", "image=tiny preview=1"),
        ("vms/new", r#"image=tiny "pre"view=yes"#),
    ] {
        assert_eq!(cluster.write(path, text).await.unwrap_err().code, Code::Invalid, "{text}");
    }
    assert_eq!(cluster.engine.state().seq(), seq);
}

/// A rollback stores the parts of a large state while its command is built.
#[tokio::test(flavor = "multi_thread")]
async fn a_verb_whose_preparation_stores_data_has_no_preview() {
    let cluster = Cluster::new().await;
    cluster.write("tofu/new", "name=lab").await.unwrap();
    let text = reply(&cluster, &cluster.root(), "tofu/lab/call", "rollback serial=1 preview=yes").await;
    assert!(text.starts_with("failed EOPNOTSUPP "), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_confined_user_learns_nothing_of_hidden_objects() {
    let cluster = Cluster::new().await;
    cluster.write("users/new", &format!("name=con role=operator uid={CON}")).await.unwrap();
    let con = cluster.caller(CON);
    for spec in ["name=db image=tiny node=nowhere", "name=hidden image=tiny after=db node=nowhere"] {
        cluster.write_as(&con, "vms/new", spec).await.unwrap();
    }
    let rename = "set name=other preview=yes";
    assert!(reply(&cluster, &con, "vms/db/call", rename).await.contains("hidden"));
    cluster.write("backups/new", "name=hidden dir=/backups node=alpha every=1m").await.unwrap();
    assert!(subjects(&cluster, CON).await.contains(&"plan hidden".to_owned()));

    cluster.write("users/con/ctl", "set within=vms/db").await.unwrap();
    assert_eq!(subjects(&cluster, CON).await, ["vm db"]);
    assert!(!read_as(&cluster, CON, "risks.json").await.contains("hidden"));
    for line in [rename, "delete preview=yes", "set name=other"] {
        let text = reply(&cluster, &con, "vms/1/call", line).await;
        assert!(!text.contains("hidden"), "{line}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_anonymous_caller_gets_no_list_and_no_count() {
    let cluster = Cluster::new().await;
    cluster.create_vm("name=web image=tiny node=nowhere").await;
    let read = OpenMode { read: true, ..OpenMode::default() };
    for path in ["risks", "risks.json"] {
        assert_eq!(cluster.open(&cluster.caller(4242), path, read).err().unwrap().code, Code::Denied);
    }
    assert!(!read_as(&cluster, 4242, "status").await.contains("\nrisks "));
    assert!(read_as(&cluster, VIC, "status").await.contains("\nrisks 1\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_accepted_risk_is_reported_nowhere_else() {
    let cluster = Cluster::new().await;
    let ann = cluster.caller(ANN);
    cluster.write_as(&ann, "vms/new", "name=hers image=tiny node=nowhere").await.unwrap();
    cluster.create_vm("name=web image=tiny node=nowhere").await;
    assert!(cluster.read("vms/hers/status").await.contains("\nwarning "));
    assert_eq!(subjects(&cluster, 0).await, ["vm hers", "vm web"]);

    cluster.write_as(&ann, "risks", "accept name=no-suitable-node vm=hers").await.unwrap();
    assert_eq!(subjects(&cluster, 0).await, ["vm web"]);
    assert!(!cluster.read("vms/hers/status").await.contains("\nwarning "));
    assert!(cluster.read("status").await.contains("\nrisks 1\n"));
    assert!(cluster.read("metrics").await.contains("blixard_cluster_risks{name=\"no-suitable-node\"} 1\n"));
    assert!(cluster.read("risks.json").await.contains("\"accepted\":true"));
    assert_eq!(reply(&cluster, &ann, "vms/hers/call", "set node=elsewhere").await, "done\n");

    cluster.write("risks", "accept name=no-suitable-node").await.unwrap();
    assert_eq!(reply(&cluster, &ann, "vms/new", "image=tiny node=nowhere reply=call").await, "created vms/3\ndone\n");
    assert!(subjects(&cluster, 0).await.is_empty());
    cluster.write("risks", "unaccept name=no-suitable-node\nunaccept name=no-suitable-node vm=1").await.unwrap();
    assert_eq!(subjects(&cluster, 0).await, ["vm hers", "vm web", "vm 3"]);

    cluster.write("vms/web/ctl", "delete").await.unwrap();
    assert_eq!(subjects(&cluster, 0).await, ["vm hers", "vm 3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_acceptance_says_what_would_be_right() {
    let cluster = Cluster::new().await;
    cluster.create_vm("name=web image=tiny node=nowhere").await;
    for (uid, line, code, part) in [
        (0, "accept", Code::Invalid, "name="),
        (0, "accept name=no-suitable-nod", Code::Invalid, "no-suitable-node"),
        (0, "accept name=no-suitable-node plan=web", Code::Invalid, "give vm="),
        (0, "accept name=not-private vm=web", Code::Invalid, "leave it out"),
        (0, "accept name=no-suitable-node vm=other", Code::NotFound, "other"),
        (ANN, "accept name=no-suitable-node vm=web", Code::Denied, "no permission"),
        (ANN, "accept name=no-suitable-node", Code::Denied, "no permission"),
        (VIC, "accept name=no-suitable-node vm=web", Code::Denied, "no permission"),
    ] {
        let refusal = cluster.write_as(&cluster.caller(uid), "risks", line).await.unwrap_err();
        assert!(refusal.code == code && refusal.message.contains(part), "{line}: {refusal:?}");
    }
    assert_eq!(subjects(&cluster, 0).await, ["vm web"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reply_says_each_thing_once() {
    let cluster = Cluster::new().await;
    let root = cluster.root();
    cluster.create_vm("name=web image=tiny allow=22 allow=80").await;
    let preview = reply(&cluster, &root, "vms/web/call", "set allow=22 preview=yes").await;
    let real = reply(&cluster, &root, "vms/web/call", "set allow=22").await;
    assert_eq!((real.lines().count(), &real), (2, &preview.replace("loss ", "warning ")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_reads_the_reply_to_the_write_that_ends_their_rights() {
    let cluster = Cluster::new().await;
    cluster.write("users/ann/ctl", "set role=admin").await.unwrap();
    assert_eq!(reply(&cluster, &cluster.caller(ANN), "users/ann/call", "disable").await, "done\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_table_of_verbs_has_a_call() {
    let files = blixard::fs::reference::files();
    for ctl in files.iter().filter(|file| file.name == "ctl" && !file.verbs.is_empty()) {
        let has_call = files.iter().any(|file| file.directory == ctl.directory && file.name == "call");
        assert!(has_call, "{}", ctl.directory);
    }
}
