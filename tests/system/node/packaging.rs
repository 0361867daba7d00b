//! The parts of an installation that need no package: man pages, shell completion, the packaged configuration, and the
//! scripts' check of the host. tests/install/run tests the package itself.

use super::fixture::{Node, simulated};
use super::launch::succeeds;
use blixard::config::{Config, ConfigFlags};
use std::path::Path;
use std::process::{Command, Output};

const CHECKOUT: &str = env!("CARGO_MANIFEST_DIR");

/// Completes the last word as bash does after a Tab. Each word is in bash's syntax.
fn complete(node: &Node, setup: &str, words: &str) -> String {
    let script = format!(
        r#"{setup}
        source <(blixard completions bash)
        COMP_WORDS=(blixard {words}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
        _clap_complete_blixard blixard "${{COMP_WORDS[-1]}}" 2>&1
        printf '%s\n' "${{COMPREPLY[@]}}" | sed '/^-/d' | sort | xargs"#
    );
    succeeds(node, &script).trim().to_owned()
}

/// Retries an empty result, because a busy host can miss the completion's deadline.
fn offered(attempt: impl Fn() -> String) -> String {
    (0..10).map(|_| attempt()).find(|names| !names.is_empty()).unwrap_or_default()
}

#[test]
fn bash_completes_commands_and_the_names_on_the_node() {
    let node = simulated();
    succeeds(&node, "for name in web worker db; do blixard new vms name=$name image=tiny; done");
    succeeds(&node, "blixard new images name=debian");
    for (words, expected) in [
        ("lau", "launch"),
        ("start w", "web worker"),
        ("stop --grace 1s web d", "db"),
        ("exec d", "db"),
        ("console 2", "2"),
        ("launch deb", "debian"),
        ("image rm deb", "debian"),
        ("ls vm", "vms/"),
        ("cat vms/web/statu", "vms/web/status"),
    ] {
        assert_eq!(offered(|| complete(&node, "", words)), expected, "{words}");
    }
    let elsewhere = r#"dial=$BLIXARD; BLIXARD="unix!$PWD/absent""#;
    assert_eq!(offered(|| complete(&node, elsewhere, r#"--at "'$dial'" kill d"#)), "db");
    assert_eq!(offered(|| complete(&node, elsewhere, r#"kill --at "$dial" d"#)), "db");
    assert_eq!(complete(&node, elsewhere, "kill d"), "");
}

#[test]
fn completion_gives_up_on_a_frozen_node() {
    let node = simulated();
    node.new_vm("name=web image=tiny").unwrap();
    let _frozen = node.freeze();
    let output = Command::new(env!("CARGO_BIN_EXE_blixard"))
        .args(["--", "blixard", "start", "w"])
        .envs([("BLIXARD_COMPLETE", "fish"), ("BLIXARD", node.dial().as_str())])
        .output()
        .unwrap();
    assert!(output.status.success() && output.stdout.is_empty() && output.stderr.is_empty(), "{output:?}");
}

#[test]
fn zsh_completes_on_the_call_that_autoloads_the_script() {
    let node = simulated();
    node.new_vm("name=web image=tiny").unwrap();
    let directory = node.dir().display();
    succeeds(&node, &format!("blixard completions zsh > {directory}/_blixard"));
    // The two functions stand for zsh's completion system, which needs a terminal.
    let script = format!(
        "compdef() {{ }}; _describe() {{ print ${{(P)3}} }}
        fpath=({directory}); autoload _blixard; words=(blixard start w); CURRENT=3; _blixard"
    );
    assert_eq!(offered(|| String::from_utf8(node.shell("zsh", &script).stdout).unwrap()), "web\n");
}

#[test]
fn every_visible_command_has_a_man_page() {
    let directory = tempfile::tempdir().unwrap();
    let pages = directory.path().join("man1");
    let write = |to: &Path| Command::new(env!("CARGO_BIN_EXE_blixard")).arg("manpages").arg(to).output().unwrap();
    assert!(write(&pages).status.success());
    for command in blixard::cli::command().get_subcommands() {
        let name = command.get_name();
        assert_eq!(pages.join(format!("blixard-{name}.1")).exists(), !command.is_hide_set(), "{name}");
    }
    let read = |page: &str| std::fs::read_to_string(pages.join(page)).unwrap();
    assert!(read("blixard.1").contains(r"blixard\-launch(1)"));
    assert!(read("blixard-launch.1").contains(r"\-\-userdata"));
    assert!(read("blixard-image-import.1").contains(".SH SYNOPSIS"));

    let refused = write(&pages.join("blixard.1"));
    assert!(!refused.status.success() && stderr(&refused).contains("cannot write the man pages to"), "{refused:?}");
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn the_packaged_configuration_sets_nothing_and_shows_every_key() {
    let output = Command::new(format!("{CHECKOUT}/packaging/deb/make-config")).output().unwrap();
    let packaged = String::from_utf8(output.stdout).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    let load = |text: &str| {
        std::fs::write(file.path(), text).unwrap();
        Config::load(&ConfigFlags { config: Some(file.path().into()), ..ConfigFlags::default() }, []).unwrap().print()
    };
    assert_eq!(load(&packaged), load(""));

    let uncomment = |line: &str| {
        let setting = line.strip_prefix('#').filter(|rest| rest.starts_with(char::is_alphabetic));
        format!("{}\n", setting.unwrap_or(line))
    };
    for line in load(&packaged.lines().map(uncomment).collect::<String>()).lines().skip(1) {
        assert!(line.contains(file.path().to_str().unwrap()), "not set by the file: {line}");
    }
}

#[test]
fn the_scripts_refuse_a_system_that_they_cannot_serve() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (release, is_accepted, message) in [
        ("ID=debian\nVERSION_ID=\"12\"", true, ""),
        ("ID=debian\nVERSION_ID=\"13\"", true, ""),
        ("ID=ubuntu\nID_LIKE=debian\nVERSION_ID=\"24.04\"", true, ""),
        ("ID=debian", true, "not a supported system"),
        ("ID=linuxmint\nID_LIKE=\"ubuntu debian\"\nVERSION_ID=22", true, "not a supported system"),
        ("ID=debian\nVERSION_ID=\"11\"\nPRETTY_NAME=\"Debian 11\"", false, "Debian 11 is too old"),
        ("ID=ubuntu\nID_LIKE=debian\nVERSION_ID=\"22.04\"", false, "is too old"),
        ("ID=fedora\nVERSION_ID=42", false, "does not use Debian's packages"),
    ] {
        std::fs::write(file.path(), release).unwrap();
        let script = r#"set -euo pipefail; . setup/lib.sh; check_system "$1""#;
        let mut bash = Command::new("bash");
        let output = bash.args(["-c", script, "run"]).arg(file.path()).current_dir(CHECKOUT).output().unwrap();
        let printed = stderr(&output);
        assert_eq!((output.status.success(), printed.is_empty()), (is_accepted, message.is_empty()), "{release}");
        assert!(printed.contains(message), "{release}: {printed}");
    }
}

/// Runs a script in the checkout, with an empty directory in `$work`.
fn run_script(script: &str) -> Output {
    let work = tempfile::tempdir().unwrap();
    Command::new("bash").args(["-ec", script]).env("work", work.path()).current_dir(CHECKOUT).output().unwrap()
}

#[test]
fn a_failed_benchmark_is_named_leaves_nothing_and_stops_no_other() {
    if crate::support::skip::unless_root() {
        return;
    }
    // The detached process stands for a guest. It holds the lock for as long as it lives.
    let output = run_script(
        r#"export CARGO_TARGET_DIR=$work; . setup/lib.sh; . benches/summary.sh; SECTIONS=('Title: broken empty good')
        run() { benches/isolate bash -ec "${scripts[$1]}"; }
        declare -A scripts=(
            [broken]='exec 3>$work/lock; flock 3; setsid sleep 60 &
                printf "part\t1\ts\n" >>$BLIXARD_BENCH_ROWS; exit 1'
            [empty]='printf "nothing\t\ts\n" >>$BLIXARD_BENCH_ROWS'
            [good]='printf "reads\t14812.3\t/s\tdiod\t6900\nidle\t0.45\tMiB\n" >>$BLIXARD_BENCH_ROWS'
        )
        (print_summary) || flock --nonblock $work/lock echo free"#,
    );
    let table = "| reads | 14,800/s | diod, 6,900/s | 2.1 |\n| idle | 0.450 MiB | | |\n";
    let expected = format!("## Title\n\n| Work | Blixard | Peer | Ratio |\n|---|---|---|---|\n{table}\nfree\n");
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{output:?}");
    assert!(stderr(&output).contains("failed, and have no rows: broken empty"), "{output:?}");
}

#[test]
fn a_module_without_a_file_must_be_built_in() {
    let output = run_script(
        ". guest-image/image.sh; mkdir -p $work/lib/modules/6.8
        echo kernel/drivers/virtio-pci.ko > $work/lib/modules/6.8/modules.builtin
        make_root $work $work/root virtio_pci virtio_net",
    );
    assert!(!output.status.success() && stderr(&output).contains("lack the module virtio_net"), "{output:?}");
}

#[test]
fn the_rules_for_swtpm_are_added_once_and_purged_alone() {
    let output = run_script(
        "export DPKG_ROOT=$work; packaging/allow-swtpm; ls $work
        rules=$work/etc/apparmor.d/local/usr.bin.swtpm; mkdir -p ${rules%/*}; touch ${rules/local}
        printf '/srv/** r,' > $rules; packaging/allow-swtpm; packaging/allow-swtpm; grep -c tpm.state $rules
        sh packaging/deb/postrm purge; cat $rules",
    );
    assert_eq!(String::from_utf8_lossy(&output.stdout), "1\n/srv/** r,\n", "{output:?}");
}

/// Runs `preinst` over a stand-in for an installed release, whose daemon lists these nodes or is down without any.
fn preinst(stamp: &str, member: &str, nodes: &str) -> Output {
    run_script(&format!(
        r#"export DPKG_ROOT=$work; data=$work/srv/data; mkdir -p $work/usr/bin $data
        printf '%s\n' '#!/bin/sh' '[ $1 != check-config ] || exec echo data /srv/data' \
            '[ -n "{nodes}" ] && printf "%s\n" name {nodes}' > $work/usr/bin/blixard
        chmod +x $work/usr/bin/blixard
        echo '{member}' > $data/member.toml; [ -z '{stamp}' ] || echo {stamp} > $data/format
        sh packaging/deb/preinst upgrade"#
    ))
}

#[test]
fn only_a_cluster_of_the_last_release_is_upgraded_node_by_node() {
    let last = blixard::engine::state::rules::RULES_SERVED_MIN.to_string();
    for (stamp, member, nodes, is_accepted, hint) in [
        (last.as_str(), "[[peer]]", "alpha beta", true, ""),
        ("27", "", "alpha", true, ""),
        ("27", "[[peer]]", "alpha beta", false, "'systemctl stop blixard' on all its 2 nodes"),
        ("", "", "alpha worker", false, "rules 16"),
        ("27", "[[peer]]", "", true, "only once all others are upgraded"),
    ] {
        let output = preinst(stamp, member, nodes);
        let text = stderr(&output);
        assert_eq!((output.status.success(), text.is_empty()), (is_accepted, hint.is_empty()), "{output:?}");
        assert!(text.contains(hint), "{text}");
    }
}
