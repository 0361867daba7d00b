//! The last line of `err` is the user's last mistake, whatever programs try on their own afterwards.

use super::fixture::{Node, simulated};
use std::process::{Child, Command, Stdio};

/// Saves a bad route with vim, then checks what may and what may not replace its message. vim also tries to create a
/// swap file, a probe file and a backup, and restores the file's mode.
const SCRIPT: &str = r#"
# vim falls back to the home directory for its backup, where concurrent tests would collide.
scratch=$(mktemp -d); export HOME=$scratch; trap 'rm -r "$scratch"' EXIT
last() { tail -n 1 err | cut -d ' ' -f 2-7; }
edit() { vim -N -u NONE -i NONE --not-a-term -c 'set backupskip= directory=.' "$@" -c 'q!' > /dev/null 2>&1; }
before=$(wc -l < err)
edit -c 'normal Obad rule' -c w jobs/routes; last
edit jobs/routes; edit status; ls -l jobs > /dev/null; ls .git jobs/nowhere status/x 2> /dev/null
chmod --reference=jobs/routes jobs/routes 2> /dev/null; chown --reference=jobs/routes jobs/routes 2> /dev/null
echo $(($(wc -l < err) - before))
chmod 600 jobs/routes 2> /dev/null; last
touch jobs/rotues 2> /dev/null; last
"#;

const EXPECTED: &str = "\
line 1, column 1: invalid rule:
1
no permission: owners, modes and times
no permission to create the file
";

fn run_script(node: &Node, directory: &str) -> String {
    String::from_utf8(node.shell("bash", &format!("cd {directory}{SCRIPT}")).stdout).unwrap()
}

#[test]
fn vim_does_not_bury_a_mistake_on_the_nodes_mount() {
    assert_eq!(run_script(&simulated(), "."), EXPECTED);
}

/// A `blixard mount` process, which unmounts on drop.
struct Mount(Child);

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = rustix::process::kill_process(rustix::process::Pid::from_child(&self.0), rustix::process::Signal::TERM);
        let _ = self.0.wait();
    }
}

#[test]
fn vim_does_not_bury_a_mistake_on_a_remote_mount() {
    let node = simulated();
    let directory = node.dir().join("remote");
    std::fs::create_dir(&directory).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
    let _mount = Mount(command.args(["mount", &node.dial()]).arg(&directory).stdout(Stdio::null()).spawn().unwrap());
    crate::support::wait::wait_for("the mount", || directory.join("err").exists());
    assert_eq!(run_script(&node, directory.to_str().unwrap()), EXPECTED);
}
