//! The verbs of the guest's `/ctl`.

use blixard_text::Refusal;
use blixard_text::attrs::shown;
use blixard_util::task::TaskKind;
use rustix::system::{RebootCommand, reboot};
use rustix::time::{ClockId, Timespec, clock_settime};
use std::path::Path;
use std::time::Duration;
use tokio::process::Command;

static POWER_OFF: TaskKind = TaskKind::new("power-off");

const SYSTEMD_DIR: &str = "/run/systemd/system";
/// Time for the response to reach the host before the guest powers off.
const POWER_OFF_DELAY: Duration = Duration::from_millis(50);

pub(crate) fn has_systemd() -> bool {
    super::container::image().is_none() && Path::new(SYSTEMD_DIR).exists()
}

/// The command that asks the init system for a shutdown. None if there is no init system.
fn shutdown_command() -> Option<(&'static str, &'static [&'static str])> {
    let exists = |path: &str| Path::new(path).exists();
    if super::container::image().is_some() {
        Some(("/.blixard/stop-container", &[]))
    } else if has_systemd() {
        // Unlike `systemctl poweroff`, this needs neither D-Bus nor logind, and no inhibitor lock refuses it.
        Some(("systemctl", &["start", "--no-block", "--job-mode=replace-irreversibly", "poweroff.target"]))
    } else {
        ["/run/openrc", "/run/initctl", "/dev/initctl"].into_iter().any(exists).then_some(("/sbin/poweroff", &[]))
    }
}

/// If this fails, the host kills the VM at the end of its grace period.
async fn power_off() {
    let _shuts_down_anyway = super::service::kept_shares::record_shutdown();
    tokio::time::sleep(POWER_OFF_DELAY).await;
    if has_systemd() {
        super::service::kept_shares::wait_before_stop().await;
    } else {
        // systemd does this as it stops the agent, which also covers a reboot.
        let _shuts_down_anyway = tokio::task::spawn_blocking(super::service::leftovers::terminate_all).await;
    }
    match shutdown_command() {
        // An init system may refuse because it is shutting down already, so never cut the power under it.
        Some((program, arguments)) => {
            if !Command::new(program).args(arguments).status().await.is_ok_and(|status| status.success()) {
                rustix::fs::sync();
            }
        }
        None => {
            rustix::fs::sync();
            let _ = reboot(RebootCommand::PowerOff);
        }
    }
}

/// Without S3, Linux suspends to idle, which the host cannot see. Only the power button would end that.
pub(super) fn wake_on_console_input() {
    // A kernel that cannot suspend lacks the file.
    let _ = std::fs::write("/sys/class/tty/ttyS0/power/wakeup", "enabled");
}

/// Executes a verb written to `/ctl`.
pub(super) fn run_verb(verb: &str) -> Result<(), Refusal> {
    let kernel_error =
        |error: rustix::io::Errno| Refusal::fault(format!("the guest kernel returned an error: {error}"));
    match verb.split_once(' ').unwrap_or((verb, "")) {
        ("ping", "") => Ok(()),
        ("has", name) if blixard_guest::Feature::ALL.iter().any(|feature| feature.name() == name) => Ok(()),
        ("poweroff", "") => {
            POWER_OFF.spawn(power_off()).detach();
            Ok(())
        }
        ("clock", ms) => {
            let ms: i64 =
                ms.parse().map_err(|_| Refusal::invalid("invalid clock: expected milliseconds since 1970"))?;
            let now = Timespec { tv_sec: ms / 1_000, tv_nsec: ms % 1_000 * 1_000_000 };
            clock_settime(ClockId::Realtime, now).map_err(kernel_error)
        }
        ("slew", ms) => {
            let ms: i32 = ms.parse().map_err(|_| Refusal::invalid("invalid slew: expected milliseconds"))?;
            // rustix and nix lack adjtimex(2). The runtime reaps the process.
            let microseconds = (i64::from(ms) * 1_000).to_string();
            let spawned = Command::new(super::container::BUSYBOX).args(["adjtimex", "-q", "-o", &microseconds]).spawn();
            spawned.map(drop).map_err(|error| Refusal::fault(format!("cannot run adjtimex: {error}")))
        }
        ("reseed", seed) => {
            super::random::reseed(seed).map_err(|error| Refusal::fault(format!("cannot reseed: {error}")))
        }
        ("unused", serial) => super::disks::check_unused(serial),
        _ => Err(Refusal::invalid(format!(
            "invalid verb '{}': expected ping, poweroff, clock, slew, reseed or unused",
            shown(verb)
        ))),
    }
}
