//! A guest whose root is a container image: its entry point, and its user. guest-image/container mounts that root.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::{chown, fchown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::sync::LazyLock;

use blixard_guest::container::ContainerConfig;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustix::process::{Gid, Uid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};
use tokio::signal::unix::{SignalKind, signal};

use super::file_system::grow_ext4;
use super::leader::{EXIT_SETUP_FAILED, OWN_BINARY, exec_failed, fail};

const AS_USER: &str = "--as-image-user";
const BLOCK_BYTES: u64 = 4096;

/// None in any other guest.
pub(super) static CONFIG: LazyLock<Option<ContainerConfig>> =
    LazyLock::new(|| ContainerConfig::read(Path::new("/.blixard/config")).ok());

pub(super) fn run_if_requested() -> Option<ExitCode> {
    let ran = match Vec::from_iter(std::env::args_os().skip(1)).as_slice() {
        [flag, program, arguments @ ..] if flag == AS_USER => {
            become_user().map(|()| exec_failed(program, &Command::new(program).args(arguments).exec()))
        }
        [verb] if verb == "entry-point" => tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .and_then(|runtime| runtime.block_on(run_entry_point())),
        [verb, device, dir] if verb == "grow-ext4" => grow(device, dir).map(|()| ExitCode::SUCCESS),
        _ => return None,
    };
    Some(ran.unwrap_or_else(|error| fail(EXIT_SETUP_FAILED, &error.to_string())))
}

/// A command that runs as the image's user, if there is one.
pub(super) fn command(program: &str) -> Command {
    if CONFIG.as_ref().is_none_or(|config| config.user.is_empty()) {
        return Command::new(program);
    }
    let mut command = Command::new(OWN_BINARY);
    command.args([AS_USER, program]);
    command
}

pub(super) fn give_to_user(path: &Path) -> io::Result<()> {
    if CONFIG.is_none() {
        return Ok(());
    }
    Account::of_image().and_then(|account| chown(path, Some(account.uid), Some(account.gid)))
}

fn grow(device: &OsString, dir: &OsString) -> io::Result<()> {
    Ok(grow_ext4(&File::open(dir)?, File::open(device)?.seek(SeekFrom::End(0))? / BLOCK_BYTES)?)
}

/// Runs until the entry point exits. SIGTERM stops it with the image's signal, which is no failure.
async fn run_entry_point() -> io::Result<ExitCode> {
    let config = CONFIG.as_ref().ok_or_else(|| io::Error::other("this guest is no container"))?;
    let mut stop = signal(SignalKind::terminate())?;
    let argv = config.argv(&[]);
    let Some((program, arguments)) = argv.split_first() else {
        stop.recv().await;
        return Ok(ExitCode::SUCCESS);
    };
    let mut command = tokio::process::Command::from(command(program));
    command.args(arguments).env_clear().env("HOME", Account::of_image()?.home).envs(config.variables());
    let spawned = command.current_dir(Path::new("/").join(&config.dir)).stdin(Stdio::piped()).spawn();
    let mut child = spawned.map_err(|error| io::Error::other(format!("{program}: {error}")))?;
    // It stays open, so that an image whose command is a shell keeps running.
    let _input = child.stdin.take();
    tokio::select! {
        status = child.wait() => {
            let status = status?;
            return Ok(fail(u8::from(!status.success()), &format!("the entry point has ended ({status})")));
        }
        _ = stop.recv() => {}
    }
    let name = format!("SIG{}", config.stop_signal.trim_start_matches("SIG"));
    let stop_signal = config.stop_signal.parse::<i32>().map_or_else(|_| name.parse(), Signal::try_from);
    child.id().map(|pid| kill(Pid::from_raw(pid.cast_signed()), stop_signal.unwrap_or(Signal::SIGTERM))).transpose()?;
    child.wait().await.map(|_| ExitCode::SUCCESS)
}

fn become_user() -> io::Result<()> {
    let Account { uid, gid, groups, .. } = Account::of_image()?;
    // Images link their logs to /dev/stdout.
    [io::stdin().as_fd(), io::stdout().as_fd(), io::stderr().as_fd()]
        .iter()
        .try_for_each(|fd| fchown(fd, Some(uid), None))?;
    set_thread_groups(&Vec::from_iter(groups.into_iter().map(Gid::from_raw)))?;
    set_thread_gid(Gid::from_raw(gid))?;
    Ok(set_thread_uid(Uid::from_raw(uid))?)
}

#[derive(Debug, PartialEq)]
struct Account {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
    home: String,
}

impl Account {
    fn of_image() -> io::Result<Account> {
        let user = CONFIG.as_ref().map_or("", |config| &config.user);
        let [passwd, group] = ["/etc/passwd", "/etc/group"].map(|path| fs::read_to_string(path).unwrap_or_default());
        Account::find(user, &passwd, &group)
            .ok_or_else(|| io::Error::other(format!("the image's user '{user}' does not exist in it")))
    }

    /// A number needs no entry. A user who is given with a group has only that one.
    fn find(spec: &str, passwd: &str, groups: &str) -> Option<Account> {
        let (user, group) = spec.split_once(':').map_or((spec, None), |(user, group)| (user, Some(group)));
        let user = if matches!(user, "" | "root") { "0" } else { user };
        let [name, _, uid, gid, _, home] = entries::<6>(passwd)
            .find(|[name, _, uid, ..]| [name, uid].contains(&&user))
            .unwrap_or([user, "", user, "0", "", "/"]);
        let gid = group
            .map_or(gid, |group| entries(groups).find(|[name, _, _]| *name == group).map_or(group, |[_, _, gid]| gid));
        let others = entries(groups)
            .filter(|[_, _, _, members]| group.is_none() && members.split(',').any(|member| member == name));
        Some(Account {
            uid: uid.parse().ok()?,
            gid: gid.parse().ok()?,
            groups: others.flat_map(|[_, _, gid, _]| gid.parse()).collect(),
            home: home.to_owned(),
        })
    }
}

/// The first fields of each line.
fn entries<const N: usize>(table: &str) -> impl Iterator<Item = [&str; N]> {
    table.lines().filter_map(|line| Vec::from_iter(line.split(':').take(N)).try_into().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_and_a_group_are_names_or_numbers() {
        let find = |spec| {
            Account::find(spec, "app:x:7:8::/app:", "app:x:8:\nlogs:x:9:other,app")
                .map(|found| (found.uid, found.gid, found.groups))
        };
        assert_eq!(
            ["app", "7:logs", "5", ""].map(find),
            [(7, 8, vec![9]), (7, 9, vec![]), (5, 0, vec![]), (0, 0, vec![])].map(Some)
        );
        assert_eq!(["nobody", "app:nogroup"].map(find), [None, None]);
    }
}
