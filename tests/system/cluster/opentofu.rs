//! The real OpenTofu against three nodes. `terraform_data` is built in, so no provider is downloaded.

use super::lab::{Lab, Node, form_cluster, leader};
use crate::support::skip;
use crate::support::wait::wait_for;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

const BACKEND: &str = r#"
terraform {
  backend "http" {
    address        = "http://127.0.0.1:5680/tofu/prod"
    lock_address   = "http://127.0.0.1:5680/tofu/prod"
    unlock_address = "http://127.0.0.1:5680/tofu/prod"
  }
}"#;

/// Creates a resource for each name. Creating one waits, with the lock held, for as long as the file `hold` exists.
const RESOURCES: &str = r#"
variable "names" { type = string }
resource "terraform_data" "item" {
  for_each = toset(split(",", var.names))
  provisioner "local-exec" { command = "touch creating; while [ -e hold ]; do sleep 0.05; done; rm -f creating" }
}"#;

#[test]
fn opentofu_keeps_its_state_in_the_cluster() {
    let Some(program) = find_tofu() else { return skip::report("tofu is not on PATH") };
    let lab = Lab::new(3);
    let mut nodes: Vec<Node> = (0..3).map(|index| Node::new(&lab, index)).collect();
    nodes.iter_mut().for_each(|node| node.flags = ["--http", "127.0.0.1:5680"].map(str::to_owned).into());
    let mut nodes = form_cluster(nodes);
    nodes[0].new_object("users/new", "name=ann role=operator").unwrap();
    nodes[0].new_object("tofu/new", "name=prod users=ann").unwrap();
    let token = nodes[0].blixard(&["token", "issue", "ann"]);
    nodes.iter().for_each(|node| drop(node.read("sync")));
    let first_leader = leader(&nodes);
    let [here, there] = [1, 2].map(|offset| (first_leader + offset) % 3);
    let [ours, theirs] = [here, there].map(|host| Project::new(&program, &lab, host, token.trim()));

    // A local state is migrated in.
    ours.run("init");
    ours.run("apply -auto-approve -var names=a");
    ours.add_file("backend.tf", BACKEND);
    ours.run("init -migrate-state -force-copy");
    assert_eq!(names_in(&nodes[there].read("tofu/prod/state")), ["a"]);
    theirs.add_file("backend.tf", BACKEND);
    theirs.run("init");

    // A concurrent apply is told who holds the lock. Then the leader dies between the lock and the write.
    let mut held = ours.hold_apply("a,b");
    let (holder, refusal) = (nodes[there].read("tofu/prod/lock"), theirs.fail("apply -auto-approve -var names=a,c"));
    assert!(holder.contains(&lock_field(&refusal, "ID:")), "{holder}\n{refusal}");
    assert!(holder.contains(&lock_field(&refusal, "Who:")), "{holder}\n{refusal}");
    nodes[first_leader].kill();
    ours.release();
    assert!(held.0.wait().unwrap().success(), "{}", ours.read_file("held.log"));
    nodes[first_leader].start(&[]);
    let pulled = theirs.run("state pull");
    assert_eq!(names_in(&pulled), ["a", "b"]);
    assert_eq!(names_in(&nodes[first_leader].read("tofu/prod/state")), ["a", "b"]);

    // A killed apply leaves its lock, until it is broken.
    drop(ours.hold_apply("a,b,c"));
    ours.release();
    let stale = lock_field(&theirs.fail("plan -var names=a,b"), "ID:");
    theirs.run(&format!("force-unlock -force {stale}"));
    theirs.run("apply -auto-approve -var names=b,d");
    let current = nodes[here].read("tofu/prod/state");
    assert_eq!(names_in(&current), ["b", "d"]);
    let [from, to] = [&pulled, &current].map(|state| parse(state)["serial"].to_string());
    let changes = nodes[here].blixard(&["tofu", "diff", "prod", &from, &to]);
    let is_listed = |name| changes.contains(&format!("terraform_data.item[\"{name}\"]"));
    assert_eq!(["a", "b", "d"].map(is_listed), [true, false, true], "{changes}");

    // A push of another lineage needs the workspace's consent, because -force does not reach the server.
    let mut foreign = parse(&pulled);
    (foreign["lineage"], foreign["serial"]) = ("another".into(), 100.into());
    theirs.add_file("foreign.json", &foreign.to_string());
    assert!(theirs.fail("state push -force foreign.json").contains("409"));
    assert_eq!(nodes[here].read("tofu/prod/state"), current);
    nodes[here].write("tofu/prod/ctl", "accept change=lineage\n").unwrap();
    theirs.run("state push -force foreign.json");
    assert_eq!(parse(&ours.run("state pull"))["lineage"], "another");

    // The client carries on from a rollback.
    nodes[here].write("tofu/prod/ctl", &format!("rollback serial={to}\n")).unwrap();
    ours.run("plan -detailed-exitcode -var names=b,d");
    ours.run("apply -auto-approve -var names=d");
    assert_eq!(names_in(&nodes[there].read("tofu/prod/state")), ["d"]);
}

/// `tofu` on PATH, or the one that `./test all` has installed.
pub(super) fn find_tofu() -> Option<PathBuf> {
    let installed = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("opentofu/bin");
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).chain([installed]).map(|dir| dir.join("tofu")).find(|file| file.is_file())
}

fn parse(state: &str) -> Value {
    serde_json::from_str(state).unwrap_or_else(|error| panic!("{error}: {state}"))
}

fn names_in(state: &str) -> Vec<String> {
    let instances = parse(state)["resources"][0]["instances"].take();
    instances.as_array().unwrap().iter().map(|instance| instance["index_key"].as_str().unwrap().to_owned()).collect()
}

/// A line of the "Lock Info" that OpenTofu prints.
fn lock_field(message: &str, label: &str) -> String {
    let value = message.lines().find_map(|line| line.trim().strip_prefix(label));
    value.unwrap_or_else(|| panic!("no {label} in {message}")).trim().to_owned()
}

/// A working directory on one of the lab's hosts.
struct Project {
    program: PathBuf,
    namespace: String,
    dir: PathBuf,
    token: String,
}

/// An apply that holds the lock. Dropping it kills it.
struct HeldApply(Child);

impl Drop for HeldApply {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Project {
    fn new(program: &Path, lab: &Lab, host: usize, token: &str) -> Project {
        let dir = lab.dir().join(format!("project{host}"));
        std::fs::create_dir(&dir).unwrap();
        let project = Project { program: program.into(), namespace: lab.namespace(host), dir, token: token.into() };
        project.add_file("main.tf", RESOURCES);
        project
    }

    fn add_file(&self, name: &str, text: &str) {
        std::fs::write(self.dir.join(name), text).unwrap();
    }

    fn read_file(&self, name: &str) -> String {
        std::fs::read_to_string(self.dir.join(name)).unwrap()
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.namespace)).arg(&self.program).args(arguments.split(' '));
        command.current_dir(&self.dir).stdin(Stdio::null()).env_clear().env("PATH", "/usr/bin:/bin");
        command.env("HOME", &self.dir).env("TMPDIR", &self.dir).env("TF_CLI_ARGS", "-no-color");
        command.env("CHECKPOINT_DISABLE", "1").env("TF_HTTP_USERNAME", "ann").env("TF_HTTP_PASSWORD", &self.token);
        command
    }

    /// Returns the standard output of a command that must succeed.
    fn run(&self, arguments: &str) -> String {
        let output = self.command(arguments).output().unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert!(output.status.success(), "tofu {arguments}: {stdout}{stderr}");
        stdout
    }

    /// Returns the standard error of a command that must fail.
    fn fail(&self, arguments: &str) -> String {
        let output = self.command(arguments).output().unwrap();
        assert!(!output.status.success(), "tofu {arguments} should have failed");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Starts an apply, and waits until it has the lock and is creating a resource.
    fn hold_apply(&self, names: &str) -> HeldApply {
        self.add_file("hold", "");
        let log = std::fs::File::create(self.dir.join("held.log")).unwrap();
        let mut command = self.command(&format!("apply -auto-approve -var names={names}"));
        let mut held = HeldApply(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
        wait_for("the provisioner", || {
            assert!(held.0.try_wait().unwrap().is_none(), "{}", self.read_file("held.log"));
            self.dir.join("creating").exists()
        });
        held
    }

    fn release(&self) {
        std::fs::remove_file(self.dir.join("hold")).unwrap();
        wait_for("the provisioner's end", || !self.dir.join("creating").exists());
    }
}
