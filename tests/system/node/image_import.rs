//! Importing disk images on one node: every source and format, and bad input.

use super::fixture::{Node, images, simulated};
use crate::support::wait::wait_for;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const IPXE: &str = "/usr/lib/ipxe/ipxe.iso";
/// Makes `$F/a.raw`, a sparse disk with data in two places and a hole at its end, and `$F/a.qcow2` from it.
const MAKE_DISK: &str = "truncate -s 8M $F/a.raw
    for at in 0 3; do head -c 300K /dev/urandom | dd of=$F/a.raw bs=1M seek=$at conv=notrunc status=none; done
    qemu-img convert -f raw -O qcow2 $F/a.raw $F/a.qcow2";

fn output(node: &Node, script: &str) -> (bool, String, String) {
    let script = format!("set -euo pipefail\n{script}");
    let output = node.shell_with("bash", &script, &[("F", node.dir().to_str().unwrap())]);
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.success(), text(output.stdout), text(output.stderr))
}

/// Runs a script in the tree, with `$F` as a directory for files, and returns its stdout.
#[track_caller]
fn run(node: &Node, script: &str) -> String {
    let (success, stdout, stderr) = output(node, script);
    assert!(success, "{script}\n{stdout}{stderr}\n{}", node.log_text());
    stdout.trim().to_owned()
}

#[track_caller]
fn assert_refused(node: &Node, script: &str, message: &str) {
    let (success, _, stderr) = output(node, script);
    assert!(!success && stderr.contains(message), "{script}\nexpected {message:?}, got: {stderr}");
}

fn node_with_disk() -> Node {
    let node = simulated();
    run(&node, MAKE_DISK);
    node
}

fn status(node: &Node, image: &str, key: &str) -> String {
    node.value(&format!("images/{image}/status"), key).unwrap_or_default()
}

#[track_caller]
fn await_empty_store(node: &Node) {
    wait_for("an empty blob store", || run(node, "find $F/data/blobs -ignore_readdir_race -type f").is_empty());
}

#[track_caller]
fn assert_failed(node: &Node, image: &str, message: &str) {
    assert_eq!(node.read(&format!("images/{image}/wait")), "failed\n");
    let error = status(node, image, "error");
    assert!(error.contains(message), "{error}");
}

/// Opens `data` of a new image and waits until the node has stored some of it.
fn start_upload(node: &Node, name: &str) -> std::fs::File {
    node.write("images/new", &format!("name={name}\n")).unwrap();
    let mut data = std::fs::File::options().write(true).open(node.mount().join(format!("images/{name}/data"))).unwrap();
    data.write_all(&[0xfa; 1 << 20]).unwrap();
    wait_for("the first write", || status(node, name, "received") == "1048576");
    data
}

/// Serves a directory on loopback for the rest of the test, and returns its URL.
fn serve(root: &Path) -> String {
    let (listener, root) = (TcpListener::bind("127.0.0.1:0").unwrap(), root.to_owned());
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let mut broken = std::collections::BTreeMap::new();
        for mut client in listener.incoming().flatten() {
            let lines = BufReader::new(&client).lines().map_while(Result::ok);
            let request: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let path = request[0].split([' ', '?']).nth(1).unwrap();
            let (head, body) = match (path, std::fs::read(root.join(&path[1..]))) {
                ("/moved", _) => ("302 Found\r\nLocation: /a.qcow2".to_owned(), Vec::new()),
                ("/loop", _) => ("302 Found\r\nLocation: /loop".to_owned(), Vec::new()),
                ("/busy" | "/resume" | "/restart" | "/changed", _) => {
                    let attempt = *broken.entry(path.to_owned()).and_modify(|count| *count += 1).or_insert(1);
                    unreliable(path, attempt, &request, std::fs::read(root.join("a.raw")).unwrap())
                }
                (_, Ok(file)) => (format!("200 OK\r\nContent-Length: {}", file.len()), file),
                (_, Err(_)) => ("404 Not Found".to_owned(), b"<html>not found</html>".to_vec()),
            };
            let head = format!("HTTP/1.1 {head}\r\nConnection: close\r\n\r\n");
            let _client_may_hang_up = client.write_all(&[head.as_bytes(), &body].concat());
        }
    });
    url
}

/// The head and body of a response that fails at the first attempt. Only `/resume` takes a range, and requires it.
fn unreliable(path: &str, attempt: u32, request: &[String], mut file: Vec<u8>) -> (String, Vec<u8>) {
    let whole = format!("200 OK\r\nETag: \"a\"\r\nContent-Length: {}", file.len());
    match (path, attempt) {
        ("/busy", 1) => return ("503 Service Unavailable".to_owned(), Vec::new()),
        (_, 1) => file.truncate(100_000),
        ("/changed", _) => file[0] ^= 1,
        ("/resume", _) => {
            let range = request.iter().find_map(|line| line.strip_prefix("range: bytes=")).unwrap();
            let head = format!("206 Partial Content\r\nContent-Range: bytes {range}{}/*", file.len() - 1);
            return (head, file.split_off(range.trim_end_matches('-').parse().unwrap()));
        }
        _ => {}
    }
    (whole, file)
}

#[test]
fn qcow2_raw_and_iso_are_stored_unchanged_until_deleted() {
    let mut node = node_with_disk();
    run(&node, "qemu-img convert -c -f raw -O qcow2 $F/a.raw $F/c.qcow2");
    let files =
        [("q", "$F/a.qcow2", "qcow2"), ("c", "$F/c.qcow2", "qcow2"), ("r", "$F/a.raw", "raw"), ("i", IPXE, "iso")];
    for (name, file, format) in files {
        let sha256 = run(&node, &format!("sha256sum <{file} | cut -c-64"));
        assert_eq!(run(&node, &format!("blixard image import {name} {file} sha256={sha256}")), "ready");
        assert_eq!((status(&node, name, "format"), status(&node, name, "sha256")), (format.to_owned(), sha256.clone()));
        run(&node, &format!("cmp {file} $F/data/blobs/{sha256}; cmp {file} images/{name}/data"));
    }
    assert_eq!(status(&node, "q", "virtual-size"), "8M");
    let kib = run(&node, &format!("du -k $F/data/blobs/{} | cut -f1", status(&node, "r", "sha256")));
    assert!(kib.parse::<u64>().unwrap() < 1_024, "the raw disk takes {kib} KiB");

    node.stop();
    node.start();
    assert_eq!(run(&node, "blixard image ls | grep -c ' ready '"), "5", "a scan for kernel images forgets none");
    assert_refused(&node, "blixard image import q $F/a.raw", "exists already");
    assert_refused(&node, "blixard image import tiny $F/a.raw", "exists already");
    assert_refused(&node, "blixard run true image=q", "jobs boot only kernel images");
    let vm = node.new_vm("image=q").unwrap();
    assert_refused(&node, "blixard image rm q", "uses it");
    node.delete(vm);
    run(&node, "blixard image rm q c r i");
    await_empty_store(&node);
}

#[test]
fn cp_and_a_pipe_import_the_same_bytes() {
    let node = node_with_disk();
    let script = "echo name=copied >images/new; cp $F/a.raw images/copied/data; cat images/copied/wait
        cat $F/a.raw | blixard image import piped - firmware=uefi
        blixard image rm copied; cmp $F/a.raw images/piped/data";
    assert_eq!(run(&node, script), "ready\nready");
    assert_eq!(status(&node, "piped", "firmware"), "uefi");
    assert_refused(&node, "cp $F/a.raw images/piped/data", "busy");
}

#[test]
fn compressed_and_foreign_formats_are_unpacked() {
    let node = node_with_disk();
    let cases = [
        ("gz", "gzip -1 <$F/a.raw >$F/in", "raw"),
        ("xz", "xz -0 <$F/a.qcow2 >$F/in", "qcow2"),
        ("vmdk", "qemu-img convert -f raw -O vmdk -o subformat=streamOptimized $F/a.raw $F/in", "qcow2"),
        ("trailer", "{ gzip -1 <a.raw; echo '# signature'; } >in", "raw"),
        ("bz2", "bzip2 -1 <a.raw >in", "raw"),
        ("lzma", "xz -0 --format=lzma <a.raw >in", "raw"),
        ("lz4", "lz4 -c <a.raw >in", "raw"),
        ("lzo", "lzop <a.raw >in", "raw"),
        ("pzstd", "pzstd -c <a.raw >in", "raw"),
        ("long", "cat a.raw | zstd --long=30 >in", "raw"),
        ("sparse", "echo notes >README; tar --format=oldgnu -SJcf in README ./a.raw", "raw"),
        ("zip", "cp a.qcow2 './-Büro [1].qcow2'; LC_ALL=C.UTF-8 bsdtar --format zip -cf in -- README -B*", "qcow2"),
        ("seven", "cp a.raw disk; bsdtar --format 7zip -cf in disk", "raw"),
        ("ova", "qemu-img convert -O vmdk a.raw d.vmdk; gzip d.vmdk; tar -cf in README d.vmdk.gz", "qcow2"),
        ("flat", "qemu-img convert -O vmdk -o subformat=monolithicFlat a.raw f.vmdk; tar -cf in f*.vmdk", "raw"),
        ("vhd", "qemu-img convert -O vpc -o force_size a.raw in", "qcow2"),
        ("fixed", "qemu-img convert -O vpc -o force_size,subformat=fixed a.raw in", "qcow2"),
        ("qed", "qemu-img convert -O qed a.raw in", "qcow2"),
        ("parallels", "qemu-img convert -O parallels a.raw in", "qcow2"),
        ("vdi", "qemu-img convert -f raw -O vdi $F/a.raw $F/in", "qcow2"),
        ("vhdx-zstd", "qemu-img convert -f raw -O vhdx $F/a.raw $F/x; zstd <$F/x >$F/in", "qcow2"),
    ];
    for (name, make, format) in cases {
        run(&node, &format!("cd $F; rm -f in; {make}; blixard image import {name} $F/in"));
        assert_eq!(status(&node, name, "format"), format);
        assert_eq!(status(&node, name, "virtual-size"), "8M", "{name}");
        let blob = format!("$F/data/blobs/{}", status(&node, name, "sha256"));
        run(&node, &format!("qemu-img compare -f raw -F {format} $F/a.raw {blob}"));
    }
    let import = "blixard image import two $F/in sha512=$(sha512sum <$F/in | cut -c-128)";
    run(&node, &format!("tar -C $F -czf $F/in a.raw a.qcow2; {import} member=a.qcow2; cmp $F/a.qcow2 images/two/data"));
    assert_eq!(run(&node, "ls $F/data/blobs/tmp"), "");
}

#[test]
fn bad_files_are_refused_and_leave_nothing() {
    let node = node_with_disk();
    let cut = |format: &str| format!("qemu-img convert -f raw -O {format} $F/a.raw $F/in; truncate -s -30000 $F/in");
    let cases = [
        (cut("qcow2"), "qcow2 image is truncated"),
        (cut("vpc"), "vhd image is truncated"),
        (cut("qed"), "qed image is truncated"),
        (cut("parallels"), "parallels image is truncated"),
        (cut("vhdx"), "invalid image"),
        (cut("vmdk -o subformat=streamOptimized") + "; truncate -s -60000 $F/in", "vmdk image is truncated"),
        ("mke2fs -q $F/in 8M; truncate -s 4M $F/in".to_owned(), "raw image is truncated"),
        ("printf 'VMA\\0' >$F/x; truncate -s 1M $F/x; zstd <$F/x >$F/in".to_owned(), "Proxmox backup"),
        ("tar -C / -cf $F/in etc/passwd".to_owned(), "root file system"),
        ("tar -C $F -cf $F/in a.raw; truncate -s 4M $F/in".to_owned(), "Truncated"),
        ("cd $F; qemu-img create -qf vmdk -o subformat=twoGbMaxExtentSparse s 3G; mv s-s001 in".to_owned(), "one part"),
        (cut("qcow2 -c"), "qcow2 image is truncated"),
        (cut("vmdk"), "vmdk image is truncated"),
        (cut("vdi"), "vdi image is truncated"),
        (format!("head -c 100K {IPXE} >$F/in"), "ISO image is truncated"),
        ("head -c 5000 $F/a.raw >$F/in".to_owned(), "not whole sectors"),
        ("gzip -1 <$F/a.raw >$F/in; truncate -s -100K $F/in".to_owned(), "unexpected end of file"),
        ("gzip -1 <$F/a.raw | zstd | zstd | zstd | zstd >$F/in".to_owned(), "packed more than 4 times"),
        ("echo '<!DOCTYPE html><h1>404</h1>' >$F/in".to_owned(), "HTML"),
        (": >$F/in".to_owned(), "empty"),
        ("tar -C $F -cf $F/in a.qcow2 a.raw".to_owned(), "member=: a.qcow2, a.raw"),
        ("qemu-img create -q -f qcow2 -b $F/a.raw -F raw $F/in".to_owned(), "backing file"),
        ("qemu-img create -q -f qcow2 -o data_file=$F/x $F/in 1M".to_owned(), "external data file"),
        ("qemu-img create -q -f vmdk -o subformat=monolithicFlat $F/in 1M".to_owned(), "names other files"),
        ("qemu-img create -q -f vmdk $F/p 1M; qemu-img create -q -f vmdk -b $F/p -F vmdk $F/in".to_owned(), "backing"),
        ("truncate -s 1G $F/zeros; zstd -1 <$F/zeros >$F/in".to_owned(), "compression bomb"),
    ];
    for (make, message) in cases {
        run(&node, &format!("rm -f $F/in; {make}"));
        assert_refused(&node, "blixard image import bad $F/in", message);
        assert!(!node.mount().join("images/bad").exists());
    }
    assert_refused(&node, &format!("blixard image import bad $F/a.raw sha256={}", "0".repeat(64)), "was expected");
    assert_refused(&node, &format!("blixard image import bad $F/a.raw sha512={}", "0".repeat(128)), "but sha512= has");
    assert_refused(&node, "tar -C $F -c a.raw | blixard image import bad - member=b.raw", "no archive has the file");
    assert_refused(&node, "blixard image import bad $F/a.raw sha256=abc", "64 hexadecimal digits");
    assert_refused(&node, "blixard image import bad $F/a.raw size=1M", "exceeds size=");
    assert_refused(&node, "blixard image import bad $F/missing", "No such file");
    await_empty_store(&node);
}

#[test]
fn interrupted_upload_fails_and_its_name_is_reusable() {
    let node = node_with_disk();
    run(&node, "echo name=a size=8M >images/new; ! head -c 4M $F/a.raw >images/a/data");
    assert_failed(&node, "a", "truncated: 4194304 of 8388608 bytes");
    assert_refused(&node, "blixard new vms image=a", "it has failed");

    let mut client = Command::new(env!("CARGO_BIN_EXE_blixard"));
    let mut client =
        client.args(["--at", &node.dial(), "image", "import", "a", "-"]).stdin(Stdio::piped()).spawn().unwrap();
    client.stdin.as_mut().unwrap().write_all(&vec![0xfa; 2 << 20]).unwrap();
    wait_for("the first write", || !matches!(&*status(&node, "a", "received"), "" | "0"));
    assert_refused(&node, "blixard image import a $F/a.raw", "is being imported");
    assert_refused(&node, "cp $F/a.raw images/a/data", "busy");
    assert_refused(&node, "blixard new vms image=a", "busy importing");
    client.kill().unwrap();
    client.wait().unwrap();
    assert_failed(&node, "a", "interrupted");
    await_empty_store(&node);
    run(&node, "blixard image import a $F/a.raw");
}

#[test]
fn import_is_aborted_by_deletion_or_daemon_exit() {
    let mut node = simulated();
    let mut data = start_upload(&node, "a");
    run(&node, "blixard image rm a");
    await_empty_store(&node);
    data.write_all(&[1]).unwrap_err();
    drop(data);
    for end in [Node::kill, Node::stop] {
        let data = start_upload(&node, "a");
        end(&mut node);
        drop(data);
        node.start();
        assert_failed(&node, "a", "import");
        await_empty_store(&node);
    }
}

#[test]
fn a_lost_image_comes_back_only_with_the_same_bytes() {
    let mut node = node_with_disk();
    run(&node, "blixard image import a $F/a.raw; blixard new vms name=web image=a");
    let blob = node.data().join("blobs").join(status(&node, "a", "sha256"));
    let lose = |node: &mut Node| {
        node.stop();
        std::fs::remove_file(&blob).unwrap();
        node.start();
        wait_for("the loss", || status(node, "a", "error").contains("no node has a copy"));
    };
    lose(&mut node);
    assert_refused(&node, "blixard image import a $F/a.qcow2", "is pinned to");
    run(&node, "blixard image import a $F/a.raw");
    lose(&mut node);
    node.stop();
    std::fs::copy(node.dir().join("a.raw"), &blob).unwrap();
    node.start();
    wait_for("the file that was put back", || status(&node, "a", "state") == "ready");
    assert_eq!(run(&node, "echo start >vms/web/ctl; cat vms/web/wait"), "running");
}

/// A tmpfs that is unmounted when it is dropped.
struct SmallDisk(PathBuf);

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(&self.0, rustix::mount::UnmountFlags::DETACH);
    }
}

#[test]
fn import_leaves_disk_space_for_the_log() {
    let mut node = Node::unstarted(&["--hypervisor", "simulated", "--images", images().to_str().unwrap()]);
    let bytes = blixard::engine::storage::blobs::RESERVE_BYTES + (100 << 20);
    std::fs::create_dir(node.data()).unwrap();
    let mut mount = Command::new("mount");
    assert!(
        mount
            .args(["-t", "tmpfs", "-o", &format!("size={bytes},mode=700"), "data"])
            .arg(node.data())
            .status()
            .unwrap()
            .success()
    );
    let _disk = SmallDisk(node.data());
    node.start();
    assert_refused(&node, "blixard image import large /dev/urandom", "no space left for the image");
    await_empty_store(&node);
    run(&node, &format!("blixard image import small {IPXE}"));
    node.stop();
}

#[test]
fn a_url_is_downloaded_by_the_node() {
    let node = node_with_disk();
    let url = serve(node.dir());
    run(&node, &format!("blixard image import a '{url}/moved?token=secret'; cmp $F/a.qcow2 images/a/data"));
    assert_eq!(status(&node, "a", "source"), format!("url={url}/moved"));
    for path in ["busy", "resume", "restart"] {
        run(&node, &format!("blixard image import b {url}/{path}; cmp $F/a.raw images/b/data; blixard image rm b"));
    }
    for (path, message) in [("missing", "404 Not Found"), ("loop", "redirects"), ("changed", "changed on the server")] {
        assert_refused(&node, &format!("blixard image import bad {url}/{path}"), message);
    }
    run(&node, "blixard image rm a");
    await_empty_store(&node);
}

#[test]
fn the_catalogue_verifies_the_checksum_file_of_a_mirror() {
    let node = node_with_disk();
    let import = format!("blixard image import debian-12 mirror={}", serve(node.dir()));
    let script = "mkdir -p $F/bookworm/latest; cd $F/bookworm/latest; file=debian-12-genericcloud-amd64.qcow2
        cp $F/a.qcow2 $file; sha512sum $file >SHA512SUMS";
    run(&node, script);
    run(&node, &format!("{import}; cmp $F/a.qcow2 images/debian-12/data; blixard image rm debian-12"));
    run(&node, "cp $F/a.raw $F/bookworm/latest/*.qcow2");
    assert_refused(&node, &import, "but the checksum file has");
    run(&node, "echo '<html>' >$F/bookworm/latest/SHA512SUMS");
    assert_refused(&node, &import, "does not list");
    assert_refused(&node, "blixard image import no-such-system", "debian-12, ");
    await_empty_store(&node);
}

#[test]
fn an_admin_extends_the_catalogue() {
    let mut node = node_with_disk();
    let url = serve(node.dir());
    for released in ["debian-12", "debian-13", "ubuntu-24.04", "fedora-43", "alpine-3.22"] {
        assert_refused(&node, &format!("blixard image import {released} mirror={url}"), "404 Not Found");
    }
    run(&node, "cd $F; sha256sum ./a.* >SUMS");
    node.write("catalogue/ctl", &format!("add name=ours url={url}/a.raw?key checksums={url}/SUMS firmware=uefi"))
        .unwrap();
    node.stop();
    node.start();
    assert_eq!(run(&node, "grep ^ours catalogue/list | xargs"), format!("ours added uefi {url}/a.raw {url}/SUMS"));
    run(&node, "blixard image import ours; cmp $F/a.raw images/ours/data; echo remove name=ours >catalogue/ctl");
    assert_eq!(status(&node, "ours", "firmware"), "uefi");
    assert!(!node.read("catalogue/list").contains("ours"));
}

#[test]
fn a_file_in_the_images_directory_gets_a_warning_and_stays() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("stray.iso");
    std::fs::copy(IPXE, &file).unwrap();
    let node = Node::with_args(&["--hypervisor", "simulated", "--images", directory.path().to_str().unwrap()]);
    assert!(run(&node, "grep ^warning nodes/*/status").contains("stray.iso is ignored"));
    run(&node, &format!("blixard image import stray {}; blixard image rm stray", file.display()));
    assert!(file.exists());
}
