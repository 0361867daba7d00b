//! Guest networking. The host is machine 0 of a lab, and the outside world is machine 1.

pub(super) mod guest;
mod host_bridge;
mod overlay;
mod services;

use super::lab::Lab;
use crate::support::wait::{TEST_TIMEOUT, wait_for};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::process::{Child, Command, Output, Stdio};

const HOST: usize = 0;
const OUTSIDE: usize = 1;
const HOST_ADDRESS: &str = "10.98.0.1";
const OUTSIDE_ADDRESS: &str = "10.98.0.2";
/// The only name that the upstream resolver knows, and its address.
const OUTSIDE_NAME: (&str, &str) = ("outside.example", "192.0.2.80");

/// A network namespace of a lab.
#[derive(Clone)]
pub(super) struct Namespace(String);

impl Namespace {
    pub(super) fn of(lab: &Lab, machine: usize) -> Namespace {
        Namespace(lab.namespace(machine))
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.0)).arg(program).stdin(Stdio::null());
        command
    }

    pub fn try_sh(&self, script: &str) -> Output {
        self.command("sh").args(["-ec", script]).output().unwrap()
    }

    /// Runs a script that must succeed, and returns its output.
    fn sh(&self, script: &str) -> String {
        let Output { status, stdout, stderr } = self.try_sh(script);
        let output = String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned();
        assert!(status.success(), "{script}: {output}");
        output.trim().to_owned()
    }

    /// Moves the calling thread, and the threads and processes that it starts from now on, into the namespace.
    fn enter(&self) {
        let file = std::fs::File::open(format!("/run/netns/{}", self.0)).unwrap();
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
    }

    /// Calls a function in the namespace. The sockets that it creates stay there.
    fn call<T: Send>(&self, function: impl FnOnce() -> T + Send) -> T {
        let entered = || {
            self.enter();
            function()
        };
        std::thread::scope(|scope| scope.spawn(entered).join().unwrap())
    }

    pub(super) fn connect(&self, to: &str) -> std::io::Result<TcpStream> {
        let stream = self.call(|| TcpStream::connect_timeout(&to.parse().unwrap(), TEST_TIMEOUT))?;
        stream.set_read_timeout(Some(TEST_TIMEOUT))?;
        Ok(stream)
    }

    fn sysctl(&self, setting: &str) -> String {
        self.sh(&format!("cat /proc/sys/net/{setting}"))
    }

    /// The pids of its dnsmasq processes.
    fn dnsmasqs(&self) -> Vec<u32> {
        let pids = Command::new("ip").args(["netns", "pids", &self.0]).output().unwrap().stdout;
        let pids = String::from_utf8(pids).unwrap();
        let is_dnsmasq = |pid: &u32| std::fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"dnsmasq\n");
        pids.lines().map(|pid| pid.parse().unwrap()).filter(is_dnsmasq).collect()
    }
}

/// A resolver that knows [`OUTSIDE_NAME`] and forwards nothing.
struct Upstream(Child);

impl Upstream {
    fn start(namespace: &Namespace) -> Upstream {
        let (name, address) = OUTSIDE_NAME;
        let mut command = namespace.command("dnsmasq");
        command.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/example/"]);
        let upstream = Upstream(command.arg(format!("--host-record={name},{address}")).spawn().unwrap());
        wait_for("the upstream resolver", || namespace.connect("127.0.0.1:53").is_ok());
        upstream
    }

    fn address() -> SocketAddr {
        SocketAddr::new(ip(OUTSIDE_ADDRESS), 53)
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Checks that a connection to an echo server works.
fn assert_echoes(stream: &mut TcpStream) {
    let mut reply = [0; 5];
    stream.write_all(b"ping\n").unwrap();
    stream.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b"ping\n");
}
