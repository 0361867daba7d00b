//! A cloud image, as in docs/vms/cloud-init.md. A boot under emulation takes minutes, so CI boots it once, and
//! one long test checks everything else that needs only one boot.

use crate::cluster::lab::{Lab, NAMES, Node, cluster_with_config};
use crate::support::wait::{TEST_TIMEOUT, wait_for, wait_for_some};
use crate::transcript::{check_output, load_steps, to_script};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The lab's second host acts as the outside world. It has no route to the guests.
const OUTSIDE: usize = 1;
const OUTSIDE_ADDRESS: &str = "10.98.0.2";
const KEY_OPTIONS: &str = r#"from="10.0.0.0/8",no-pty"#;

const USERDATA: &str = "\
#cloud-config
write_files:
  - path: /srv/index.html
    content: served by the guest
runcmd:
  - [systemd-run, python3, -m, http.server, '80', --directory, /srv]
";

#[test]
fn cloud_init_configures_a_stock_cloud_image() {
    let lab = Lab::new(2);
    let _upstream = UpstreamDns::start(&lab);
    let web = Web::launch(&lab, node_with_upstream_dns(&lab));
    web.is_configured_by_cloud_init();
    web.serves_its_published_port(&lab);
    web.node.blixard(&["kill", "web"]);
}

mod soak {
    use super::*;

    mod slowest {
        use super::*;

        #[test]
        fn a_stock_cloud_image_becomes_a_server() {
            let lab = Lab::new(3);
            let _upstream = UpstreamDns::start(&lab);
            let mut web = Web::launch(&lab, node_with_upstream_dns(&lab));

            web.is_configured_by_cloud_init();
            web.resolves_names();
            web.reaches_the_outside_through_nat(&lab);
            web.serves_its_published_port(&lab);
            web.runs_commands_and_copies_files();
            web.outlives_the_daemon(&lab);
            let mut worker = web.migrates_to_a_new_worker(&lab);
            web.takes_new_keys_and_is_reached_over_dial(&lab);

            web.node.blixard(&["kill", "web"]);
            let id = web.status("id");
            web.node.write("vms/web/ctl", "delete\n").unwrap();
            wait_for("the VM's removal", || !web.node.path(&format!("vms/{id}")).exists());
            web.node.blixard(&["image", "rm", "debian"]);
            worker.stop();
            web.node.stop();
        }
    }

    #[test]
    fn a_stock_cloud_image_keeps_its_files_over_a_restart() {
        let lab = Lab::new(1);
        let web = Web::launch(&lab, cluster_with_config("", "qemu", &lab, 1).remove(0));
        web.keeps_its_files_over_a_restart();
        web.node.blixard(&["kill", "web"]);
    }

    #[test]
    fn a_guest_reboots_during_cloud_init_and_is_cloned_with_a_mounted_loop_device() {
        let lab = Lab::new(1);
        let userdata =
            "#cloud-config\nusers: [ann]\nssh_deletekeys: maybe\nruncmd: ['mkdir /a || exit 0; reboot; sleep 999']\n";
        let web = Web::launch_with(&lab, cluster_with_config("", "qemu", &lab, 1).remove(0), userdata);
        let warnings = web.status("cloud-init-warnings");
        assert!(warnings.contains("previous boot ended") && warnings.contains("Invalid cloud-config"), "{warnings}");
        assert_eq!(web.exec("ls /home; find /home -name authorized_keys -size +0"), "ann\n");

        web.exec("mkfs.ext4 -q /loop 16M; mount /loop /mnt; echo unsynced > /mnt/file");
        web.node.blixard(&["snapshot", "create", "web", "mounted"]);
        assert!(web.node.read("vms/web/json").contains(r#""frozen":true"#));
        let source_id = web.exec("touch /mnt/thawed; cat /etc/machine-id");
        web.node.blixard(&["kill", "web"]);
        web.node.write("vms/web/ctl", "set name=source\n").unwrap();
        web.node.blixard(&["clone", "source/mounted", "web"]);
        web.node.blixard(&["start", "--ready", "web"]);
        assert_eq!(web.exec("mount /loop /mnt; cat /mnt/file"), "unsynced\n");
        assert_ne!(web.exec("cat /etc/machine-id"), source_id);
        let logged = "journalctl -b -n 1 -o cat --output-fields _MACHINE_ID; systemctl is-system-running --wait";
        assert_eq!(web.exec(logged), web.exec("cat /etc/machine-id") + "running\n");
        web.node.blixard(&["kill", "web"]);
    }

    #[test]
    fn a_restored_cloud_image_does_not_repeat_its_first_boot() {
        let lab = Lab::new(1);
        let web = Web::launch(&lab, cluster_with_config("", "qemu", &lab, 1).remove(0));
        let show = "cat /srv/index.html /etc/ssh/ssh_host_*.pub";
        let before = web.exec(&format!("echo edited > /srv/index.html; {show}"));
        let backups = web.file("backups");
        for command in [["backup", "create", "web", &backups].as_slice(), &["kill", "web"], &["rm", "vms/1"]] {
            web.node.blixard(command);
        }
        wait_for("the VM's removal", || !web.node.path("vms/1").exists());
        web.node.blixard(&["backup", "restore", &backups]);
        web.node.blixard(&["start", "web"]);
        assert_eq!(web.node.read("vms/web/ready"), "ready\n");
        assert_eq!(web.exec(&format!("cloud-init status --wait >/dev/null; {show}")), before);
        assert_eq!(web.exec("hostname -I").trim(), web.node.read("vms/web/ip").trim(), "it has its new address");
        web.node.blixard(&["kill", "web"]);
    }
}

fn node_with_upstream_dns(lab: &Lab) -> Node {
    let config = format!("[network]\ndns_upstream = ['{OUTSIDE_ADDRESS}']\n");
    cluster_with_config(&config, "qemu", lab, 1).remove(0)
}

struct Web {
    node: Node,
    namespace: String,
    directory: PathBuf,
}

impl Web {
    fn launch(lab: &Lab, node: Node) -> Web {
        Web::launch_with(lab, node, USERDATA)
    }

    fn launch_with(lab: &Lab, node: Node, text: &str) -> Web {
        let web = Web { node, namespace: lab.namespace(0), directory: lab.dir().to_owned() };
        let (key, userdata) = (web.file("key"), web.file("web.yaml"));
        output_of(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-C", "ann's key", "-f", &key]));
        let ssh_key = format!("ssh-key={KEY_OPTIONS} {}", std::fs::read_to_string(web.file("key.pub")).unwrap().trim());
        std::fs::write(&userdata, text).unwrap();

        web.node.blixard(&["image", "import", "debian", crate::support::images::cloud_image().to_str().unwrap()]);
        web.node.blixard(&["image", "import", "rescue", super::devices::ISO]);
        let attributes = ["memory=1G", "disk=10G", &ssh_key, "publish=8080:80", "cdrom=rescue"];
        let flags = ["--userdata", &userdata, "--timeout", "15m"];
        web.node.blixard(&[&["launch", "debian", "web"], &attributes[..], &flags].concat());
        web
    }

    fn is_configured_by_cloud_init(&self) {
        assert_eq!(self.status("cloud-init"), "done", "{}", self.node.read("vms/web/status"));
        assert_eq!(self.ssh("hostname; id -un; cat /srv/index.html"), "web\ndebian\nserved by the guest");
        assert!(self.ssh("cat .ssh/authorized_keys").starts_with(KEY_OPTIONS));
        assert_eq!(self.exec("find /root -name authorized_keys -size +0"), "");
        assert_eq!(self.status("cloud-init-warnings"), "");
        assert_eq!(self.exec("blkid -o value -s TYPE /dev/sr0"), "iso9660\n");
        let root_gib: u64 = self.exec("df --output=size -BG / | tail -n 1 | tr -dc 0-9").parse().unwrap();
        assert_eq!(root_gib, 10, "the root file system has grown from 2 GiB");
        assert_eq!(self.exec("systemctl is-system-running --wait || systemctl --failed"), "running\n");
    }

    fn resolves_names(&self) {
        let address_of = |name: &str| self.exec(&format!("getent ahostsv4 {name} | head -n 1 | cut -d' ' -f1"));
        // Another VM, because the guest can answer for its own name from /etc/hosts.
        self.node.new_object("vms/new", "name=db image=debian").unwrap();
        wait_for("the new VM's name", || address_of("db.blixard") == self.node.read("vms/db/ip"));
        assert_eq!(address_of("outside.example").trim(), OUTSIDE_ADDRESS);
        self.node.write("vms/db/ctl", "delete\n").unwrap();
    }

    fn reaches_the_outside_through_nat(&self, lab: &Lab) {
        let listener = outside(lab, || TcpListener::bind((OUTSIDE_ADDRESS, 7000)).unwrap());
        self.exec(&format!("echo hello > /dev/tcp/{OUTSIDE_ADDRESS}/7000"));
        let (connection, peer) = listener.accept().unwrap();
        assert_eq!(peer.ip().to_string(), self.node.address(), "the guest appears as its host");
        assert_eq!(std::io::read_to_string(connection).unwrap(), "hello\n");
    }

    fn serves_its_published_port(&self, lab: &Lab) {
        assert_serves_the_page(wait_for_some("the guest's web server", || self.connect_to_published_port(lab).ok()));
    }

    fn runs_commands_and_copies_files(&self) {
        let failing = self.node.command(&["exec", "web", "--", "sh", "-c", "echo no >&2; exit 3"]).output().unwrap();
        assert_eq!((failing.status.code(), failing.stderr.as_slice()), (Some(3), b"no\n".as_slice()));

        let (sent, received) = (self.file("sent"), self.file("received"));
        let bytes: Vec<u8> = (0..750_000_u32).flat_map(u32::to_le_bytes).collect();
        std::fs::write(&sent, &bytes).unwrap();
        self.node.blixard(&["cp", &sent, "web:/root/copy"]);
        self.node.blixard(&["cp", "web:/root/copy", &received]);
        assert!(std::fs::read(received).unwrap() == bytes, "the file was corrupted in transit");
    }

    fn outlives_the_daemon(&mut self, lab: &Lab) {
        let boot = self.boot_id();
        let open = self.connect_to_published_port(lab).unwrap();
        self.node.kill();
        assert_serves_the_page(self.connect_to_published_port(lab).unwrap());
        self.node.start(&[]);
        assert_serves_the_page(open);
        assert_eq!(self.boot_id(), boot, "the guest was not restarted");
        assert_eq!(self.status("cloud-init"), "done");
    }

    /// The worker has to fetch the image first.
    fn migrates_to_a_new_worker(&self, lab: &Lab) -> Node {
        let mut worker = Node::new(lab, OUTSIDE + 1);
        (worker.hypervisor, worker.flags) = ("qemu", self.node.flags.clone());
        worker.join_as(&self.node, "worker");
        let boot = self.boot_id();
        wait_for("the worker to be a possible target", || self.node.write("vms/web/ctl", "migrate\n").is_ok());
        assert_eq!(self.node.read("vms/web/wait"), "running\n");
        assert_eq!(self.status("node"), NAMES[worker.index], "{}", self.status("migration-error"));
        assert_eq!(self.boot_id(), boot, "the guest was not restarted");
        self.exec("sync; echo 1 > /proc/sys/vm/drop_caches");
        assert_eq!(self.ssh("cat /srv/index.html"), "served by the guest");
        assert_eq!(self.status("cloud-init"), "done");
        worker
    }

    /// Through a node that no longer runs the VM.
    fn takes_new_keys_and_is_reached_over_dial(&self, lab: &Lab) {
        let steps = load_steps("cloud-image.sh");
        let programs = Path::new(env!("CARGO_BIN_EXE_blixard")).parent().unwrap();
        let mut bash = in_namespace(&lab.namespace(OUTSIDE), "bash");
        bash.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
        bash.env("BLIXARD", format!("unix!{}/sock", self.node.data().display())).env("SCRATCH", &self.directory);
        check_output(&steps, &output_of(bash.args(["-c", &to_script(&steps)])), &|| self.node.log_text());
    }

    fn keeps_its_files_over_a_restart(&self) {
        let boot = self.boot_id();
        // Not synced: only a clean shutdown writes it to the disk.
        self.exec("echo kept > /root/note");
        self.node.write("vms/web/ctl", "set grace=10m\n").unwrap();
        self.node.blixard(&["restart", "web"]);
        assert_eq!(self.node.read("vms/web/ready"), "ready\n");
        assert_ne!(self.boot_id(), boot);
        assert_eq!(self.exec("cat /root/note"), "kept\n");
    }

    fn file(&self, name: &str) -> String {
        self.directory.join(name).to_str().unwrap().to_owned()
    }

    fn status(&self, key: &str) -> String {
        self.node.value("vms/web/status", key).unwrap_or_default()
    }

    fn exec(&self, script: &str) -> String {
        self.node.blixard(&["exec", "web", "--", "bash", "-c", script])
    }

    fn boot_id(&self) -> String {
        self.exec("cat /proc/sys/kernel/random/boot_id")
    }

    fn ssh(&self, script: &str) -> String {
        let mut ssh = in_namespace(&self.namespace, "ssh");
        ssh.args(["-F", "none", "-i", &self.file("key"), "-o", "BatchMode=yes", "-o", "StrictHostKeyChecking=no"]);
        ssh.args(["-o", &format!("UserKnownHostsFile={}", self.file("known_hosts"))]);
        output_of(ssh.arg(format!("debian@{}", self.node.read("vms/web/ip").trim())).arg(script))
    }

    fn connect_to_published_port(&self, lab: &Lab) -> std::io::Result<TcpStream> {
        let host = self.node.address();
        outside(lab, || TcpStream::connect((host, 8080)))
    }
}

impl Drop for Web {
    /// A guest outlives its daemon, so a failed test has to stop it.
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("console of web:\n{}", self.node.try_read("vms/web/log").unwrap_or_default());
            let _ = self.node.command(&["kill", "web", "--timeout", "30s"]).output();
        }
    }
}

fn assert_serves_the_page(mut connection: TcpStream) {
    connection.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    connection.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).unwrap();
    assert!(response.ends_with("served by the guest"), "{response}");
}

/// Creates a socket in the outside's namespace.
fn outside<T: Send>(lab: &Lab, create: impl FnOnce() -> T + Send) -> T {
    let namespace = std::fs::File::open(Path::new("/run/netns").join(lab.namespace(OUTSIDE))).unwrap();
    let enter_and_create = || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
        create()
    };
    std::thread::scope(|scope| scope.spawn(enter_and_create).join().unwrap())
}

fn in_namespace(namespace: &str, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    command.arg(format!("--net=/run/netns/{namespace}")).arg(program).stdin(Stdio::null());
    command
}

fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// A name server on the outside that knows only `outside.example`.
struct UpstreamDns(Child);

impl UpstreamDns {
    fn start(lab: &Lab) -> UpstreamDns {
        let mut dnsmasq = in_namespace(&lab.namespace(OUTSIDE), "dnsmasq");
        dnsmasq.args(["--keep-in-foreground", "--conf-file=/dev/null", "--pid-file=", "--no-resolv", "--no-hosts"]);
        dnsmasq.args(["--local=/example/", &format!("--host-record=outside.example,{OUTSIDE_ADDRESS}")]);
        UpstreamDns(dnsmasq.spawn().unwrap())
    }
}

impl Drop for UpstreamDns {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
