//! `mount.blixard`: the helper that mount(8) runs for `-t blixard`. It is this program under another name.
//!
//! The kernel's 9P client gets one end of a socket pair, and a background process, `blixard relay`, the other. The
//! unmount closes the kernel's end, which ends the relay.

mod identity_path;
mod options;

use super::client::block_on;
use super::guest_access::is_export;
use blixard_ninep::client::{ClientOptions, NodeList};
use blixard_ninep::identity::Identity;
use blixard_ninep::relay::relay;
use blixard_text::Dial;
use clap::Parser;
use options::{Access, MountOptions};
use rustix::io::Errno;
use rustix::mount::MountFlags;
use std::ffi::CString;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

const NAME: &str = "mount.blixard";
/// The exit statuses of mount(8).
const EXIT_USAGE: u8 = 1;
const EXIT_SYSTEM: u8 = 2;
const EXIT_MOUNT_FAILED: u8 = 32;

/// Mount a Blixard cluster with the kernel's 9P client. mount(8) runs this for 'mount -t blixard'.
#[derive(Debug, Parser)]
#[command(name = NAME, version)]
struct HelperArgs {
    /// The nodes, such as alpha, alpha,beta or tls!alpha!5640; or the unix!PATH of 'blixard exportfs'
    nodes: String,
    /// The mount point
    dir: PathBuf,
    /// identity=FILE; access=UID or access=any (default: root and the owner of FILE); aname=SUBTREE; msize=BYTES; and
    /// the generic options of mount(8)
    #[arg(short, value_name = "OPTIONS")]
    options: Vec<String>,
    /// Ignore unknown options
    #[arg(short)]
    sloppy: bool,
    /// Check the options, the identity and the nodes, but do not mount
    #[arg(short)]
    fake: bool,
    /// Ignored: /etc/mtab is never written
    #[arg(short = 'n')]
    _no_mtab: bool,
    /// Print what was mounted
    #[arg(short)]
    verbose: bool,
    /// Ignored: the file system type
    #[arg(short = 't', value_name = "TYPE")]
    _type: Option<String>,
    /// Not supported
    #[arg(short = 'N', hide = true)]
    namespace: Option<String>,
}

/// An exit status and its message.
type HelperError = (u8, String);

/// Whether this process was started under the helper's name.
pub(super) fn is_invoked() -> bool {
    std::env::args_os().next().is_some_and(|program| Path::new(&program).file_name().is_some_and(|name| name == NAME))
}

pub(super) fn main() -> ExitCode {
    // Failures to print cannot be reported.
    match HelperArgs::try_parse().map(|args| mount(&args)) {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Ok(Err((status, message))) => {
            let _ = writeln!(io::stderr(), "{NAME}: {message}");
            ExitCode::from(status)
        }
        Err(usage) => {
            let _ = usage.print();
            if usage.use_stderr() { ExitCode::from(EXIT_USAGE) } else { ExitCode::SUCCESS }
        }
    }
}

fn mount(args: &HelperArgs) -> Result<(), HelperError> {
    if args.namespace.is_some() {
        return Err((EXIT_USAGE, "-N is not supported; run mount in that namespace, with nsenter(1)".to_owned()));
    }
    let nodes = args.nodes.parse::<NodeList>().map_err(|refusal| (EXIT_USAGE, refusal.message))?;
    let options = MountOptions::parse(&args.options.join(","), args.sloppy).map_err(|message| (EXIT_USAGE, message))?;
    let failed = |errno| mount_error(&args.dir, errno);
    if options.is_remount {
        return if args.fake {
            Ok(())
        } else {
            rustix::mount::mount_remount(&args.dir, options.flags, "").map_err(failed)
        };
    }
    let system = |error: io::Error| (EXIT_SYSTEM, format!("cannot start the relay: {error}"));
    let identity = std::path::absolute(options.identity.clone().unwrap_or_else(Identity::default_path));
    let identity = identity.map_err(system)?;
    let (access, owner) = check(&nodes, &identity, &options).map_err(|message| (EXIT_MOUNT_FAILED, message))?;
    if !args.fake {
        let (socket, flags) = match guest_export(&nodes).map_err(system)? {
            // A guest's absolute link would lead to a file of this host.
            Some(path) => (UnixStream::connect(path), options.flags | MountFlags::NOSYMFOLLOW),
            None => (start_relay(&nodes, &identity, owner, access), options.flags),
        };
        let socket = socket.map_err(system)?;
        let data =
            CString::new(options.for_kernel(socket.as_raw_fd(), access)).map_err(|error| system(error.into()))?;
        // `mount -a` recognizes a mounted entry by its source, so that stays as it was written.
        rustix::mount::mount(args.nodes.as_str(), &args.dir, "9p", flags, data.as_c_str()).map_err(failed)?;
    }
    if args.verbose {
        let users = match access {
            Access::Uid(uid) => format!("uid {uid}"),
            Access::RootAnd(uid) => format!("root and uid {uid}"),
            Access::Any => "all local users".to_owned(),
        };
        let _ = writeln!(io::stdout(), "{NAME}: {nodes} on {}, for {users}", args.dir.display());
    }
    Ok(())
}

/// Connects once, because the kernel could report only an errno. Returns who may use the mount, and the owner
/// of the identity file if one is needed.
fn check(nodes: &NodeList, identity: &Path, options: &MountOptions) -> Result<(Access, Option<u32>), String> {
    let client_options =
        ClientOptions { identity: Some(identity.to_owned()), aname: options.subtree.clone(), ..Default::default() };
    block_on(async { nodes.connect(&client_options).await.map(drop).map_err(|error| error.to_string()) })?;
    let file = nodes.uses_tls().then(|| identity.metadata()).transpose();
    let owner = file.map_err(|error| format!("{}: {error}", identity.display()))?.map(|file| file.uid());
    if let Some(owner) = owner {
        identity_path::check(identity, owner)?;
    }
    // Only root and its owner can read an identity, so the mount gives no user more than that user had. Without TLS, a
    // node may take the relay for the user who mounts.
    let is_all_tls = nodes.dials().iter().all(|dial| matches!(dial, Dial::Tls { .. }));
    let default = owner.filter(|uid| is_all_tls && *uid != 0).map_or(Access::Uid(0), Access::RootAnd);
    Ok((options.access.unwrap_or(default), owner))
}

/// The socket, if `blixard exportfs` serves it. It gets no relay, which can reopen only the files of a node.
fn guest_export(nodes: &NodeList) -> std::io::Result<Option<&Path>> {
    let [Dial::Unix(path)] = nodes.dials() else { return Ok(None) };
    Ok(is_export(path)?.then_some(path))
}

fn mount_error(dir: &Path, errno: Errno) -> HelperError {
    let (status, remedy) = match errno {
        Errno::PERM => (EXIT_USAGE, "; only root can use the kernel's client; 'blixard mount' needs no privileges"),
        Errno::NODEV => (EXIT_MOUNT_FAILED, "; this kernel has no 9p module; 'blixard mount' uses FUSE instead"),
        Errno::NOENT | Errno::NOTDIR => (EXIT_MOUNT_FAILED, "; the mount point must be an existing directory"),
        _ => (EXIT_MOUNT_FAILED, "; dmesg(1) may have the reason"),
    };
    (status, format!("cannot mount on {}: {errno}{remedy}", dir.display()))
}

/// Starts `blixard relay`, and returns the socket for the kernel. The relay exits when that is closed.
fn start_relay(nodes: &NodeList, identity: &Path, owner: Option<u32>, access: Access) -> io::Result<UnixStream> {
    let (for_kernel, for_relay) = UnixStream::pair()?;
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0("blixard").args(["relay", "--at", &nodes.to_string(), "--identity"]).arg(identity);
    command.args(owner.map(|uid| format!("--owner={uid}")));
    if let Access::RootAnd(uid) = access {
        command.arg(format!("--user={uid}"));
    }
    // It must keep neither a file system busy nor the caller's pipes open.
    command.current_dir("/").stdin(OwnedFd::from(for_relay)).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().map(|_adopted_by_init| for_kernel)
}

/// `blixard relay`: serves the socket on standard input, and logs to syslog.
pub(super) async fn relay_stdin(
    nodes: &NodeList,
    options: ClientOptions,
    owner: Option<u32>,
    user: Option<u32>,
) -> Result<(), String> {
    // The relay runs as root and reads the identity at each connection. The file's owner must not be able to replace it
    // with a link to another user's.
    let options = ClientOptions { identity_owner: owner, ..options };
    // Leave the terminal, whose signals would break the mount. A process group leader cannot, and is no helper's child.
    let _ = rustix::process::setsid();
    let subscriber = tracing_subscriber::fmt().with_writer(|| Syslog).with_ansi(false).without_time();
    let _already_installed = subscriber.log_internal_errors(false).try_init();
    let socket = || {
        let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        socket.set_nonblocking(true)?;
        tokio::net::UnixStream::from_std(socket)
    };
    let socket = socket().map_err(|error| format!("standard input must be a socket: {error}"))?;
    let ended = relay(socket, nodes, &options, user).await.map_err(|error| error.to_string());
    ended.inspect_err(|error| blixard_util::error!(%error, "the relay has stopped; mount again"))
}

/// Sends each write to the system log as one message, without ever blocking.
struct Syslog;

impl Write for Syslog {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        /// The facility `daemon` with the severity `notice`.
        const PRIORITY: u8 = 3 * 8 + 5;
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        let header = format!("<{PRIORITY}>{NAME}[{}]: ", std::process::id());
        socket.send_to(&[header.as_bytes(), line.trim_ascii()].concat(), "/dev/log")?;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
