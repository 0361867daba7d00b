//! Round trips of exact copies.

use super::pack::{Format, Source};
use super::*;
use std::cell::RefCell;
use std::fs;
use std::path::Path;
use std::process::Command;

const TREE: &str = r"mkdir -p site/up/empty; cd site; echo page >index; ln index up/same; ln -s .//up/../index link
    ln -s $(printf 'far/%.0s' $(seq 40))x long; mkfifo pipe; echo long >$(printf 'n%.0s' $(seq 200))
    echo odd >$(printf 'caf\351'); truncate -s 300M sparse; echo data | dd of=sparse bs=1M seek=7 conv=notrunc status=none
    chmod 2775 up; chmod 4755 index; touch -h -d '2001-02-03 04:05:06.789' index link up .";

fn shell(dir: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn listing(dir: &Path) -> String {
    shell(dir, r"find . -printf '%p %y %m %U:%G %n %T@ %l\n' -type f -printf '%p %s %k\n' | LC_ALL=C sort")
}

fn archive(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    Source::new(path, Format::Exact, &|warning| panic!("{warning}")).pack(&mut bytes).unwrap();
    bytes
}

/// Returns the warnings.
fn install(archive: &[u8], target: &Path, attributes: Attributes) -> std::io::Result<Vec<String>> {
    let warnings = RefCell::new(Vec::new());
    let staging = Staging::create(target.to_owned())?;
    fs::create_dir(staging.tree())?;
    let unpacked = unpack(archive, &staging.tree(), attributes, &|warning| warnings.borrow_mut().push(warning))?;
    staging.install(unpacked, attributes)?;
    Ok(warnings.take())
}

#[test]
fn an_exact_copy_equals_its_source_whether_the_target_exists_or_not() {
    let dir = tempfile::tempdir().unwrap();
    let (site, copy) = (dir.path().join("site"), dir.path().join("copy"));
    shell(dir.path(), TREE);
    let acl_like = b"two\nlines";
    let has_xattrs = rustix::fs::lsetxattr(site.join("index"), "user.a", acl_like, rustix::fs::XattrFlags::empty());
    let bytes = archive(&site);
    assert!(bytes.len() < 1 << 20);
    for damage in ["true", "cd copy; chmod 700 . up; rm index; echo newer >sparse"] {
        shell(dir.path(), damage);
        assert_eq!(install(&bytes, &copy, Attributes::All).unwrap(), [""; 0]);
        assert_eq!(listing(&copy), listing(&site));
        shell(dir.path(), "cmp site/sparse copy/sparse; cmp site/index copy/up/same");
    }
    let mut value = [0; 9];
    let read = rustix::fs::lgetxattr(copy.join("index"), "user.a", &mut value[..]);
    assert!(has_xattrs.is_err() || (read == Ok(9) && value == *acl_like));

    fs::write(dir.path().join("tar"), bytes).unwrap();
    shell(dir.path(), "mkdir gnu; tar -xpf tar -C gnu 2>/dev/null");
    assert_eq!(listing(&dir.path().join("gnu")), listing(&site));
}

#[test]
fn an_ordinary_copy_names_what_it_leaves_out() {
    let dir = tempfile::tempdir().unwrap();
    shell(dir.path(), TREE);
    let attributes = Attributes::Ordinary { has_owners: false };
    let warnings = install(&archive(&dir.path().join("site")), &dir.path().join("copy"), attributes).unwrap();
    assert!(warnings.iter().any(|warning| warning.contains("pipe is a special file")), "{warnings:?}");
    assert!(
        warnings.iter().any(|warning| warning.contains("sticky bit") && warning.contains("1 more")),
        "{warnings:?}"
    );
    assert_eq!(shell(dir.path(), "cd copy; stat -c %a up index; date -r index +%Y.%N"), "775\n755\n2001.789000000\n");
}

#[test]
fn a_single_file_takes_the_targets_name_and_a_cut_archive_is_incomplete() {
    let dir = tempfile::tempdir().unwrap();
    shell(dir.path(), TREE);
    let bytes = archive(&dir.path().join("site/index"));
    install(&bytes, &dir.path().join("page"), Attributes::All).unwrap();
    assert_eq!(shell(dir.path(), "cat page; stat -c %a page"), "page\n4755\n");
    assert!(install(&bytes, &dir.path().join("site"), Attributes::All).is_err());

    let bytes = archive(&dir.path().join("site"));
    for length in (0..bytes.len()).step_by(512) {
        assert!(install(&bytes[..length], &dir.path().join("cut"), Attributes::All).is_err(), "{length}");
    }
    assert_eq!(shell(dir.path(), "ls -A"), "page\nsite\n");
}

#[test]
fn an_exact_copy_inherits_no_acl_from_its_new_directory() {
    // The version, then the owner, the user 33, the group, the mask and the others, each with all permissions.
    let entries = [(1_u16, u32::MAX), (2, 33), (4, u32::MAX), (0x10, u32::MAX), (0x20, u32::MAX)];
    let entries = entries.map(|(tag, id)| [&tag.to_le_bytes()[..], &[7, 0], &id.to_le_bytes()].concat());
    let acl = [vec![2, 0, 0, 0], entries.concat()].concat();
    let dir = tempfile::tempdir().unwrap();
    shell(dir.path(), TREE);
    rustix::fs::setxattr(dir.path(), "system.posix_acl_default", &acl, rustix::fs::XattrFlags::empty()).unwrap();
    install(&archive(&dir.path().join("site")), &dir.path().join("copy"), Attributes::All).unwrap();
    for name in ["copy", "copy/index", "copy/up"] {
        let read = rustix::fs::getxattr(dir.path().join(name), "system.posix_acl_access", &mut [0; 99][..]);
        assert_eq!(read, Err(rustix::io::Errno::NODATA), "{name}");
    }
}

#[test]
fn only_abandoned_staging_directories_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let busy = Staging::create(dir.path().to_owned()).unwrap();
    let _lock = busy.remove_abandoned().unwrap();
    fs::create_dir(busy.tree()).unwrap();
    shell(dir.path(), "mkdir -p .blixard-cp.0/tree other/tree");
    Staging::create(dir.path().to_owned()).unwrap().remove_abandoned().unwrap();
    assert!(busy.tree().exists());
    drop(busy);
    assert_eq!(shell(dir.path(), "ls -A"), "other\n");
}

#[test]
fn zeros_become_holes() {
    use std::io::Write;
    let dir = tempfile::tempdir().unwrap();
    let data = [vec![0; 10_000], vec![7; 5_000], vec![0; 1 << 20]].concat();
    let mut file = SparseFile::new(fs::File::create_new(dir.path().join("file")).unwrap());
    data.chunks(3_001).for_each(|part| file.write_all(part).unwrap());
    file.flush().unwrap();
    assert!(fs::read(dir.path().join("file")).unwrap() == data);
    assert!(shell(dir.path(), "du -k file | cut -f1").trim().parse::<u32>().unwrap() < 200);
}
