//! Live migration of a real guest that checks its memory and disk.

mod faults;
mod fixture;
pub mod workload;

use crate::cluster::lab::{Lab, NAMES, cluster_with_config};
use crate::cluster::processes::Leftovers;
use crate::support::wait::wait_for;
use fixture::{ALPHA, BETA, Fixture, GAMMA, Step};
use rustix::io::Errno;

mod soak {
    mod slowest {
        use super::super::*;

        #[test]
        fn a_busy_guest_migrates_ten_times_and_keeps_its_connection() {
            let fixture = Fixture::new(Lab::new(3), "[limits]\nmemory = '1G'\n", "worker", "");
            let (alpha, boot_id) = (fixture.alpha(), fixture.boot_id());
            bad_targets_are_refused(&fixture);
            a_migration_excludes_other_changes_until_it_is_cancelled(&fixture);

            // A move back follows at once, while the target may still be removing its old copy.
            for target in [GAMMA, BETA, ALPHA, GAMMA] {
                fixture.migrate(target);
            }
            fixture.workload.check();
            fixture.ctl("snapshot name=midway");
            assert_eq!(alpha.read("vms/web/wait"), "running\n");
            let export = || std::fs::read(alpha.path("vms/web/snapshots/midway/disk")).unwrap();
            let snapshot = export();
            for target in [ALPHA, BETA, GAMMA, ALPHA, BETA] {
                fixture.migrate(target);
                fixture.workload.check();
                fixture.await_single_copy();
            }
            alpha.write("nodes/beta/ctl", "drain\n").unwrap();
            fixture.await_node(BETA, "schedule", "drained");
            assert_ne!(fixture.owner(), BETA);
            fixture.await_single_copy();

            assert!(export() == snapshot, "the snapshot has changed");
            fixture.ctl("remove-snapshot name=midway");
            assert_eq!(alpha.read("vms/web/wait"), "running\n");
            assert_eq!(fixture.status("disk-job-error"), "");
            fixture.workload.check();
            assert_eq!((fixture.boot_id(), fixture.status("generation").as_str()), (boot_id, "1"));
            fixture.await_no_leaks();
            fixture.finish();
        }

        #[test]
        fn a_guest_that_migrates_throughout_its_boot_answers_afterwards() {
            let lab = Lab::new(2);
            let nodes = cluster_with_config("", "qemu", &lab, 2);
            let (alpha, _leftovers) = (&nodes[ALPHA], Leftovers::of(&nodes));
            let ctl = |line: &str| {
                alpha.write("vms/web/ctl", &format!("{line}\n")).unwrap();
                assert_eq!(alpha.read("vms/web/wait"), "running\n");
                for key in ["migration-error", "disk-job-error"] {
                    assert_eq!(alpha.value("vms/web/status", key).unwrap_or_default(), "", "{line}");
                }
            };
            alpha.new_object("vms/new", "name=web image=tiny memory=128M disk=16M restart=never").unwrap();
            ctl("start");
            ctl("snapshot name=early");
            // A node reports readiness between migrations, so an unbroken series of them must not wait for it.
            (0..12).for_each(|_| ctl("migrate"));
            wait_for("the guest agent", || alpha.value("vms/web/status", "guest").as_deref() == Some("ready"));
            ctl("remove-snapshot name=early");
            assert_eq!(alpha.blixard(&["exec", "web", "--", "echo", "up"]), "up\n");
            alpha.blixard(&["kill", "web"]);
        }
    }
}

fn bad_targets_are_refused(fixture: &Fixture) {
    let alpha = fixture.alpha();
    assert_refused(fixture, "migrate node=omega", Errno::NOENT, "omega");
    alpha.new_object("vms/new", "name=filler image=tiny memory=960M node=gamma").unwrap();
    alpha.write("vms/filler/ctl", "start\n").unwrap();
    assert_refused(fixture, "migrate node=gamma", Errno::NOSPC, "memory");
    alpha.blixard(&["kill", "filler"]);
}

fn a_migration_excludes_other_changes_until_it_is_cancelled(fixture: &Fixture) {
    let pid = fixture.status("pid");
    // The guest is already stopped at this step, so the source has to resume it.
    let failpoint = fixture.migrate_until(GAMMA, Step::Received);
    assert_eq!([fixture.status("state"), fixture.status("migration-to")], ["running", NAMES[GAMMA]]);
    for line in ["migrate node=alpha", "snapshot name=refused", "set disk=64M", "pause"] {
        assert_refused(fixture, line, Errno::BUSY, "migrat");
    }
    fixture.ctl("migrate-cancel");
    drop(failpoint);
    assert_eq!(fixture.alpha().read("vms/web/wait"), "running\n");
    assert!(fixture.status("migration-error").contains("cancel"));
    fixture.workload.check();
    fixture.await_single_copy();
    assert_eq!(fixture.status("pid"), pid);
}

#[track_caller]
fn assert_refused(fixture: &Fixture, line: &str, errno: Errno, reason: &str) {
    let earlier = fixture.alpha().read("err");
    let error = fixture.alpha().write("vms/web/ctl", &format!("{line}\n")).expect_err(line);
    let messages = fixture.alpha().read("err");
    assert_eq!(Errno::from_io_error(&error), Some(errno), "{line}: {messages}");
    assert!(
        messages.lines().any(|message| message.contains(reason) && !earlier.contains(message)),
        "{line}: {messages}"
    );
}
