//! What happens at a mount point: after the share's end, and with `--local`.

use super::fixture::{Mounted, Setup, shell};
use crate::support::wait::wait_for;
use blixard::share::protocol::Notice;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;

#[test]
fn an_append_during_the_end_arrives_or_fails() {
    let setup = Setup::new();
    for round in 0..20 {
        let mut share = setup.mount("guest");
        let [here, there] = [&share.host, &share.guest].map(|dir| dir.join(round.to_string()));
        let appender = std::thread::spawn(move || {
            let open = || File::options().create(true).append(true).open(&there);
            let mut kept = open().unwrap();
            let mut append = || if round % 2 == 0 { kept.write_all(b"x") } else { open()?.write_all(b"x") };
            (0..10_000_000).take_while(|_| append().is_ok()).count() as u64
        });
        wait_for("the first lines", || here.metadata().is_ok_and(|file| file.size() > 10));
        share.end();
        assert!(appender.join().unwrap() <= here.metadata().unwrap().size());
        assert_eq!(fs::write(share.guest.join("late"), "").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    }
}

#[test]
fn the_guests_own_directory_returns_only_after_a_clean_end() {
    let setup = Setup::new();
    shell(&setup.host(), "mkdir ../guest; touch ../guest/own");
    let mut share = setup.mount("guest");
    let mut file = File::create(share.guest.join("file")).unwrap();
    share.cut();
    assert_eq!(file.write(b"x").unwrap_err().kind(), ErrorKind::NotConnected);
    assert_eq!(fs::write(share.guest.join("late"), "").unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    setup.mount("guest").end();
    assert_eq!(shell(&share.guest, "touch new; ls"), "new own");
}

#[test]
fn the_mount_point_of_a_kept_share_takes_no_files_after_a_reboot() {
    let mut setup = Setup::new();
    setup.options.mount.extras.is_kept = true;
    let mut share = setup.mount("guest");
    shell(&share.host, "umount ../guest");
    share.await_end();
    let write_without_guard = "umount ../guest; touch ../guest/early || echo refused";
    let after_loss = shell(&setup.host(), write_without_guard);
    setup.mount("guest").end();
    assert_eq!([after_loss, shell(&setup.host(), write_without_guard)], ["refused", ""]);
}

#[test]
fn a_kept_share_reports_a_mount_point_that_cannot_be_immutable() {
    let mut setup = Setup::new();
    setup.options.mount.extras.is_kept = true;
    shell(&setup.host(), "mkdir ../plain; mount -t ramfs none ../plain");
    let share = setup.mount("plain/guest");
    assert!(matches!(share.notices[..], [Notice::Unsealed(_)]), "{:?}", share.notices);
    assert_eq!(setup.mount("guest").notices, []);
}

#[test]
fn an_old_kernel_also_keeps_files_from_that_mount_point() {
    super::fixture::simulate_old_kernel();
    the_mount_point_of_a_kept_share_takes_no_files_after_a_reboot();
}

#[test]
fn the_guest_can_end_a_share() {
    let mut share = Mounted::new();
    shell(&share.host, "echo x >../guest/file; umount ../guest");
    share.await_end();
    assert_eq!(shell(&share.host, "ls ../guest; cat file"), "x");
}

#[test]
fn a_local_directory_can_be_removed_and_created_again() {
    let mut setup = Setup::new();
    shell(&setup.host(), "mkdir -p app/target app/src; touch app/target/mine app/src/lib.rs");
    fs::write(setup.host().join("app/Cargo.toml"), "package.name = 'app'").unwrap();
    setup.options.mount.local = vec!["app/target".into()];
    let share = setup.mount("guest");
    let app = share.guest.join("app");
    for _ in 0..10 {
        assert_eq!(shell(&app, "rm -rf target; ls; mkdir target; cd target; touch x; ls"), "Cargo.toml src x");
        let in_parallel = "rm -r target; seq 8 | xargs -P 8 -I N mkdir -p target/N; ls target";
        assert_eq!(shell(&app, in_parallel), "1 2 3 4 5 6 7 8");
    }
    assert_eq!(shell(&app, "mkdir new; touch new/y; rm -r target; mv new target; ls target"), "y");
    let cargo = format!("env -u CARGO_TARGET_DIR {}", env!("CARGO"));
    shell(
        &app,
        &format!("rm -r target; {cargo} check --offline; {cargo} clean; ! ls target && {cargo} check --offline"),
    );
    assert_eq!(
        shell(&share.host, "test -d ../local/app/target/debug; ls app/target; ls app"),
        "mine Cargo.lock Cargo.toml src target"
    );
}

#[test]
fn a_local_directory_outlasts_its_parent_and_never_reveals_the_users() {
    let mut setup = Setup::new();
    shell(&setup.host(), "mkdir web");
    setup.options.mount.local = vec!["web/modules".into()];
    let share = setup.mount("guest");
    shell(&share.guest, "touch web/modules/installed");
    shell(&share.host, "mv web old; mkdir -p web/modules; touch web/modules/mine");
    share.await_changes();
    assert_eq!(shell(&share.guest, "ls web/modules"), "installed");
    let moved = fs::rename(share.guest.join("web"), share.guest.join("other"));
    assert_eq!(moved.unwrap_err().kind(), ErrorKind::CrossesDevices);
}

#[test]
fn an_invented_directory_goes_with_the_last_command_that_uses_it() {
    let mut setup = Setup::new();
    (setup.options.mount.is_private, setup.has_namespaces) = (true, true);
    let outside = setup.host().with_file_name("home");
    // The thread enters the command's mount namespace.
    let in_own_thread = |name| std::thread::scope(|scope| scope.spawn(|| setup.mount(name)).join().unwrap());
    let mut first = in_own_thread("home/ann/app");
    let mut second = in_own_thread("home/ann/lib");
    first.end();
    assert!(outside.exists());
    second.end();
    assert!(!outside.exists());
}
