//! Runs the shell transcripts in `tests/transcripts/` (commands and their expected output) in bash, dash and zsh.

use super::fixture::{Node, simulated};
use crate::transcript::{check_output, load_steps, to_script};
use std::path::Path;

/// Reads a page under docs/.
pub fn read_doc(name: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(name)).unwrap()
}

/// Runs a transcript in a shell and checks its output.
pub fn run_transcript(node: &Node, shell: &str, name: &str) {
    run_with(node, shell, name, &[]);
}

/// The transcript also gets an empty directory, `$SCRATCH`.
pub fn run_with(node: &Node, shell: &str, name: &str, variables: &[(&str, &str)]) {
    let (steps, scratch) = (load_steps(name), tempfile::tempdir().unwrap());
    let variables = [variables, &[("SCRATCH", scratch.path().to_str().unwrap())]].concat();
    let output = node.shell_with(shell, &to_script(&steps), &variables);
    let (stdout, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let context = || format!("{shell}, {name}; stderr: {errors}\nlog:\n{}", node.log_text());
    check_output(&steps, &stdout, &context);
}

#[test]
fn spec_files_are_exported_compared_and_applied() {
    let other = simulated();
    run_with(&simulated(), "bash", "specs.sh", &[("OTHER", &other.dial())]);
}

#[test]
fn a_vm_is_changed_in_an_editor() {
    run_transcript(&simulated(), "bash", "edit.sh");
}

#[test]
fn large_files_pass_through_spec_files_and_backups() {
    let other = simulated();
    let dial = other.dial();
    run_with(&simulated(), "bash", "large-files.sh", &[("OTHER", &dial), ("REPOSITORY", env!("CARGO_MANIFEST_DIR"))]);
}

#[test]
fn hostdevs_are_named_given_and_taken_away() {
    run_transcript(&simulated(), "bash", "hostdevs.sh");
}

#[test]
fn a_person_is_asked_before_a_loss_and_a_script_is_warned() {
    run_transcript(&simulated(), "bash", "warnings.sh");
}

#[test]
fn the_first_guess_works() {
    run_transcript(&simulated(), "bash", "first-guess.sh");
}

#[test]
fn habits_from_multipass_work_or_get_a_tip() {
    run_transcript(&simulated(), "bash", "multipass-habits.sh");
}

#[test]
fn a_script_gets_names_and_values() {
    run_transcript(&simulated(), "bash", "scripts.sh");
}

#[test]
fn a_script_gets_the_reply_to_each_write() {
    run_transcript(&simulated(), "bash", "replies.sh");
}

#[test]
fn each_client_states_an_error_in_its_own_terms() {
    run_transcript(&simulated(), "bash", "errors.sh");
}

#[test]
fn habits_from_other_tools_work_or_get_a_tip() {
    run_transcript(&simulated(), "bash", "other-tools.sh");
}

#[test]
fn a_failed_backup_reaches_chats_and_mail() {
    let mut node = simulated();
    let programs = node.dir().to_str().unwrap().to_owned();
    node.stop();
    node.environment.push(("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap())));
    node.start();
    let receiver = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/transcripts/receiver.py");
    run_with(&node, "bash", "notifications.sh", &[("PROGRAMS", &programs), ("RECEIVER", receiver)]);
}

mod guest {
    use super::*;

    #[test]
    fn the_everyday_commands_work() {
        let images = crate::support::images::images();
        let mut node = Node::unstarted(&["--name", "alpha", "--images", images.to_str().unwrap()]);
        node.ensure_cluster(&["--node", "alpha"]);
        node.start();
        run_transcript(&node, "bash", "everyday.sh");
    }

    /// Runs the first example in docs/interfaces/mounting.md.
    #[test]
    fn the_tour_of_the_tree_works() {
        let text = read_doc("interfaces/mounting.md");
        let (_, after) = text.split_once("the built-in image `tiny`:\n\n").unwrap();
        let command: Vec<&str> = after.lines().map_while(|l| l.strip_prefix("    ")).collect();
        assert!(command.len() > 5 && command[0] == "cd /n/blixard", "{command:#?}");
        let node = Node::qemu();
        let script = format!("set -e\n{}\ncat vms/$id/wait\n", command[1..].join("\n"));
        let output = node.shell("bash", &script);
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
        let expected = ["\ndone\n", "\nstate running\n", "Linux version", "stopped\n"];
        assert!(expected.iter().all(|part| stdout.contains(part)), "{stdout}");
    }

    #[test]
    fn vm_transcript_passes_in_bash() {
        run_transcript(&Node::qemu(), "bash", "one-machine.sh");
    }

    mod soak {
        use super::*;

        #[test]
        fn vm_transcript_passes_in_dash() {
            run_transcript(&Node::qemu(), "dash", "one-machine.sh");
        }

        #[test]
        fn vm_transcript_passes_in_zsh() {
            run_transcript(&Node::qemu(), "zsh", "one-machine.sh");
        }
    }
}
