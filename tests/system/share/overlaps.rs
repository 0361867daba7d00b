//! Several shares in one file system, which can have the same files.

use super::fixture::{Mounted, Setup, shell, simulate_old_kernel};
use crate::support::wait::wait_for;
use blixard::share::protocol::Notice;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The whole directory as `a`, and its subdirectory as `b`.
fn two_shares(setup: &Setup) -> [Mounted; 2] {
    shell(&setup.host(), "mkdir -p d; echo kept >d/f");
    let outer = setup.mount("a");
    shell(&outer.guest, "stat d/f");
    let inner = setup.mount_part("d", "b");
    inner.await_in(&outer);
    [outer, inner]
}

fn top(share: &Mounted) -> &Path {
    share.guest.parent().unwrap()
}

#[test]
fn no_program_puts_a_file_onto_itself_through_a_second_share() {
    let [outer, inner] = two_shares(&Setup::new());
    // Like Node's fs.cp, it removes the destination before it opens the source.
    let remove_first = "python3 -c 'import os, shutil
os.path.samefile(\"a/d/f\", \"b/f\") or (os.unlink(\"b/f\"), shutil.copy(\"a/d/f\", \"b/f\"))'";
    for command in [
        remove_first,
        "[ a/d -ef b ] || { rm -rf b/*; cp -a a/d/. b; }",
        "[ a/d/f -ef b/f ] || { mv b/f b/old; rm b/old; }",
        "ln -sf $PWD/a/d/f b/f",
        "busybox mv a/d/f b",
        "busybox sh -c 'mv b/f a/d/f; :'",
        "busybox cp a/d/f b",
        "rsync -a --remove-source-files a/d/ b/",
        "ln a/d/f a/hard; cp a/hard b/f",
        "cp a/d/f b",
        "cp -r --remove-destination a/d/. b",
        "mv b/f a/d",
        "cd a/d; install f ../../b",
        "python3 -c 'import shutil; shutil.move(\"a/d/f\", \"b/f\")'",
    ] {
        assert_eq!(shell(top(&outer), &format!("({command}) >&2 || true; cat host/d/f")), "kept", "{command}");
        inner.await_in(&outer);
    }
}

#[test]
fn an_old_kernel_also_sees_one_file_at_both_paths() {
    simulate_old_kernel();
    no_program_puts_a_file_onto_itself_through_a_second_share();
    each_share_keeps_its_options_and_ends_alone();
    nested_shares_return_in_any_order_and_the_outer_one_takes_no_writes_for_the_inner();
}

#[test]
fn an_old_kernel_mounts_a_share_in_the_namespace_of_a_command() {
    simulate_old_kernel();
    let mut setup = Setup::new();
    setup.has_namespaces = true;
    setup.options.mount.is_private = true;
    let command = || {
        let [outer, _inner] = two_shares(&setup);
        shell(top(&outer), "test a/d/f -ef b/f; cp a/d/f b || cat host/d/f")
    };
    assert_eq!(std::thread::scope(|scope| scope.spawn(command).join().unwrap()), "kept");
}

#[test]
fn busybox_cannot_move_a_file_onto_itself_through_a_bind_mount() {
    let share = Mounted::new();
    shell(top(&share), "echo kept >guest/f; mkdir bound; mount --bind guest bound");
    // The share learns of the mount a moment later.
    wait_for("a refusal", || {
        let script = "echo x >guest/probe; busybox mv guest/probe bound 2>&1 | grep -c busy || true";
        shell(top(&share), script) == "1"
    });
    assert_eq!(shell(top(&share), "busybox mv bound/f guest || cat host/f"), "kept");
}

#[test]
fn other_work_on_files_with_two_paths_is_not_refused() {
    let [outer, inner] = two_shares(&Setup::new());
    for mv in ["mv", "busybox mv"] {
        shell(&outer.host, "echo old | tee d/g >d/h; echo new >source");
        outer.await_in(&inner);
        let script =
            format!("{mv} a/source b/g; {mv} b/h a/moved; echo third >own; {mv} own b/f; cat host/d/* host/moved");
        assert_eq!(shell(top(&outer), &script), "third new old", "{mv}");
    }
    let git = "git -c user.name=a -c user.email=a@a";
    shell(&inner.guest, &format!("git init -q; git add .; {git} commit -qm one; echo more >>f"));
    inner.await_in(&outer);
    assert_eq!(shell(top(&outer), &format!("git -C b diff --name-only; {git} -C a/d commit -qam two")), "f");
    assert_eq!(shell(&inner.host, "git status --short; git log --format=%s"), "two one");
}

#[test]
fn each_share_keeps_its_options_and_ends_alone() {
    let mut setup = Setup::new();
    shell(&setup.host(), "touch secret");
    let mut first = setup.mount("a");
    setup.options.mount.is_read_only = true;
    setup.options.hidden = vec!["secret".parse().unwrap()];
    let second = setup.mount("b");
    let mut file = File::create(first.guest.join("file")).unwrap();
    first.await_in(&second);
    assert_eq!(shell(top(&first), "ls a; echo; ls b"), "file secret file");
    assert_eq!(fs::write(second.guest.join("file"), "").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);

    first.cut();
    assert_eq!(file.write(b"x").unwrap_err().kind(), ErrorKind::NotConnected);
    let third = setup.mount("a");
    assert_eq!(file.write(b"x").unwrap_err().kind(), ErrorKind::NotConnected);
    assert_eq!(shell(top(&third), "test a/file -ef b/file; ls b"), "file");
}

#[test]
fn files_of_two_client_file_systems_are_told_apart_and_recognised() {
    let setup = Setup::new();
    // Each tmpfs numbers its files from the same start.
    shell(&setup.host(), "for name in x y; do mkdir $name; mount -t tmpfs none $name; touch $name/f; done");
    let shares = [("x", "x"), ("y", "y"), (".", "all")].map(|(part, name)| setup.mount_part(part, name));
    let identity = |path| top(&shares[0]).join(path).metadata().map(|found| (found.dev(), found.ino())).unwrap();
    let seen = ["x/f", "y/f", "all/x/f", "all/y/f"].map(identity);
    shell(&setup.host(), "umount -l x y");
    assert_ne!(seen[0], seen[1]);
    assert_eq!(seen[..2], seen[2..]);
}

#[test]
fn a_share_inside_another_has_no_second_path() {
    let setup = Setup::new();
    shell(&setup.host(), "mkdir inner");
    let outer = setup.mount("guest");
    let _inner = setup.mount_part("inner", "guest/inner");
    outer.await_changes();
    let script = "exec 3<>removed 4>emptied; rm removed; echo old >&4; echo new >emptied; ls; cat emptied";
    assert_eq!(shell(&outer.guest.join("inner"), script), "emptied new");
}

#[test]
fn nested_shares_return_in_any_order_and_the_outer_one_takes_no_writes_for_the_inner() {
    let mut setup = Setup::new();
    setup.options.mount.extras.is_kept = true;
    shell(&setup.host(), "mkdir -p site/uploads up; touch up/photo");
    let mut inner = setup.mount_part("up", "guest/uploads");
    let mut outer = setup.mount_part("site", "guest");
    inner.await_end();
    let write = "touch guest/uploads/new 2>&1 | grep -o Read-only";
    assert_eq!(shell(top(&outer), write), "Read-only");
    let mut inner = setup.mount_part("up", "guest/uploads");
    assert_eq!(shell(&outer.guest, "ls uploads"), "photo");

    outer.cut();
    inner.await_end();
    setup.mount_part("site", "guest").cut();
    let mut outer = setup.mount_part("site", "guest");
    assert_eq!(shell(top(&outer), write), "Read-only");
    assert_eq!(outer.notices, [Notice::Reserved(outer.guest.join("uploads").into())]);

    setup.mount_part("up", "guest/uploads").end();
    assert_eq!(shell(top(&outer), "touch guest/uploads/own; ls host/site/uploads"), "own");
    outer.end();
    let mut outer = setup.mount_part("site", "guest");
    assert!(outer.notices.is_empty());
    assert_eq!(shell(top(&outer), "rm -r guest/uploads; ls host/site"), "");
    outer.end();
}

#[test]
fn the_outer_share_takes_no_writes_after_the_user_has_replaced_the_inner_mount_point() {
    let mut setup = Setup::new();
    setup.options.mount.extras.is_kept = true;
    shell(&setup.host(), "mkdir -p site/uploads up");
    let outer = setup.mount_part("site", "guest");
    let mut inner = setup.mount_part("up", "guest/uploads");
    shell(&outer.host, "mv uploads old; mkdir uploads; rmdir old");
    outer.await_changes();
    shell(&outer.guest, "ls uploads");
    inner.await_end();
    // The inner share has left no guard.
    while rustix::mount::unmount(&inner.guest, rustix::mount::UnmountFlags::DETACH).is_ok() {}
    shell(&outer.host, "echo old >uploads/log; touch page");
    outer.await_changes();
    for write in ["echo new >>log", "touch new", "mkdir -p a/b", "rm log", "mv log ..", "mv ../page .", "chmod 0 log"] {
        let refusal = shell(&outer.guest.join("uploads"), &format!("({write}) 2>&1 | grep -o Read-only"));
        assert_eq!(refusal, "Read-only", "{write}");
    }
    assert_eq!(shell(&outer.host, "ls uploads; cat uploads/log"), "log old");
    assert_eq!(setup.mount_part("up", "guest/uploads").notices, [Notice::CoversOuterShare]);
}

#[test]
fn an_invented_mount_point_inside_a_share_takes_no_writes_after_a_clean_end() {
    let mut setup = Setup::new();
    setup.options.mount.extras.is_kept = true;
    shell(&setup.host(), "mkdir site up");
    let mut inner = setup.mount_part("up", "guest/uploads");
    let outer = setup.mount_part("site", "guest");
    assert!(!outer.notices.contains(&Notice::CoversOwnFiles), "it covers only the invented directory");
    inner.await_end();
    setup.mount_part("up", "guest/uploads").end();
    assert_eq!(shell(&outer.guest, "touch uploads/late 2>&1 | grep -o Read-only"), "Read-only");
}

/// What becomes of a write by a program that creates its directory first.
fn upload(setup: &Setup) -> String {
    shell(&setup.host(), "(mkdir -p ../guest/uploads; echo x >>../guest/uploads/log) && echo written || echo refused")
}

fn remove_guards_as_by_a_reboot(setup: &Setup) {
    shell(&setup.host(), "while umount -l ../guest || umount -l ../guest/uploads; do :; done");
}

#[test]
fn the_guests_disk_takes_no_writes_for_an_inner_share_until_its_clean_end() {
    for (is_outer_kept, inner_starts_first) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut setup = Setup::new();
        shell(&setup.host(), "mkdir -p site/uploads up ../guest; touch ../guest/own");
        let mut mount = |part, name, is_kept| {
            setup.options.mount.extras.is_kept = is_kept;
            setup.mount_part(part, name)
        };
        let _early = inner_starts_first.then(|| mount("up", "guest/uploads", true));
        let mut outer = mount("site", "guest", is_outer_kept);
        let mut inner = mount("up", "guest/uploads", true);
        outer.end();
        inner.await_end();
        let after_end = [shell(&setup.host(), "ls ../guest/own"), upload(&setup)];
        remove_guards_as_by_a_reboot(&setup);
        let after_reboot = upload(&setup);

        // This end must reach the seal through the outer share.
        let mut outer = setup.mount_part("site", "guest");
        setup.mount_part("up", "guest/uploads").end();
        outer.end();
        remove_guards_as_by_a_reboot(&setup);
        let case = format!("{is_outer_kept} {inner_starts_first}");
        assert_eq!(after_end, ["../guest/own", "refused"], "{case}");
        assert_eq!([after_reboot, upload(&setup)], ["refused", "written"], "{case}");
    }
}

#[test]
fn the_first_mount_of_a_kept_share_reports_the_files_that_it_covers() {
    let mut setup = Setup::new();
    setup.options.mount.extras.is_kept = true;
    shell(&setup.host(), "mkdir ../guest; touch ../guest/early");
    let mut share = setup.mount("guest");
    assert_eq!(share.notices, [Notice::CoversOwnFiles]);
    share.end();
}

#[test]
fn kept_shares_do_not_nest_if_the_guest_cannot_record_that() {
    let mut setup = Setup::new();
    setup.options.mount.extras.is_kept = true;
    shell(&setup.host(), "mkdir -p site/uploads up; touch up/photo; rmdir ../.private/kept");
    let refusal = |part, name| setup.try_mount(part, name).err().unwrap();
    let mut inner = setup.mount_part("up", "guest/uploads");
    assert!(refusal("site", "guest").contains("uploads inside another share needs a file in"));
    assert_eq!(shell(&inner.guest, "ls"), "photo");
    inner.end();
    while rustix::mount::unmount(&inner.guest, rustix::mount::UnmountFlags::DETACH).is_ok() {}

    let mut outer = setup.mount_part("site", "guest");
    assert!(refusal("up", "guest/uploads").contains("uploads inside another share needs a file in"));
    outer.end();
}
