//! The guest's user accounts, and commands that run under one.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, fchown};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

use rustix::process::{Gid, Uid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};

use super::subprocess::{EXIT_SETUP_FAILED, OWN_BINARY, exec_failed, fail};

pub(super) const AS_USER: &str = "--as-user";

/// The words before a program that make it run as `USER[:GROUP]`. There are none if that is empty.
pub(super) fn prefix(user: &str) -> Vec<&str> {
    if user.is_empty() { Vec::new() } else { vec![OWN_BINARY, AS_USER, user] }
}

pub(super) fn command(user: &str, program: &str) -> Command {
    let mut words = prefix(user).into_iter().chain([program]);
    let mut command = Command::new(words.next().unwrap_or(program));
    command.args(words);
    command
}

pub(super) fn run_if_requested() -> Option<ExitCode> {
    let words: Vec<OsString> = std::env::args_os().skip(1).collect();
    let [flag, user, program, arguments @ ..] = words.as_slice() else { return None };
    if flag != AS_USER {
        return None;
    }
    Some(match Account::of(&user.to_string_lossy()).and_then(Account::assume) {
        Ok(()) => exec_failed(program, &Command::new(program).args(arguments).exec()),
        Err(error) => fail(EXIT_SETUP_FAILED, &error.to_string()),
    })
}

#[derive(Debug, PartialEq)]
pub(super) struct Account {
    pub(super) name: String,
    pub(super) uid: u32,
    pub(super) gid: u32,
    groups: Vec<u32>,
    /// `/` for a number that has no entry.
    pub(super) home: String,
}

impl Account {
    /// `USER[:GROUP]`; root if that is empty.
    pub(super) fn of(user: &str) -> io::Result<Account> {
        let [passwd, group] = ["/etc/passwd", "/etc/group"].map(|path| fs::read_to_string(path).unwrap_or_default());
        Account::find(user, &passwd, &group).ok_or_else(|| {
            io::Error::other(format!("the user '{user}' is not in the guest's /etc/passwd and /etc/group"))
        })
    }

    fn assume(self) -> io::Result<()> {
        // Images link their logs to /dev/stdout.
        let null = fs::metadata("/dev/null")?.rdev();
        for stream in [io::stdin().as_fd(), io::stdout().as_fd(), io::stderr().as_fd()] {
            if rustix::fs::fstat(stream)?.st_rdev != null {
                fchown(stream, Some(self.uid), None)?;
            }
        }
        set_thread_groups(&Vec::from_iter(self.groups.into_iter().map(Gid::from_raw)))?;
        set_thread_gid(Gid::from_raw(self.gid))?;
        Ok(set_thread_uid(Uid::from_raw(self.uid))?)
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
            name: name.to_owned(),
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
