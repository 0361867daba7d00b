//! `exec`, `cp`, `console` and the files under `vms/ID/exec`, against the real `tiny` guest. Each test boots it once.

mod copy;
mod dial;
mod exec;
mod files;
mod terminal;

use crate::node::fixture::Node;
use crate::support::wait::wait_for;
use std::process::{Command, Output, Stdio};

/// These share one boot. The last powers the guest off.
#[test]
fn copies_terminals_and_connections_reach_the_guest() {
    let fixture = Fixture::boot();
    copy::files_and_directories_are_copied_whole_or_not_at_all(&fixture);
    terminal::exec_gives_the_command_a_terminal(&fixture);
    dial::dial_and_forward_carry_bytes_and_a_half_close(&fixture);
    terminal::the_console_is_raw_until_it_detaches(&fixture);
}

/// A node with the running VM `web`, and a scratch directory.
struct Fixture {
    node: Node,
    scratch: tempfile::TempDir,
}

impl Fixture {
    fn boot() -> Fixture {
        let fixture = Fixture { node: Node::qemu(), scratch: tempfile::tempdir().unwrap() };
        fixture.node.new_vm("name=web image=tiny memory=192M").unwrap();
        fixture.start();
        fixture
    }

    fn start(&self) {
        self.node.write("vms/web/ctl", "start\n").unwrap();
        assert_eq!(self.node.read("vms/web/ready"), "ready\n");
    }

    /// Runs a bash script in the scratch directory. `$EXEC` is the VM's exec directory.
    fn bash(&self, script: &str) -> Output {
        let exec = self.node.mount().join("vms/web/exec");
        let variables = [("EXEC", exec.to_str().unwrap()), ("SCRATCH", self.scratch.path().to_str().unwrap())];
        self.node.shell_with("bash", &format!("set -eo pipefail; cd \"$SCRATCH\"\n{script}"), &variables)
    }

    /// The standard output of a script that must succeed.
    #[track_caller]
    fn ok(&self, script: &str) -> String {
        let Output { status, stdout, stderr } = self.bash(script);
        let (stdout, stderr) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
        assert!(status.success(), "{script}\n{status}\n{stdout}\n{stderr}\n{}", self.node.read("err"));
        stdout.into_owned()
    }

    #[track_caller]
    fn fails(&self, script: &str, code: i32, message: &str) {
        let Output { status, stderr, .. } = self.bash(script);
        let stderr = String::from_utf8_lossy(&stderr);
        assert!(status.code() == Some(code) && stderr.contains(message), "{script}\n{status}\n{stderr}");
    }

    /// `blixard` with these arguments and piped standard streams.
    fn command(&self, arguments: &[&str]) -> Command {
        self.piped(env!("CARGO_BIN_EXE_blixard"), arguments)
    }

    fn piped(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(program);
        command.args(arguments).env("BLIXARD", self.node.dial()).current_dir(self.scratch.path());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Waits until a shell line succeeds in the guest.
    fn wait_in_guest(&self, line: &str) {
        wait_for(line, || self.command(&["exec", "web", "sh", "-c", line]).output().unwrap().status.success());
    }

    fn wait_for_no_sessions(&self) {
        wait_for("the sessions to end", || self.ok("ls $EXEC") == "new\n");
    }
}
