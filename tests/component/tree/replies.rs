//! The queued replies of `call`, and of `new` with `reply=call`.

use super::harness::{Cluster, blocks, read_all, read_next, write};
use super::http::{Fixture, status, with_body};
use blixard::fs::http::Limits;
use blixard::fs::tree::Handle;

/// Writes each line on its own, and returns the first two words of each line of the replies.
async fn replies(file: &dyn Handle, lines: &[&str]) -> Vec<String> {
    for line in lines {
        let _repeated_in_the_reply = write(file, line).await;
    }
    let text = String::from_utf8(read_all(file).await.unwrap()).unwrap();
    text.lines().map(|line| Vec::from_iter(line.split(' ').take(2)).join(" ")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_refusal_is_reported_once_and_in_order() {
    let cluster = Cluster::new().await;
    cluster.create_vm("image=tiny").await;
    let call = &*cluster.open_rw("vms/1/call");
    assert_eq!(replies(call, &["stop", "fly", "stop"]).await, ["done", "refused EINVAL", "done"]);
    assert_eq!(replies(call, &["fly", "stop version=99"]).await, ["refused EINVAL", "failed ESTALE"]);
    assert_eq!(replies(call, &["stop"]).await, ["done"]);
    assert_eq!(replies(call, &["fly"; 300]).await.len(), 256);
    assert_eq!(replies(call, &["stop"; 257]).await[255..], ["done", "failed EBUSY"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_gives_the_path_of_each_kind() {
    let cluster = Cluster::new().await;
    for (path, attributes) in [
        ("vms/1", "name=a image=tiny"),
        ("jobs/1", "cmd=true id=k"),
        ("jobs/1", "cmd=true id=k"),
        ("jobs/queues/a", "name=a"),
        ("hooks/1", "url=https://chat.example/"),
        ("hostdevs/a", "name=a node=alpha usb=10c4:ea60"),
        ("images/a", "name=a users=none"),
        ("ipam/a", "name=a network=10.50.0.0/24"),
        ("backups/a", "name=a dir=/backups every=daily verify-every=weekly"),
        ("secrets/a", "name=a"),
        ("tofu/a", "name=a"),
        ("users/a", "name=a"),
    ] {
        let new = cluster.open_rw(&format!("{}/new", path.rsplit_once('/').unwrap().0));
        let created = format!("created {path}");
        assert_eq!(replies(&*new, &[&format!("{attributes} reply=call")]).await, [&created, "done"]);
        cluster.find(path).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_gives_numbers_until_a_write_asks_for_more() {
    let cluster = Cluster::new().await;
    let new = &*cluster.open_rw("vms/new");
    assert_eq!(replies(new, &["image=tiny", "image=tiny note='a reply=call b'"]).await, ["2"]);
    assert!(write(new, "image=tiny reply=cal").await.unwrap_err().message.contains("use reply=call"));
    assert_eq!(replies(new, &["reply=call note='unclosed"]).await, ["failed EINVAL"]);
    assert_eq!(replies(new, &["image=tiny\nimage=tiny"]).await, ["created vms/3", "created vms/4", "done"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_waits_for_a_volume_and_a_download() {
    let cluster = Cluster::new().await;
    for (kind, attributes) in [("volumes", "size=8M"), ("images", "url=http://127.0.0.1/a")] {
        let new = &*cluster.open_rw(&format!("{kind}/new"));
        write(new, format!("name=a {attributes} reply=call")).await.unwrap();
        assert_eq!(read_next(new).await, format!("created {kind}/a\n"));
        assert!(blocks(new.read(0, 100)));
        cluster.write(&format!("{kind}/a/ctl"), "delete").await.unwrap();
        assert_eq!(replies(new, &[]).await, ["failed ENOENT"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_over_http_has_its_outcome_line() {
    let http = Fixture::new(Limits::default()).await;
    for (path, line, expected, start) in [
        ("vms/new", "name=a image=tiny reply=call", "200", "created vms/1\ndone\n"),
        ("vms/new", "name=a image=tiny reply=call", "409", "failed EEXIST "),
        ("vms/new", "fly=1", "400", "invalid "),
        ("vms/a/call", "fly", "400", "failed EINVAL invalid verb"),
        ("vms/b/call", "stop", "404", "failed ENOENT "),
    ] {
        let response = http.exchange(&format!("POST /tree/{path}"), &with_body(line)).await;
        assert!(status(&response) == expected && response.contains(&format!("\r\n\r\n{start}")), "{response}");
    }
}
