//! Random walks: any step after any other on a real guest, which is compared with a model after each.

mod model;
mod steps;

use super::shared_storage;
use super::shell::Shell;
use crate::cluster::lab::Lab;
use crate::support::random::Random;
use model::{Model, Origin, Power, Situation};
use std::collections::{HashSet, VecDeque};
use steps::{STEPS, Step};

const ORIGINS: [Option<Origin>; 7] = [
    Some(Origin::Boot),
    Some(Origin::Resume),
    Some(Origin::Fork),
    Some(Origin::Revert),
    Some(Origin::Migration),
    Some(Origin::Adoption),
    None,
];
/// Runs each line from the test.
const SCRIPT: &str = r#". "$REPOSITORY/tests/transcripts/cluster/walk.bash"
    while read -r line <&9; do eval "$line" || echo @failed; echo @done; done"#;

type Pairs = HashSet<(Situation, &'static str)>;

fn pairs_of(origins: &[Option<Origin>]) -> Pairs {
    let mut pairs = Pairs::new();
    for origin in origins {
        for power in if origin.is_some() { [Power::Running, Power::Paused] } else { [Power::Stopped, Power::Suspended] }
        {
            pairs.extend(STEPS.iter().filter(|step| step.is_possible(power)).map(|step| ((*origin, power), step.name)));
        }
    }
    pairs
}

fn named(name: &str) -> &'static Step {
    STEPS.iter().find(|step| step.name == name).unwrap_or_else(|| panic!("there is no step '{name}'"))
}

/// A shortest sequence that ends with an untried pair.
fn path_to_untried(from: &Model, untried: &Pairs, random: &mut Random) -> Vec<&'static Step> {
    let mut steps = Vec::from_iter(STEPS);
    steps.sort_by_cached_key(|_| random.u64());
    let mut seen = HashSet::new();
    let mut queue = VecDeque::from([(from.clone(), Vec::new())]);
    while let Some((model, path)) = queue.pop_front() {
        for step in steps.iter().copied().filter(|step| step.is_possible(model.power)) {
            let path = [&path[..], &[step]].concat();
            if (step.is_telling)(&model) && untried.contains(&(model.situation(), step.name)) {
                return path;
            }
            let Some(next) = step.after(&model) else { continue };
            if seen.insert((next.situation(), Vec::from_iter(STEPS.iter().map(|step| (step.is_telling)(&next))))) {
                queue.push_back((next, path));
            }
        }
    }
    panic!("no walk leads to {untried:?}");
}

/// Chooses steps until these pairs have been tried, or up to a limit. The model alone decides, so a seed repeats them.
fn plan(mut untried: Pairs, limit: usize, mut random: Random) -> Vec<&'static Step> {
    let mut model = Model::launched();
    let mut steps = Vec::new();
    while !untried.is_empty() && steps.len() < limit {
        let path = match random.below(10) {
            // Without new data, a stale disk would look right.
            0..4 => vec![named("guest write")],
            4 => vec![&STEPS[random.index(STEPS.len())]],
            _ => path_to_untried(&model, &untried, &mut random),
        };
        for step in path {
            if !step.is_possible(model.power) {
                break;
            }
            if (step.is_telling)(&model) {
                untried.remove(&(model.situation(), step.name));
            }
            model = step.after(&model).unwrap_or(model);
            steps.push(step);
        }
    }
    steps
}

struct Walk<'a> {
    shell: Shell<'a>,
    commands: Vec<String>,
    names: Vec<&'static str>,
}

impl Walk<'_> {
    fn run(&mut self, command: &str) -> String {
        println!("$ {command}");
        self.shell.send(command);
        self.shell.read_until(Some("@done"))
    }

    fn expect(&mut self, command: &str, is_accepted: bool) {
        self.commands.push(command.to_owned());
        let output = self.run(command);
        if output.contains("@failed") == is_accepted {
            self.fail(&format!("'{command}' must {}:\n{output}", if is_accepted { "succeed" } else { "be refused" }));
        }
    }

    fn fail(&mut self, problem: &str) -> ! {
        let status = self.run("cat vms/g/status vms/g/devices volumes/list; tail vms/g/log; echo");
        let commands = self.commands.join("\n");
        let names = self.names.join(",");
        panic!(
            "{problem}\n{status}\nThe commands:\n{commands}\n\nTo replay them:\nBLIXARD_WALK='{names}' ./test all a_short_walk"
        );
    }
}

/// Returns the pairs that it has tried.
fn play(image: &str, steps: Vec<&'static Step>) -> Pairs {
    let lab = Lab::new(2);
    let shell = Shell::start(&lab, shared_storage::with_ingress(&lab, 2), SCRIPT);
    let mut walk = Walk { shell, commands: Vec::new(), names: Vec::new() };
    let mut model = Model::launched();
    let mut tried = Pairs::new();
    walk.expect(&format!("begin_walk {image}"), true);
    // Only a running guest shows its disks.
    for step in steps.into_iter().chain([named("vms start")]) {
        let next = step.after(&model);
        walk.names.push(step.name);
        walk.expect(&step.command(&model), next.is_some());
        let mut next = next.unwrap_or(model.clone());
        let expected = next.expected(&model);
        let seen = walk.run(&format!("look {}", model.step));
        if seen != expected {
            walk.fail(&format!("after '{}' in {:?}, expected:\n{expected}saw:\n{seen}", step.name, model.situation()));
        }
        if (step.is_telling)(&model) {
            tried.insert((model.situation(), step.name));
        }
        if next.is_running() {
            next.token = Some(model.step);
        }
        model = Model { step: model.step + 1, ..next };
    }
    walk.expect("clean_up", true);
    walk.shell.finish();
    println!("{} steps have covered {} of {} pairs", model.step, tried.len(), pairs_of(&ORIGINS).len());
    tried
}

#[test]
fn every_verb_of_a_vm_or_a_volume_is_a_step() {
    for kind in ["vms", "volumes"] {
        let files = blixard::fs::reference::files().into_iter().filter(|file| file.name == "ctl");
        let mut files = files.filter(|file| file.directory.trim_start_matches('/').starts_with(kind));
        for verb in files.next().unwrap().verbs {
            let is_step = STEPS.iter().any(|step| step.name.split(' ').take(2).eq([kind, verb.name]));
            assert!(is_step, "add '{kind} {}' to STEPS", verb.name);
        }
    }
}

#[test]
fn a_short_walk() {
    let fixed = "guest write,guest snapshot,vms fork,guest share,guest write,vms remove-nic,vms detach,vms pause,vms add-nic,\
        vms attach,daemon killed,vms resume,vms set defaults,vms remove-snapshot newest,vms suspend,vms migrate,\
        vms resume,guest driver,guest gateway,\
        vms snapshot memory,guest discard,volumes set,vms revert memory,vms migrate,guest reboot,\
        vms pause,vms revert memory,volumes set,vms resume,users disable,users revoke";
    play("tiny", std::env::var("BLIXARD_WALK").as_deref().unwrap_or(fixed).split(',').map(named).collect());
}

mod soak {
    use super::*;

    /// Two walks run at once.
    const STEPS_PER_WALK: usize = 150;

    fn cover(origin: Option<Origin>) {
        let wanted = pairs_of(&[origin]);
        assert!(play("tiny", plan(wanted.clone(), usize::MAX, Random::seeded())).is_superset(&wanted));
    }

    /// A part of the pairs, because the nearest of all would keep a short walk with its first process.
    fn sample(image: &str, salt: u64) {
        let mut random = Random(Random::seeded().u64() ^ salt);
        let mut pairs = Vec::from_iter(pairs_of(&ORIGINS));
        pairs.sort_by_cached_key(|pair| format!("{pair:?}"));
        pairs.sort_by_cached_key(|_| random.u64());
        play(image, plan(pairs.into_iter().take(STEPS_PER_WALK).collect(), STEPS_PER_WALK, random));
    }

    #[test]
    fn every_pair_after_a_boot() {
        cover(Some(Origin::Boot));
    }

    #[test]
    fn every_pair_after_a_resume() {
        cover(Some(Origin::Resume));
    }

    #[test]
    fn every_pair_after_a_fork() {
        cover(Some(Origin::Fork));
    }

    #[test]
    fn every_pair_after_a_revert() {
        cover(Some(Origin::Revert));
    }

    #[test]
    fn every_pair_after_a_migration() {
        cover(Some(Origin::Migration));
    }

    #[test]
    fn every_pair_after_an_adoption() {
        cover(Some(Origin::Adoption));
    }

    #[test]
    fn every_pair_after_a_stop_or_a_suspend() {
        cover(None);
    }

    #[test]
    fn one_sample() {
        sample("tiny", 0);
    }

    #[test]
    fn another_sample() {
        sample("tiny", 1);
    }

    #[test]
    fn a_container() {
        sample("container", 2);
    }
}
