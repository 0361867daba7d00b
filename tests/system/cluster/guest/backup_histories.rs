//! Random histories of disks under a backup plan. A restore must give the newest saved bytes of that very disk, and a
//! disk that was ever saved must keep a backup.

use super::shell::Shell;
use crate::cluster::lab::{Lab, new_nodes};
use crate::support::random::Random;

const END: &str = "--8<--";
/// So few that they pass from one disk to another.
const NAMES: [&str; 4] = ["a", "b", "c", "d"];

#[derive(Clone, Default)]
struct Disk {
    is_vm: bool,
    name: &'static str,
    is_deleted: bool,
    /// Each write has a new value.
    byte: u8,
    saved_byte: Option<u8>,
    /// The VM that a volume is attached to, as an index of the disks.
    vm: Option<usize>,
    /// The volumes in a VM's last backup.
    saved_volumes: Vec<usize>,
}

impl Disk {
    fn path(&self) -> String {
        format!("{}/{}", if self.is_vm { "vms" } else { "volumes" }, self.name)
    }
}

struct History<'a> {
    shell: Shell<'a>,
    random: Random,
    disks: Vec<Disk>,
    last_byte: u8,
    restores: usize,
}

impl History<'_> {
    fn try_run(&mut self, command: &str) -> Result<String, String> {
        println!("$ {command}");
        self.shell.send(command);
        let output = self.shell.read_until(Some(END));
        output.strip_suffix("ok\n").map(|text| text.trim().to_owned()).ok_or(output)
    }

    fn run(&mut self, command: &str) -> String {
        self.try_run(command).unwrap_or_else(|output| panic!("{command}: {output}"))
    }

    fn existing(&self, filter: impl Fn(&Disk) -> bool) -> Vec<usize> {
        (0..self.disks.len()).filter(|at| !self.disks[*at].is_deleted && filter(&self.disks[*at])).collect()
    }

    fn pick(&mut self, filter: impl Fn(&Disk) -> bool) -> Option<usize> {
        let all = self.existing(filter);
        all.get(self.random.index(all.len().max(1))).copied()
    }

    fn free_name(&mut self, is_vm: bool) -> Option<&'static str> {
        let name = NAMES[self.random.index(NAMES.len())];
        self.existing(|disk| disk.is_vm == is_vm && disk.name == name).is_empty().then_some(name)
    }

    /// None if the step does not fit.
    fn step(&mut self) -> Option<()> {
        match self.random.below(22) {
            choice @ 0..5 => {
                let is_vm = choice < 2;
                let name = self.free_name(is_vm)?;
                self.last_byte += 1;
                self.run(&format!("new_{} {name} {} tags=prod", if is_vm { "vm" } else { "volume" }, self.last_byte));
                self.disks.push(Disk { is_vm, name, byte: self.last_byte, ..Disk::default() });
            }
            5..9 => {
                let at = self.pick(|_| true)?;
                self.last_byte += 1;
                self.disks[at].byte = self.last_byte;
                self.run(&format!("set_byte {} {}", self.disks[at].path(), self.last_byte));
            }
            9..12 => {
                let vm = self.pick(|disk| disk.is_vm)?;
                let volume = self.pick(|disk| !disk.is_vm && disk.vm.is_none())?;
                self.run(&format!("blixard vm attach {} volume={}", self.disks[vm].name, self.disks[volume].name));
                self.disks[volume].vm = Some(vm);
            }
            12..14 => self.pick(|disk| disk.vm.is_some()).map(|at| self.detach(at))?,
            14..16 => {
                let vm = self.pick(|disk| disk.is_vm)?;
                let name = self.free_name(true)?;
                self.run(&format!("blixard rename {} {name}", self.disks[vm].name));
                self.disks[vm].name = name;
            }
            16 => self.pick(|_| true).map(|at| self.delete(at))?,
            17..20 => self.save(),
            _ => self.pick(|_| true).map(|at| self.check_restore(at))?,
        }
        Some(())
    }

    fn detach(&mut self, at: usize) {
        if let Some(vm) = self.disks[at].vm.take() {
            self.run(&format!("blixard vm detach {} volume={}", self.disks[vm].name, self.disks[at].name));
        }
    }

    fn delete(&mut self, at: usize) {
        self.detach(at);
        self.run(&format!(
            "blixard {} delete {}",
            if self.disks[at].is_vm { "vm" } else { "volume" },
            self.disks[at].name
        ));
        self.disks[at].is_deleted = true;
        self.disks.iter_mut().for_each(|disk| disk.vm = disk.vm.filter(|vm| *vm != at));
    }

    /// With a tag, the plan leaves out the detached volumes.
    fn save(&mut self) {
        let is_by_tag = self.pick(|disk| disk.is_vm).is_some() && self.random.below(2) == 0;
        let attributes = format!("tag={} keep-last={}", if is_by_tag { "prod" } else { "" }, 1 + self.random.below(2));
        self.run(&format!("blixard plan set nightly {attributes} && blixard plan run nightly"));
        for at in self.existing(|disk| !is_by_tag || disk.is_vm || disk.vm.is_some()) {
            self.disks[at].saved_byte = Some(self.disks[at].byte);
            self.disks[at].saved_volumes = self.existing(|disk| disk.vm == Some(at));
        }
    }

    fn check_restore(&mut self, at: usize) {
        let disk = self.disks[at].clone();
        let (prefix, paths, delete) = match disk.is_vm {
            true => {
                ("", "vms/copy $(value vms/copy volumes | sed 's|[^,]\\+|volumes/&|g; y/,/ /')", "delete --volumes")
            }
            false => ("volume_", "volumes/copy", "volume delete"),
        };
        let restored =
            self.try_run(&format!("blixard backup restore --plan nightly --backup {prefix}{} --name copy", disk.name));
        match (disk.saved_byte, restored) {
            (None, Err(output)) => return assert!(output.contains("was not found"), "{output}"),
            (None, Ok(output)) => assert!(output.contains("is of an earlier one"), "{output}"),
            (Some(_), Err(output)) => panic!("{} has no backup: {output}", disk.path()),
            (Some(byte), Ok(_)) => {
                let mut expected =
                    Vec::from_iter(disk.saved_volumes.iter().filter_map(|at| self.disks[*at].saved_byte));
                expected.push(byte);
                expected.sort();
                let mut found =
                    Vec::from_iter(self.run(&format!("bytes_of {paths}")).split(' ').flat_map(str::parse::<u8>));
                found.sort();
                assert_eq!(found, expected, "{}", disk.path());
                self.restores += 1;
            }
        }
        self.run(&format!("blixard {delete} copy"));
    }

    fn lose_node(&mut self, node: &str) {
        let mut lost = self.existing(|_| true);
        lost.retain(|at| self.run(&format!("value {} node", self.disks[*at].path())) == node);
        self.run(&format!("lab kill {node} && eventually blixard node forget {node}"));
        let restored = self.try_run("blixard backup restore $SCRATCH/backups --missing");
        let unsaved = Vec::from_iter(lost.iter().copied().filter(|at| self.disks[*at].saved_byte.is_none()));
        match restored {
            Ok(_) => assert!(unsaved.is_empty()),
            Err(output) => assert!(output.ends_with(&format!("still missing: {}\n", unsaved.len())), "{output}"),
        }
        for at in lost {
            match self.disks[at].saved_byte {
                Some(byte) => self.disks[at].byte = byte,
                None => self.delete(at),
            }
        }
        for at in self.existing(|_| true) {
            assert_eq!(self.run(&format!("bytes_of {}", self.disks[at].path())), self.disks[at].byte.to_string());
        }
    }
}

/// Each node is lost after so many steps.
fn play(random: Random, steps: usize, lost_nodes: &[&str]) {
    let lab = Lab::new(1 + lost_nodes.len());
    let mut nodes = new_nodes("qemu", &lab, 1 + lost_nodes.len());
    let (first, others) = nodes.split_first_mut().unwrap();
    first.bootstrap();
    others.iter_mut().for_each(|node| node.join_as(first, "learner"));
    let script = format!(
        "shopt -s nullglob; while read -r line <&9; do
            eval \"$line\" && cat sync {{vms,volumes}}/*/wait >/dev/null && echo ok; echo '{END}'; done"
    );
    let mut history =
        History { shell: Shell::start(&lab, nodes, &script), random, disks: Vec::new(), last_byte: 0, restores: 0 };
    // The disks go to the nodes that will be lost.
    history.run("blixard plan create nightly dir=$SCRATCH/backups && blixard node cordon alpha");
    for node in lost_nodes {
        for _ in 0..steps {
            while history.step().is_none() {}
        }
        if lost_nodes.last() == Some(node) {
            history.run("blixard node uncordon alpha");
        }
        history.lose_node(node);
    }
    history.save();
    history.existing(|_| true).into_iter().for_each(|at| history.check_restore(at));
    assert!(history.restores > 0);
    history.run("clean_up");
    history.shell.send("exit");
    history.shell.finish();
}

#[test]
fn a_short_history() {
    play(Random(1), 40, &["beta"]);
}

mod soak {
    use super::*;

    #[test]
    fn long_histories() {
        let mut seeds = Random::seeded();
        for _ in 0..3 {
            play(Random(seeds.u64()), 70, &["beta", "gamma", "delta"]);
        }
    }
}
