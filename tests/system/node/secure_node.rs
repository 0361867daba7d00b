//! Test fixture: a node with every kind of listener: FUSE, Unix sockets, TLS, loopback TCP and unauthenticated TCP.

use super::fixture::{Node, init_cluster};
use crate::support::wait::wait_for;
use blixard::ninep::client::{Client, ClientError};
use blixard::text::Dial;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

pub struct SecureNode {
    pub node: Node,
    /// A loopback address unique to this test.
    pub host: String,
}

/// Derived from the pid. Each test has its own process, so addresses do not collide.
fn unique_address() -> String {
    let [_, a, b, c] = std::process::id().to_be_bytes();
    format!("127.{}.{b}.{c}", 64 + a % 64)
}

/// Runs `blixard ca`.
pub fn ca(data: &Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_blixard"))
        .arg("ca")
        .args(arguments)
        .env("BLIXARD_DATA", data)
        .env("BLIXARD", format!("unix!{}/sock", data.parent().unwrap().display()))
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

pub fn ca_stdout(data: &Path, arguments: &[&str]) -> String {
    let output = ca(data, arguments);
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

pub fn ca_error(data: &Path, arguments: &[&str]) -> String {
    let output = ca(data, arguments);
    assert_eq!(output.status.code(), Some(1), "{arguments:?}");
    String::from_utf8(output.stderr).unwrap()
}

impl SecureNode {
    pub fn start() -> SecureNode {
        let host = unique_address();
        let listen = |dial: &str| dial.replace("HOST", &host);
        let (tls, tcp, insecure) = (listen("tls!HOST!5640"), listen("tcp!HOST!5641"), listen("tcp!HOST!5642"));
        let images = super::fixture::images().to_str().unwrap().to_owned();
        let node = Node::prepared(|dir| {
            // Peers get a separate port, since these tests are about other clients.
            init_cluster(&dir.join("data"), &["--advertise", &format!("{host}!5639")]);
            // Other host users need access to the socket and the mount.
            std::fs::set_permissions(dir, PermissionsExt::from_mode(0o755)).unwrap();
            let open = format!("unix!{}/sock", dir.display());
            let arguments = ["--hypervisor", "simulated", "--images", &images, "--listen", &tls, "--listen", &tcp];
            let more = ["--insecure-listen", &insecure, "--listen", &open];
            arguments.iter().chain(&more).map(|a| (*a).to_owned()).collect()
        });
        SecureNode { node, host }
    }

    pub fn unix(&self) -> String {
        format!("unix!{}/sock", self.node.dir().display())
    }

    pub fn tls(&self) -> String {
        format!("tls!{}!5640", self.host)
    }

    pub fn loopback(&self) -> String {
        format!("tcp!{}!5641", self.host)
    }

    pub fn insecure(&self) -> String {
        format!("tcp!{}!5642", self.host)
    }

    /// Issues a new identity file for a user.
    pub fn issue(&self, name: &str) -> PathBuf {
        let path = self.node.dir().join(format!("{name}.pem"));
        ca_stdout(&self.node.data(), &["issue", name, "--out", path.to_str().unwrap()]);
        path
    }

    /// Connects over TLS with this identity.
    pub async fn client(&self, identity: &Path) -> Result<Client, ClientError> {
        let dial: Dial = self.tls().parse().unwrap();
        Client::connect_as(&dial, "", Some(identity)).await
    }

    /// Runs the CLI as `uid`.
    pub fn blixard_as(&self, uid: u32, dial: &str, identity: Option<&Path>, arguments: &[&str]) -> Output {
        let mut command = Command::new("setpriv");
        command.args([&format!("--reuid={uid}"), "--regid=65534", "--clear-groups", env!("CARGO_BIN_EXE_blixard")]);
        command.args(["--at", dial]).args(arguments).stdin(Stdio::null());
        command.env("BLIXARD_IDENTITY", identity.unwrap_or(Path::new("/nowhere")));
        command.output().unwrap()
    }

    /// Waits until the daemon's log contains `what`.
    #[track_caller]
    pub fn wait_for_log(&self, what: &str) {
        wait_for(format_args!("{what:?} in the log"), || self.node.log_text().contains(what));
    }
}
