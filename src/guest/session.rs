//! The specification of an exec session: a command that runs in a guest the way it would after a remote login.

use blixard_text::attrs::{self, quote, shown};
use blixard_text::{Attr, Code, Refusal};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

/// The longest specification, in bytes. It must fit into one message to the agent.
pub const SPEC_BYTES_MAX: usize = 60 * 1024;

/// `dial ADDRESS:PORT...`: relays between the standard streams and the first address that accepts a connection.
pub const DIAL_SERVICE: &str = "dial";
/// `exportfs DIRECTORY`: serves 9P2000.L on the standard streams.
pub const EXPORTFS_SERVICE: &str = "exportfs";
/// `share [NAMESPACE]`: mounts the directory that is served on the standard streams.
pub const SHARE_SERVICE: &str = "share";
/// `pack PATH [shallow]`: prints a file or a directory as an exact archive. With `shallow`, a directory is an error.
pub const PACK_SERVICE: &str = "pack";
/// `unpack PATH NAME KEEP`: installs such an archive from its input, as NAME if PATH is a directory.
pub const UNPACK_SERVICE: &str = "unpack";
/// `reader COMMAND ARGUMENT...`: mounts and reads the disks of a reader's VM.
pub const READER_SERVICE: &str = "reader";
/// The kernel argument of a reader's VM.
pub const READER_KERNEL_ARGUMENT: &str = "blixard.reader";

/// The serial that a reader's VM has for the disk at this place in its layout.
pub fn reader_serial(disk: usize) -> String {
    format!("disk-{disk}")
}

/// The service that connects to a port on the guest's loopback, or else on its own address.
pub fn dial_argv(port: u16, own: Option<IpAddr>) -> Vec<String> {
    let hosts = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()].into_iter().chain(own);
    [DIAL_SERVICE.to_owned()].into_iter().chain(hosts.map(|host| SocketAddr::new(host, port).to_string())).collect()
}
/// `tree RUN`: the standard streams become the connection of the tree's mount. RUN names this start of the guest.
pub const TREE_SERVICE: &str = "tree";

/// The size of a terminal, written `COLUMNSxROWS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WindowSize {
    pub columns: u16,
    pub rows: u16,
}

impl FromStr for WindowSize {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<WindowSize, Refusal> {
        let parse = |(columns, rows): (&str, &str)| {
            Some(WindowSize { columns: columns.parse().ok()?, rows: rows.parse().ok()? })
        };
        text.split_once('x').and_then(parse).ok_or_else(|| {
            Refusal::invalid(format!("invalid terminal size '{}': use COLUMNSxROWS, such as 80x24", shown(text)))
        })
    }
}

impl fmt::Display for WindowSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}x{}", self.columns, self.rows)
    }
}

/// The command of a session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SessionSpec {
    /// The program and its arguments.
    pub argv: Vec<String>,
    /// Variables that are added to root's login environment.
    pub env: Vec<(String, String)>,
    /// The working directory, absolute or relative to root's home directory.
    pub cwd: Option<String>,
    /// `USER[:GROUP]`, in place of root. An older agent refuses it with EINVAL.
    pub user: Option<String>,
    /// The number of the share in whose mount namespace it runs.
    pub share: Option<u64>,
    /// An older agent refuses it with EINVAL.
    pub umask: Option<u32>,
    /// Run on a pseudo-terminal of this size instead of pipes.
    pub terminal: Option<WindowSize>,
    /// `argv` names one of the agent's own services. An agent that has none refuses the session with EINVAL.
    pub is_service: bool,
}

impl SessionSpec {
    pub fn is_connection(&self) -> bool {
        self.is_service && self.argv.first().is_some_and(|name| name == DIAL_SERVICE || name == TREE_SERVICE)
    }

    pub fn is_for_reader(&self) -> bool {
        self.is_service && self.argv.first().is_some_and(|name| name == READER_SERVICE)
    }

    /// The line that the agent's `exec/session` accepts.
    pub fn print(&self) -> String {
        let args = self.argv.iter().map(|arg| format!("arg={}", quote(arg)));
        let env = self.env.iter().map(|(name, value)| format!("env={}", quote(&format!("{name}={value}"))));
        let cwd = self.cwd.iter().map(|cwd| format!("cwd={}", quote(cwd)));
        let terminal = self.terminal.iter().map(|size| format!("tty={size}"));
        let user = self.user.iter().map(|user| format!("user={}", quote(user)));
        let service = self.is_service.then(|| "service".to_owned());
        let share = self.share.map(|number| format!("share={number}"));
        let umask = self.umask.map(|mask| format!("umask={mask:03o}"));
        let words = args.chain(env).chain(cwd).chain(user).chain(share).chain(umask).chain(terminal).chain(service);
        Vec::from_iter(words).join(" ")
    }

    /// Parses a line that [`SessionSpec::print`] produced.
    ///
    /// # Errors
    /// As [`SessionSpec::from_attrs`].
    pub fn parse(line: &str) -> Result<SessionSpec, Refusal> {
        SessionSpec::from_attrs(attrs::parse_words(line)?)
    }

    /// Builds a specification from `arg=`, `env=`, `cwd=`, `user=`, `share=`, `umask=` and `tty=`.
    ///
    /// # Errors
    /// EINVAL for another attribute, a bad value or a missing program; EMSGSIZE beyond [`SPEC_BYTES_MAX`].
    pub fn from_attrs(attrs: impl IntoIterator<Item = Attr>) -> Result<SessionSpec, Refusal> {
        let mut spec = SessionSpec::default();
        for Attr { key, value, .. } in attrs {
            match (key.as_str(), value) {
                ("arg", Some(arg)) => spec.argv.push(arg),
                ("env", Some(variable)) => spec.env.push(parse_variable(&variable)?),
                ("service", None) => spec.is_service = true,
                ("cwd", Some(cwd)) => spec.cwd = Some(cwd),
                ("user", Some(user)) => spec.user = Some(user),
                ("share", Some(number)) => {
                    spec.share =
                        Some(number.parse().map_err(|_| Refusal::invalid("invalid share=: expected a number"))?);
                }
                ("umask", Some(mask)) => spec.umask = Some(parse_umask(&mask)?),
                ("tty", Some(size)) => spec.terminal = Some(size.parse()?),
                _ => return Err(Refusal::invalid(format!("invalid attribute '{}'", shown(&key)))),
            }
        }
        if spec.argv.first().is_none_or(String::is_empty) {
            return Err(Refusal::invalid("invalid command: it names no program; use cmd=LINE or arg=PROGRAM"));
        }
        spec.check_size().map(|()| spec)
    }

    /// Fails with EMSGSIZE beyond [`SPEC_BYTES_MAX`].
    pub fn check_size(&self) -> Result<(), Refusal> {
        if self.print().len() > SPEC_BYTES_MAX {
            let message = format!("the command and its environment exceed the limit of {} KiB", SPEC_BYTES_MAX >> 10);
            return Err(Refusal::new(Code::TooLong, message));
        }
        Ok(())
    }
}

fn parse_umask(text: &str) -> Result<u32, Refusal> {
    match u32::from_str_radix(text, 8) {
        Ok(mask) if mask <= 0o777 => Ok(mask),
        _ => {
            Err(Refusal::invalid(format!("invalid umask={}: use an octal number up to 777, such as 022", shown(text))))
        }
    }
}

fn parse_variable(text: &str) -> Result<(String, String), Refusal> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err(Refusal::invalid(format!("invalid environment variable '{}': use NAME=VALUE", shown(text)))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_printed_spec_parses_to_itself(
            args in proptest::collection::vec("[^\0]{0,20}", 0..5),
            env in proptest::collection::vec(("[A-Z]{1,5}", "[^\0]{0,20}"), 0..5),
            cwd in proptest::option::of("[^\0]{0,20}"),
            size: Option<(u16, u16)>,
            is_service: bool,
            umask in proptest::option::of(0..0o1000_u32),
        ) {
            let argv = [vec!["program".to_owned()], args].concat();
            let terminal = size.map(|(columns, rows)| WindowSize { columns, rows });
            let share = is_service.then_some(7);
            let spec = SessionSpec { argv, env, user: cwd.clone(), cwd, terminal, is_service, share, umask };
            prop_assert_eq!(SessionSpec::parse(&spec.print()), Ok(spec));
        }
    }

    #[test]
    fn bad_specs_are_refused() {
        for line in [
            "",
            "arg=''",
            "arg",
            "arg=x env=A",
            "arg=x env==1",
            "arg=x tty=80",
            "arg=x tty=1x70000",
            "a=b",
            "arg=x umask=8",
        ] {
            assert_eq!(SessionSpec::parse(line).unwrap_err().code, Code::Invalid, "{line}");
        }
        let long = format!("arg={}", "x".repeat(SPEC_BYTES_MAX));
        assert_eq!(SessionSpec::parse(&long).unwrap_err().code, Code::TooLong);
    }
}
