//! Runs the real tools, in a shell that is on the host or in a guest.

use crate::support::wait::{TEST_TIMEOUT, wait_for_some};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command};

/// Runs each line of its input. `read` takes no more than the line, so a command can read the bytes that follow it.
const SHELL_LOOP: &str = r#"while read -r line; do eval "$line"; echo $?; done"#;

const MOUNT_TOOLS: &[&str] = &["cp", "cat", "dd", "tee"];
/// The second sends no Content-Length.
const HTTP_TOOLS: &[&str] = &["curl", "cat | curl"];

#[derive(Debug)]
pub enum Outcome {
    Written,
    /// With the message, or an empty one if the writer cannot find it.
    Refused(String),
}

/// A shell whose working directory is for scratch files. `$TREE` is a mount point or a URL.
pub struct Writer {
    pub name: &'static str,
    is_http: bool,
    shell: BufReader<std::fs::File>,
    process: Option<Child>,
    /// The contents of the file `source`.
    source: Vec<u8>,
}

impl Writer {
    pub fn on_mount(name: &'static str, mount: &Path, scratch: &Path) -> Writer {
        Writer::on_host(name, false, &[("TREE", mount.to_str().unwrap())], scratch)
    }

    pub fn over_http(url: &str, token: &str, scratch: &Path) -> Writer {
        Writer::on_host("HTTP", true, &[("TREE", &format!("{url}/tree")), ("TOKEN", token)], scratch)
    }

    fn on_host(name: &'static str, is_http: bool, variables: &[(&str, &str)], scratch: &Path) -> Writer {
        let (ours, theirs) = UnixStream::pair().unwrap();
        ours.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let mut shell = Command::new("dash");
        shell.args(["-c", SHELL_LOOP]).current_dir(scratch).envs(variables.iter().copied());
        shell.stdin(OwnedFd::from(theirs.try_clone().unwrap())).stdout(OwnedFd::from(theirs));
        Writer::new(name, is_http, ours.into(), Some(shell.spawn().unwrap()))
    }

    /// Mounts the tree in the image `peer`, and connects a shell to the host's `shell_port`.
    pub fn guest_script(tree_port: u16, shell_port: u16) -> String {
        format!(
            "export TREE=/9p; mkdir -p $TREE /scratch; mount -t tmpfs tmp /scratch; cd /scratch\n\
             mount -t 9p -o trans=tcp,port={tree_port},cache=none,aname=:linux 10.0.2.2 $TREE\n\
             nc 10.0.2.2 {shell_port} -e dash -c '{SHELL_LOOP}'\n"
        )
    }

    pub fn in_guest(listener: &TcpListener) -> Writer {
        listener.set_nonblocking(true).unwrap();
        let (stream, _) = wait_for_some("the guest's shell", || listener.accept().ok());
        stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        Writer::new("Linux's 9P client", false, stream.into(), None)
    }

    fn new(name: &'static str, is_http: bool, socket: OwnedFd, process: Option<Child>) -> Writer {
        Writer { name, is_http, shell: BufReader::new(socket.into()), process, source: Vec::new() }
    }

    pub fn tools(&self) -> &'static [&'static str] {
        if self.is_http { HTTP_TOOLS } else { MOUNT_TOOLS }
    }

    /// A POST opens a file for reading too.
    pub fn reads_replies(&self) -> bool {
        self.is_http
    }

    /// Copies the bytes to a file of the tree. Returns whether the tool has succeeded.
    pub fn copy(&mut self, tool: &str, bytes: &[u8], is_sparse: bool, path: &str) -> bool {
        if self.source != bytes {
            let receive = format!("dd of=source bs={} count=1 iflag=fullblock status=none", bytes.len());
            assert!(self.run(&receive, bytes));
            self.source = bytes.to_vec();
        }
        let curl = r#"curl -qs --fail-with-body -o reply --noproxy '*' -H "Authorization: Bearer $TOKEN""#;
        let command = match tool {
            "cp" if is_sparse => format!("cp --sparse=always source sparse && cp sparse $TREE/{path}"),
            "cp" => format!("cp source $TREE/{path}"),
            "cat" => format!("cat source > $TREE/{path}"),
            // The kernel splits a write of this size.
            "dd" => format!("dd if=source of=$TREE/{path} bs=100k"),
            "tee" => format!("tee $TREE/{path} < source"),
            "curl" => format!("{curl} --data-binary @source $TREE/{path}?nonblock"),
            "cat | curl" => format!("cat source | {curl} -X POST -T - $TREE/{path}?nonblock"),
            _ => panic!("{tool}"),
        };
        self.run(&format!("{{ {command}; }} < /dev/null > /dev/null 2>&1"), &[])
    }

    fn run(&mut self, command: &str, input: &[u8]) -> bool {
        self.shell.get_mut().write_all(&[command.as_bytes(), b"\n", input].concat()).unwrap();
        let mut status = String::new();
        self.shell.read_line(&mut status).unwrap_or_else(|error| panic!("{}: {command}: {error}", self.name));
        status.trim().parse::<u8>().unwrap_or_else(|_| panic!("{}: {command}: {status:?}", self.name)) == 0
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
