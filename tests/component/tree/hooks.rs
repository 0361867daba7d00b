//! The files of `/hooks`: bad input, and who sees a URL. No sender runs here.

use super::harness::{Cluster, read_all};
use blixard::fs::tree::OpenMode;
use blixard::text::Code;

const READ: OpenMode = OpenMode { read: true, write: false, truncate: false, append: false, nonblock: true };

#[tokio::test]
async fn bad_attributes_are_refused_with_what_is_allowed() {
    let cluster = Cluster::new().await;
    cluster.write("hooks/new", "url=https://chat.example/ name=chat").await.unwrap();
    let spec = cluster.read("hooks/1/spec").await;
    let long_url = format!("url=https://chat.example/{}", "a".repeat(2_048));
    for (attributes, code, hint) in [
        ("url=chat.example/hook", Code::Invalid, "https://HOST/PATH"),
        ("url=ftp://chat.example/", Code::Invalid, "https://HOST/PATH"),
        ("url=http://127.0.0.1/", Code::Invalid, "allow-private=yes"),
        (long_url.as_str(), Code::Invalid, "2048 bytes"),
        ("events=vm.crashed", Code::Invalid, "failed"),
        ("events=", Code::Invalid, "OBJECT.EVENT"),
        ("timeout=1h", Code::Invalid, "100ms to 1m"),
        ("attempts=0", Code::Invalid, "unlimited"),
        ("attempts=1001", Code::Invalid, "1 to 1000"),
        ("secret=missing", Code::NotFound, "blixard secret set missing"),
        ("secret=whsec_YQ", Code::Invalid, "the name of a secret"),
        ("secret=a secret=b", Code::Invalid, "only one"),
        ("event=vm.*", Code::Invalid, "did you mean 'events'?"),
    ] {
        let url = if attributes.starts_with("url=") { "" } else { "url=https://chat.example/" };
        for (path, first_word) in [("hooks/new", url), ("hooks/1/ctl", "set")] {
            let refusal = cluster.write(path, &format!("{first_word} {attributes}")).await.unwrap_err();
            assert!(refusal.code == code && refusal.message.contains(hint), "{path} {attributes}: {refusal:?}");
        }
    }
    assert!(cluster.write("hooks/new", "events=*").await.unwrap_err().message.contains("url= is missing"));
    assert_eq!(cluster.write("hooks/new", &spec).await.unwrap_err().code, Code::Exists);
    assert_eq!(cluster.read("hooks/1/spec").await, spec);

    cluster.write("hooks/new", &spec.replace("name=chat", "name=copy")).await.unwrap();
    assert_eq!(cluster.read("hooks/2/spec").await, spec.replace("name=chat", "name=copy"));
}

#[tokio::test]
async fn only_the_owner_and_admins_see_the_url() {
    let cluster = Cluster::new().await;
    cluster.write("ctl", "set private=no").await.unwrap();
    cluster.write_as(&cluster.caller(1001), "hooks/new", "url=https://chat.example/token").await.unwrap();
    for (caller, sees_url) in [(cluster.root(), true), (cluster.caller(1001), true), (cluster.caller(1002), false)] {
        for path in ["hooks/json", "hooks/1/status", "hooks/1/spec", "hooks/1/json"] {
            let handle = cluster.open(&caller, path, READ).unwrap().handle;
            let text = String::from_utf8(read_all(&*handle).await.unwrap()).unwrap();
            assert_eq!(text.contains("chat.example"), sees_url, "{}: {path}: {text}", caller.user);
        }
    }
    let log = cluster.read("log").await;
    assert!(log.contains("hooks/new url=hidden") && !log.contains("chat.example"), "{log}");
}

#[tokio::test]
async fn only_an_admin_gives_a_hook_to_another_user() {
    let cluster = Cluster::new().await;
    let owner = cluster.caller(1001);
    cluster.write_as(&owner, "hooks/new", "url=https://chat.example/").await.unwrap();
    assert_eq!(cluster.write_as(&owner, "hooks/1/ctl", "set owner=root").await.unwrap_err().code, Code::Denied);
    cluster.write("hooks/1/ctl", "set owner=root events=vm.failed").await.unwrap();
    let status = cluster.read("hooks/1/status").await;
    assert!(status.contains("owner root\n") && status.contains("events vm.failed\n"), "{status}");
}
