//! The last line of `err` is the user's last mistake, whatever programs try on their own afterwards.

use super::fixture::{Node, simulated};
use std::process::{Child, Command, Stdio};

/// Saves a bad route with vim, then checks what may and what may not replace its message. vim also tries to create a
/// swap file, a probe file and a backup, and restores the file's mode.
const SCRIPT: &str = r#"
last() { tail -n 1 err | cut -d ' ' -f 2-7; }
# vim creates its swap file before it runs any -c, by default in /var/tmp if the tree refuses it.
edit() { vim -N -u NONE -i NONE --not-a-term --cmd 'set backupskip= directory=.,~/' "$@" -c 'q!' >> ~/screen 2>&1; }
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

/// The node's directory is vim's home, so concurrent tests share no swap or backup files.
fn check_script(node: &Node, directory: &str) {
    let output = node.shell_with("bash", &format!("cd {directory}{SCRIPT}"), &[("HOME", node.dir().to_str().unwrap())]);
    let screen = std::fs::read(node.dir().join("screen")).unwrap();
    assert_eq!(String::from_utf8(output.stdout).unwrap(), EXPECTED, "vim showed: {}", screen.escape_ascii());
}

#[test]
fn vim_does_not_bury_a_mistake_on_the_nodes_mount() {
    check_script(&simulated(), ".");
}

/// Another vim's swap file is empty for a moment. A vim that finds it asks what to do, and exits without saving.
#[test]
fn vim_saves_although_another_vim_is_creating_its_swap_file() {
    let node = simulated();
    // ~/tmp stands in for /var/tmp, which follows it in vim's default list.
    std::fs::create_dir(node.dir().join("tmp")).unwrap();
    std::fs::write(node.dir().join("tmp/routes.swp"), "").unwrap();
    check_script(&node, ".");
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
    check_script(&node, directory.to_str().unwrap());
}
