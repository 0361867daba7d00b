//! The `-o` options of `mount.blixard`.

use blixard_ninep::{MSIZE_MAX, MSIZE_MIN};
use blixard_text::attrs::shown;
use rustix::mount::MountFlags;
use std::os::fd::RawFd;
use std::path::PathBuf;

/// The default of current kernels. Older ones use 8 KiB, which would split a long transaction.
const MSIZE: u32 = 128 * 1024 + 24;

/// Generic options: the word that sets a flag, the word that clears it, and the flag.
const FLAGS: &[(&str, &str, MountFlags)] = &[
    ("ro", "rw", MountFlags::RDONLY),
    ("noexec", "exec", MountFlags::NOEXEC),
    ("nosymfollow", "symfollow", MountFlags::NOSYMFOLLOW),
    ("sync", "async", MountFlags::SYNCHRONOUS),
    ("noatime", "atime", MountFlags::NOATIME),
    ("nodiratime", "diratime", MountFlags::NODIRATIME),
    ("relatime", "norelatime", MountFlags::RELATIME),
    ("strictatime", "nostrictatime", MountFlags::STRICTATIME),
    ("lazytime", "nolazytime", MountFlags::LAZYTIME),
    ("silent", "loud", MountFlags::SILENT),
];

/// Options for mount(8) and systemd, and options that make no difference here.
const IGNORED: &[&str] = &[
    "", "_netdev", "auto", "comment", "defaults", "dev", "dirsync", "group", "noauto", "nodev", "nofail", "nosuid",
    "nouser", "owner", "suid", "user", "users",
];

/// The local users who may use a mount, and so act as the identity's user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Uid(u32),
    /// The kernel can admit only one uid or all. Here it attaches once for each user, and the relay rejects the others.
    RootAnd(u32),
    Any,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct MountOptions {
    pub identity: Option<PathBuf>,
    pub access: Option<Access>,
    /// The subtree to mount; empty for the whole tree.
    pub subtree: String,
    pub flags: MountFlags,
    pub is_remount: bool,
    msize: u32,
}

impl MountOptions {
    /// Parses comma-separated options. With `is_sloppy`, unknown ones are ignored.
    pub fn parse(text: &str, is_sloppy: bool) -> Result<MountOptions, String> {
        let mut options = MountOptions {
            identity: None,
            access: None,
            subtree: String::new(),
            // Modes come from another host.
            flags: MountFlags::NOSUID | MountFlags::NODEV,
            is_remount: false,
            msize: MSIZE,
        };
        for word in split(text) {
            let (key, value) = word.split_once('=').unwrap_or((word, ""));
            let value = value.trim_matches('"');
            let invalid = |expected: &str| format!("invalid option '{}': {expected}", shown(word));
            match key {
                "identity" if value.is_empty() => return Err(invalid("expected identity=FILE")),
                "identity" => options.identity = Some(value.into()),
                "access" if value == "any" => options.access = Some(Access::Any),
                "access" => {
                    let uid = value.parse().map_err(|_| invalid("expected a numeric uid, or 'any'"))?;
                    options.access = Some(Access::Uid(uid));
                }
                "aname" if value.contains(',') => return Err(invalid("expected a directory, such as vms/7")),
                "aname" => options.subtree = value.trim_end_matches(":linux").to_owned(),
                "msize" => {
                    let msize = value.parse().ok().filter(|msize| (MSIZE_MIN..=MSIZE_MAX).contains(msize));
                    options.msize = msize.ok_or_else(|| invalid(&format!("expected {MSIZE_MIN} to {MSIZE_MAX}")))?;
                }
                "cache" if value == "none" => {}
                "cache" => return Err(invalid("only cache=none works, because a cache hides rejected writes")),
                "remount" => options.is_remount = true,
                _ => match FLAGS.iter().find(|(set, clear, _)| [*set, *clear].contains(&word)) {
                    Some((set, _, flag)) => options.flags.set(*flag, *set == word),
                    None if IGNORED.contains(&key) || key.starts_with("x-") || key.starts_with("X-") || is_sloppy => {}
                    None => return Err(invalid("expected identity=, access=, aname=, msize= or one from mount(8)")),
                },
            }
        }
        Ok(options)
    }

    /// The options for the kernel's 9P client, which talks through the socket `fd`.
    pub fn for_kernel(&self, fd: RawFd, access: Access) -> String {
        let access = match access {
            Access::Uid(uid) => uid.to_string(),
            Access::RootAnd(_) => "user".to_owned(),
            Access::Any => "any".to_owned(),
        };
        let MountOptions { subtree, msize, .. } = self;
        format!(
            "trans=fd,rfdno={fd},wfdno={fd},version=9p2000.L,cache=none,msize={msize},access={access},\
             aname={subtree}:linux"
        )
    }
}

/// Splits at the commas outside double quotes, as mount(8) does.
fn split(text: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    text.split(move |c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_fstab_line_becomes_kernel_options() {
        let line = r#"rw,ro,suid,_netdev,nofail,x-systemd.automount,x-a="b,c",identity="/a,b",aname=vms/7,access=5"#;
        let options = MountOptions::parse(line, false).unwrap();
        assert_eq!(options.flags, MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV);
        assert_eq!(options.identity, Some("/a,b".into()));
        assert_eq!(
            options.for_kernel(3, options.access.unwrap()),
            "trans=fd,rfdno=3,wfdno=3,version=9p2000.L,cache=none,msize=131096,access=5,aname=vms/7:linux"
        );
        assert!(options.for_kernel(3, Access::RootAnd(5)).contains(",access=user,"));
    }

    #[test]
    fn sloppiness_excuses_only_unknown_options() {
        assert!(MountOptions::parse("identiy=x", false).is_err());
        assert_eq!(MountOptions::parse("identiy=x", true), MountOptions::parse("", false));
        for invalid in ["identity", "access=user", "cache=loose", "msize=1", r#"aname="a,access=any""#] {
            assert!(MountOptions::parse(invalid, true).is_err(), "{invalid}");
        }
    }
}
