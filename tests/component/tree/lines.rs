//! Files of lines: what the tree does with a line that comes in pieces, and with a text of many writes.

use super::harness::{Cluster, read_all, resolve, write};
use blixard::api::document::CONFIRM_OFFSET;
use blixard::fs::tree::{END_LINE_OFFSET, Handle, OpenMode, Tree};
use blixard::text::attrs::TEXT_BYTES_MAX;
use blixard::text::{Code, Refusal};
use bytes::Bytes;
use std::sync::Arc;

const WRITE: OpenMode = OpenMode { read: false, write: true, truncate: false, append: false, nonblock: false };
const READ_WRITE: OpenMode = OpenMode { read: true, ..WRITE };

/// Unlike [`Cluster::open`], it adds no newline to a write.
fn open(cluster: &Cluster, path: &str, mode: OpenMode) -> Arc<dyn Handle> {
    cluster.server.open(&cluster.root(), cluster.find(path).unwrap(), mode).unwrap().handle
}

async fn close(file: &dyn Handle) -> Result<(), Refusal> {
    resolve(file.write(END_LINE_OFFSET, Bytes::new())).await.map(drop)
}

async fn reply(file: &dyn Handle) -> String {
    String::from_utf8(read_all(file).await.unwrap()).unwrap()
}

/// Writes all pieces whatever their outcome, as Perl does. Returns the first errno.
async fn write_pieces(file: &dyn Handle, text: &[u8], size: usize) -> Option<Code> {
    let mut first = None;
    for piece in text.chunks(size) {
        let refused = write(file, piece).await.err().map(|refusal| refusal.code);
        assert!(first.is_none() || refused == first, "a piece after a refusal: {refused:?}");
        first = first.or(refused);
    }
    first
}

fn vm_lines(count: usize) -> String {
    (1..=count).map(|number| format!("name=w{number:05} image=tiny memory=64M\n")).collect()
}

fn vm_count(cluster: &Cluster) -> usize {
    cluster.engine.state().vms.iter().len()
}

async fn last_error(cluster: &Cluster) -> String {
    cluster.read("err").await.lines().last().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_word_of_a_line_does_nothing() {
    let cluster = Cluster::new().await;
    cluster.create_vm("name=k image=tiny memory=64M").await;
    let call = open(&cluster, "vms/k/call", READ_WRITE);
    let seq = cluster.engine.state().seq();
    for piece in ["delete", " ", "preview=yes", "\n"] {
        write(&*call, piece).await.unwrap();
    }
    assert!(reply(&*call).await.ends_with("done\n"));
    assert_eq!(cluster.engine.state().seq(), seq);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_or_a_close_ends_a_line_and_a_lost_writer_does_not() {
    let cluster = Cluster::new().await;
    let new = open(&cluster, "vms/new", READ_WRITE);
    write(&*new, "image=tiny memory=64M").await.unwrap();
    assert_eq!(vm_count(&cluster), 0);
    assert_eq!(reply(&*new).await, "1\n");

    write(&*new, "image=tiny memory=64M").await.unwrap();
    resolve(new.write(CONFIRM_OFFSET, Bytes::new())).await.unwrap();
    assert_eq!(vm_count(&cluster), 1);
    close(&*new).await.unwrap();
    assert_eq!(vm_count(&cluster), 2);

    write(&*new, "image=tiny memory=64M").await.unwrap();
    new.abort_upload();
    assert_eq!(write(&*new, " name=a\n").await.unwrap_err().code, Code::Invalid);
    close(&*new).await.unwrap();

    let errors = cluster.read("err").await.lines().count();
    write(&*new, "image=tiny memory=64M").await.unwrap();
    drop(new);
    assert_eq!((vm_count(&cluster), cluster.read("err").await.lines().count()), (2, errors + 1));
}

/// The read is sent before the rehearsal has ended, and must not make that see the line's own effect.
#[tokio::test(flavor = "multi_thread")]
async fn a_pipelined_read_ends_the_line_after_its_rehearsal() {
    let cluster = Cluster::new().await;
    let new = open(&cluster, "vms/new", READ_WRITE);
    let writing = new.write(0, "name=a image=tiny memory=64M".into());
    let (read, written) = tokio::join!(resolve(new.read(0, 100)), resolve(writing));
    assert_eq!((written.is_ok(), read.unwrap()), (true, "1\n".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_without_a_newline_gets_its_refusal_at_once_and_so_does_the_rest_of_its_line() {
    let cluster = Cluster::new().await;
    cluster.create_vm("name=k image=tiny memory=64M protect=yes").await;
    for (path, piece, rest, code) in [
        ("vms/k/ctl", "fly ", "set note=rest\n", Code::Invalid),
        ("vms/k/ctl", "set note='a ", "set note=rest\n", Code::Invalid),
        ("vms/k/ctl", "delete", "set note=rest\n", Code::Busy),
        ("vms/k/call", "delete", "set note=rest\n", Code::Busy),
        ("vms/new", "name=k image=tiny memory=64M ", "image=tiny memory=64M\n", Code::Exists),
        ("jobs/routes", "colour=red ", "-> queue=rest\n", Code::Invalid),
        ("jobs/ctl", "fly ", "explain cpus=1\n", Code::Invalid),
        ("events", "to=1 ", "from=1\n", Code::Invalid),
        ("tokens", "fly ", "issue\n", Code::Invalid),
        ("login", "fly ", "leave\n", Code::Invalid),
        ("dump", "fly ", "snapshots=k\n", Code::Invalid),
    ] {
        let (file, seq) = (open(&cluster, path, READ_WRITE), cluster.engine.state().seq());
        assert_eq!(write(&*file, piece).await.map_err(|refusal| refusal.code), Err(code), "{path}: {piece}");
        assert_eq!(write(&*file, rest).await.map_err(|refusal| refusal.code), Err(code), "{path}: {rest}");
        if path.ends_with("call") {
            assert!(reply(&*file).await.starts_with("failed EBUSY "));
        }
        let _reported = close(&*file).await;
        assert_eq!(cluster.engine.state().seq(), seq, "{path}: {piece}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sweep_of_any_size_creates_every_object_and_a_read_has_all_numbers() {
    let text = format!("# {}\n\n{}", "a header ".repeat(20), vm_lines(2_000));
    let utf_16 = Vec::from_iter(format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes));
    let numbers = String::from_iter((1..=2_000).map(|number| format!("{number}\n")));
    assert!(text.len() > TEXT_BYTES_MAX);
    for (bytes, size) in
        [(text.as_bytes(), 512), (text.trim_end().as_bytes(), 4_096), (&utf_16, 4_095), (&utf_16, 1 << 20)]
    {
        let cluster = Cluster::new().await;
        let new = open(&cluster, "vms/new", READ_WRITE);
        assert_eq!(write_pieces(&*new, bytes, size).await, None, "{size}");
        assert_eq!(reply(&*new).await, numbers, "{size}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_of_short_lines_may_exceed_one_entry_of_the_log() {
    let cluster = Cluster::new().await;
    let new = open(&cluster, "jobs/new", READ_WRITE);
    write(&*new, "cmd=a at=1h\n".repeat(4_000)).await.unwrap();
    assert_eq!((reply(&*new).await.lines().count(), cluster.read("err").await), (4_000, String::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_line_may_be_longer_than_its_writers_buffer() {
    let cluster = Cluster::new().await;
    let line = format!("cmd='echo {}' at=1h\n", "x".repeat(3_000));
    let new = open(&cluster, "jobs/new", READ_WRITE);
    assert_eq!(write_pieces(&*new, line.repeat(3).as_bytes(), 512).await, None);
    assert_eq!(reply(&*new).await, "1\n2\n3\n");
    let endless = format!("cmd='{}", "x".repeat(TEXT_BYTES_MAX));
    assert_eq!(write_pieces(&*new, endless.as_bytes(), 4_096).await, Some(Code::TooLong));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_ends_a_sweep_and_stays_the_last_error() {
    let text = vm_lines(400).replace("name=w00250", "name=w00001");
    let line_bytes = vm_lines(1).len();
    // Pieces that end within lines, with a line, and after each line.
    for (size, done) in [(4_096, 8_192 / line_bytes), (100 * line_bytes, 200), (line_bytes, 249)] {
        let cluster = Cluster::new().await;
        let new = open(&cluster, "vms/new", WRITE);
        assert_eq!(write_pieces(&*new, text.as_bytes(), size).await, Some(Code::Exists));
        close(&*new).await.unwrap();
        let error = last_error(&cluster).await;
        assert_eq!(vm_count(&cluster), done, "{error}");
        assert!(error.contains(" line 250: ") && error.contains(&format!(" 1 to {done} ")), "{error}");
        assert_eq!(cluster.read("err").await.lines().count(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_refused_write_of_a_sweep_can_be_repeated() {
    let cluster = Cluster::new().await;
    cluster.create_vm("name=b image=tiny memory=64M").await;
    let new = open(&cluster, "vms/new", WRITE);
    write(&*new, "name=a image=tiny memory=64M\nname=b ima").await.unwrap();
    assert_eq!(write(&*new, "ge=tiny memory=64M\n").await.unwrap_err().code, Code::Exists);
    cluster.write("vms/b/ctl", "set name=c\n").await.unwrap();
    write(&*new, "ge=tiny memory=64M\n").await.unwrap();
    write(&*new, "name=d image=tiny memory=64M\n").await.unwrap();
    assert_eq!(vm_count(&cluster), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn whole_verbs_on_one_open_are_independent() {
    let cluster = Cluster::new().await;
    cluster.create_vm("name=k image=tiny memory=64M").await;
    let ctl = open(&cluster, "vms/k/ctl", WRITE);
    write(&*ctl, "set note=a\nfly\n").await.unwrap_err();
    write(&*ctl, "set note=b\n").await.unwrap();
    assert!(cluster.read("vms/k/spec").await.contains("note=b"));
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_are_replaced_by_whole_lines_or_not_at_all() {
    let cluster = Cluster::new().await;
    let old = "user=ann -> queue=old\n";
    let rules = String::from_iter((0..100).map(|number| format!("user=u{number:02} -> queue=fresh\n")));
    for size in [100, 240, 1 << 20] {
        cluster.write("jobs/routes", old).await.unwrap();
        let routes = open(&cluster, "jobs/routes", WRITE);
        let faulty = rules.replace("u90 -> queue", "u90 -> color");
        assert_eq!(write_pieces(&*routes, faulty.as_bytes(), size).await, Some(Code::Invalid));
        assert_eq!(cluster.read("jobs/routes").await, old, "{size}");

        let routes = open(&cluster, "jobs/routes", WRITE);
        assert_eq!(write_pieces(&*routes, rules.trim_end().as_bytes(), size).await, None);
        close(&*routes).await.unwrap();
        assert_eq!(cluster.read("jobs/routes").await.trim_end(), rules.trim_end(), "{size}");
    }
}
