//! Tips for a command or a flag that Docker, Incus, Proxmox, Multipass, Lima or Vagrant has, and that we spell
//! differently.
//!
//! Each is for a command line that has failed to parse, so none changes what a valid one means.

use blixard_text::nearest_or_completed;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, Error};

/// Stands for any word that has no row and no other explanation.
const ANY: &str = "*";

const LAUNCH: &str = "'blixard launch IMAGE NAME' creates and starts a VM; 'blixard vm create NAME image=IMAGE' only \
                      creates it, and 'blixard volume create NAME size=10G' is the same for another kind";
const IMPORT: &str = "'blixard image import docker://IMAGE' imports a container image, 'blixard image import \
                      debian-12' a cloud image, and 'blixard image import NAME FILE' a disk or the output of \
                      'docker save'; --update gets a new version";
const SET: &str = "'blixard set VM cpus=2 memory=2G' changes a VM, and 'blixard show VM' prints its settings";
const DOCKER_IN_VM: &str = "run Docker in a VM for this; 'blixard image import FILE' takes the output of 'docker \
                            save', and 'blixard up FILE' runs several VMs from a spec file";
const ATTACH: &str = "'blixard vm attach VM VOLUME' attaches a volume, and 'blixard vm detach VM VOLUME' detaches it";
const RUN_ONCE: &str = "'blixard run image=IMAGE \"COMMAND\" --follow' runs a command once and keeps nothing; \
                        'blixard cpu --image IMAGE' opens a shell in a temporary VM";
const EVENTS: &str = "'blixard cat events' follows new events; for a VM's past ones, run blixard sql \"select time, \
    event, message from events where name = 'web'\"";
const CATALOGUE: &str = "'blixard cat catalogue/list' lists the cloud images that can be imported by name";
const COLUMNS: &str = "'blixard list --columns name,image,ports' chooses the columns, and --json prints JSON";

const SHARE: &str =
    "'blixard share DIR VM:/PATH' mounts a directory of this machine in a VM, until you end that command";
const SNAPSHOT: &str = "'blixard snapshot create VM [NAME]' takes a snapshot";
const REVERT: &str = "'blixard snapshot revert VM SNAPSHOT' goes back to a snapshot";
const DEFAULTS: &str = "only a VM has 'unset'; give the default to 'set', whose --help lists it";

/// The command, the words that it does not know, and the tip. `vm start` has the rows of `start`.
const TIPS: &[(&str, &str, &str)] = &[
    ("", "create init deploy", LAUNCH),
    ("", "pull load import", IMPORT),
    ("", "rmi", "'blixard image delete IMAGE' deletes an image"),
    ("", "search catalogue find", CATALOGUE),
    ("", "audit", "'blixard cat log' prints the audit trail, and 'blixard sql' queries the history"),
    ("", "df du", "'blixard storage list' shows the space of each storage, and 'blixard node list' that of the nodes"),
    ("", "build buildx", "'blixard image build NAME DIR' builds an image from a Dockerfile"),
    ("", "compose down push", DOCKER_IN_VM),
    ("", "container containers instance", "leave this word out, as in 'blixard list' or 'blixard stop VM'"),
    ("", "config configure modify", SET),
    ("", "upgrade", "'blixard update VM' gives a container the newest version of its image"),
    ("", "resize", "'blixard set VM disk=+5G' grows a disk, and 'blixard set VM memory=2G' changes the memory"),
    ("", "label", "'blixard set VM tags+=TAG' tags a VM"),
    (
        "",
        "tag",
        "an image has one name, so import it again under another, as in 'blixard image import NAME FILE'; 'blixard \
         set VM tags+=TAG' tags a VM",
    ),
    ("", "shutdown halt poweroff", "'blixard stop VM' shuts a VM down, and 'blixard kill VM' stops it at once"),
    ("", "reboot reset reload", "'blixard restart VM' restarts a VM"),
    ("", "unpause wake", "'blixard resume VM' lets a VM run again"),
    ("", "destroy del", "'blixard delete VM' deletes a VM; with --force it may be running"),
    ("", "describe get", "'blixard show VM' prints a VM's status, and 'blixard list' lists the VMs"),
    ("", "copy", "'blixard clone VM NAME' copies a VM, and 'blixard cp FILE VM:PATH' a file"),
    (
        "",
        "file scp transfer upload download rsync",
        "'blixard cp FILE VM:PATH' copies a file in, and 'blixard cp VM:PATH FILE' out",
    ),
    ("", "move mv", "'blixard migrate VM NODE' moves a VM, and 'blixard rename VM NAME' renames it"),
    (
        "",
        "revert",
        "'blixard snapshot revert VM SNAPSHOT' goes back to a snapshot, and 'blixard rollback VM' undoes an update",
    ),
    ("rollback", ANY, "'rollback' undoes an update; 'blixard snapshot revert VM SNAPSHOT' goes back to a snapshot"),
    ("up", "-d --detach", "leave it out: the VMs keep running after the command"),
    ("", "snapshots listsnapshot", "'blixard snapshot list VM' lists a VM's snapshots"),
    ("", "template package", "'blixard image import NAME from=VM/SNAPSHOT' makes an image of a snapshot"),
    (
        "",
        "commit",
        "'blixard clone VM NAME' copies a container with its changes, and 'blixard image build NAME DIR' makes an \
         image from a Dockerfile",
    ),
    ("update", ANY, "'update' takes a newer image; 'blixard set VM memory=2G restart=always' changes settings"),
    (
        "",
        "save vzdump restore-vm",
        "'blixard backup create VM DIR' saves a VM, and 'blixard backup restore DIR' restores it",
    ),
    ("", "attach", "'blixard console VM' attaches the terminal, and 'blixard vm attach VM VOLUME' a volume"),
    ("", "enter terminal", "'blixard shell VM' opens a shell, and 'blixard console VM' the serial console"),
    ("", "vnc", "'blixard console VM --vnc' serves the screen of a VM with display=vnc"),
    ("", "ip port ports url", "'blixard list --columns name,address,ports,url' shows how to reach each VM"),
    ("", "publish expose", "'blixard set VM publish+=8080:80' publishes a port of a VM on its node"),
    ("", "port-forward tunnel", "'blixard forward VM 8080:80' forwards a port of this machine"),
    ("", "net", "a network is called a pool: see 'blixard pool list'"),
    (
        "",
        "stats",
        "'blixard top' shows the current usage, 'blixard cat vms/VM/stats' prints it once, and 'blixard usage' \
         prints that of the past",
    ),
    ("", "events monitor history", EVENTS),
    ("image", "export", "'blixard cat images/NAME/data > FILE' exports an image"),
    ("node", "resume", "'blixard node undrain NAME' lets a node take VMs again"),
    ("backup prune", "--keep", "--keep-last 3 keeps the newest three; see --keep-daily for older ones"),
    ("", "health", "'blixard status' prints the cluster's status, and 'blixard doctor' checks this host"),
    (
        "",
        "system",
        "for 'info', see 'blixard status'; for 'df', 'blixard storage list'; for 'prune', delete each with 'blixard \
         delete VM', 'blixard volume delete NAME' or 'blixard image delete IMAGE'",
    ),
    ("", "remote", "'blixard context add NAME NODES' saves another cluster"),
    ("", "ui web gui", "'blixard dashboard' prints a link to the dashboard"),
    ("", "umount unmount unshare", "end 'blixard share' with Ctrl-C; 'fusermount3 -u DIR' unmounts the tree"),
    ("", "mounts sync", SHARE),
    ("", "purge prune", "'blixard delete VM' deletes a VM at once; see also 'blixard image prune --help'"),
    (
        "",
        "recover undelete",
        "a deleted VM returns from a backup, with 'blixard backup restore DIR'; 'blixard node recover NODE' is for the \
         VMs of a lost node",
    ),
    ("", "wait-ready", "'blixard wait VM' waits until its guest is ready"),
    ("", "alias aliases unalias", "use an alias of your shell for 'blixard exec VM -- COMMAND'"),
    ("", "authenticate", "'blixard login' uses single sign-on, and --identity FILE a certificate"),
    ("", "show-ssh", "'blixard ssh-config VM' prints an entry for ~/.ssh/config"),
    ("", "protect unprotect", "'blixard set VM protect=yes' refuses its deletion, and protect=no permits it"),
    ("", "disk disks", "'blixard volume list' lists further disks, and 'blixard set VM disk=+5G' grows the first"),
    ("", "factory-reset rebuild", "delete the VM and launch it again, or use 'blixard snapshot revert VM SNAPSHOT'"),
    ("", "start-at-login autostart", "a VM that runs starts again with its host"),
    ("", "validate", "'blixard diff FILE' checks a spec file, and shows what it would change"),
    ("", "box", "a box is called an image: see 'blixard image list'"),
    (
        "",
        "provision",
        "'blixard launch --userdata FILE' provisions a new VM, and 'blixard exec VM -- COMMAND' one that runs",
    ),
    ("", "global-status", "'blixard list' lists the VMs of all nodes"),
    ("", "version", "'blixard --version' prints the version"),
    ("launch", "-i -t --interactive --tty", "leave it out, and then open a shell with 'blixard shell NAME'"),
    ("launch", "--rm --ephemeral", RUN_ONCE),
    ("launch", "-c --config", "give attributes, as in 'blixard launch IMAGE NAME cpus=2 memory=2G disk=10G'"),
    ("launch", "-l --label", "tags=TAG,... groups VMs; labels= chooses their nodes"),
    ("launch", "-P --publish-all --expose", "give each port, as in -p 8080:80"),
    ("launch", "--bridged", "pool=NAME chooses its network; 'blixard pool create --help' has bridged ones"),
    ("launch", "--target", "node=NAME pins the VM to a node"),
    ("launch", "--device --gpus", "hostdev=NAME passes a device through; see 'blixard hostdev list'"),
    ("launch", "--privileged --cap-add", "leave it out: the container has a kernel of its own"),
    ("launch", "--cloud-init --user-data", "--userdata FILE gives cloud-init its user data"),
    ("launch", ANY, "a container's own arguments go after '--', as in 'blixard launch redis cache -- --port 7000'"),
    (
        "run",
        "-d --detach -p --publish --name --restart",
        "'run' submits a job. For a service, 'blixard launch' takes Docker's flags, as in 'blixard launch -d --name \
         web -p 8080:80 nginx'",
    ),
    (
        "run",
        "-v --volume --mount",
        "'run' submits a job, which has no volumes. 'blixard launch IMAGE NAME -v VOLUME:/PATH' starts a VM with one, \
         and 'blixard cpu --image IMAGE -- COMMAND' runs a command once, on the files of this directory",
    ),
    ("run", "--rm -t --tty --interactive", RUN_ONCE),
    (
        "run",
        "-e -u -w -m",
        "a job takes env=, user=, workdir= and memory=, as in 'blixard run image=IMAGE env=A=1 \"COMMAND\" --follow'; \
         'blixard launch IMAGE NAME' starts a service",
    ),
    (
        "exec",
        "-d --detach",
        "'blixard run vm=VM \"COMMAND\"' runs a command in the background, as a job; -w DIR sets the directory",
    ),
    ("exec", "--working-directory", "-w DIR sets the directory"),
    ("exec", "--env-file", "give each variable with -e NAME=VALUE"),
    ("exec", "--privileged", "leave it out: the command runs as root"),
    ("list", "--format -c -o --output --no-trunc", COLUMNS),
    ("list", "-f --filter", "give conditions, as in 'blixard list state=running tag=prod'"),
    ("list", "--snapshots", "'blixard snapshot list VM' lists a VM's snapshots"),
    ("show", ANY, "'blixard show VM --value ip' prints one value; jq can pick from --json"),
    ("set", "-e", "env+=NAME=VALUE adds a variable, and env-=NAME removes one"),
    ("set", "-p", "publish+=8080:80 adds a port, and publish-=8080:80 removes it"),
    ("set", "-v", "mount+=VOLUME:/PATH adds a mount, and mount-=VOLUME removes it"),
    ("vm create", "--env-file --userdata", "'blixard launch' takes this flag"),
    ("pool create", "--subnet", "--network 10.0.0.0/24 gives its addresses"),
    ("backup verify", "--plan", "'blixard plan verify NAME' verifies a plan's backups on its node"),
    ("show", "-f --format", "'blixard show VM --value ip' prints one value, and --json all of them"),
    ("start", "-a --attach -i", "start it, and then run 'blixard logs -f VM' or 'blixard console VM'"),
    ("stop", "-t --time", "--grace 10s is how long the guest may take"),
    ("stop", "-f --force", "'blixard kill VM' stops a VM at once"),
    ("stop", "--stateful", "'blixard suspend VM' saves its memory"),
    ("restart", "-t --time -f --force", "run 'blixard stop VM --grace 10s', and then 'blixard start VM'"),
    ("kill", "-s --signal", "'blixard exec VM -- kill -HUP PID' signals a process in a guest"),
    ("delete", "-v", "--volumes deletes its volumes too"),
    (
        "delete",
        "-p --purge",
        "leave it out: a deletion is final; --force also takes a running VM, and --volumes its volumes",
    ),
    ("rm", ANY, "'rm' takes a path of the tree; 'blixard delete VM' deletes a VM, with --force even if it runs"),
    ("ls", ANY, "'ls' lists files of the tree; 'blixard list' lists the VMs"),
    ("status", ANY, "'blixard show VM' prints a VM's status"),
    ("top", ANY, "'blixard top' shows all VMs, and 'blixard exec VM -- ps' the processes of one"),
    ("clone", "-n --name", "the name is the second operand, as in 'blixard clone VM NAME'"),
    (
        "jobs",
        "run submit logs log output",
        "'blixard run \"COMMAND\"' submits a job, and 'blixard logs JOB' prints its output",
    ),
    ("migrate", "--target", "--to NODE names the target"),
    ("migrate", "--online --live", "leave it out: a running VM keeps running"),
    ("snapshot", "rollback apply pop", REVERT),
    ("snapshot", "save push take -n --name", SNAPSHOT),
    ("snapshot", ANY, SNAPSHOT),
    ("snapshot create", "-n --name --tag", "the name is the second operand, as in 'blixard snapshot create VM NAME'"),
    ("snapshot create", "--stateful --vmstate", "--memory saves the memory too"),
    (
        "",
        "restore",
        "'blixard cluster restore FILE' is for a whole cluster; 'blixard snapshot revert VM SNAPSHOT' goes back to a \
         snapshot, and 'blixard backup restore DIR' restores a VM from a backup",
    ),
    ("image", "pull load copy add download", IMPORT),
    ("image", "search available catalogue", CATALOGUE),
    ("image", "push tag", DOCKER_IN_VM),
    ("image build", "-t --tag", "the name comes first, as in 'blixard image build app .'"),
    ("image build", "--platform", "an image is always built for linux/amd64"),
    ("image import", "--alias", "give the name first, as in 'blixard image import NAME FILE'"),
    ("volume", "attach detach mount", ATTACH),
    ("volume", "prune", "'blixard volume list' shows which are attached, and 'blixard volume delete NAME' deletes one"),
    ("volume", "unset", DEFAULTS),
    ("plan", "unset", DEFAULTS),
    ("cluster", "unset", DEFAULTS),
    ("volume", "resize", "'blixard volume set NAME size=20G' grows a volume"),
    ("storage", "volume", "leave 'storage' out, as in 'blixard volume create NAME size=10G'"),
    ("users", "add", "'blixard user create NAME role=operator --out NAME.pem' creates a user with an identity"),
    ("node", "add create join", "'blixard cluster invite' prints a token with which a host joins"),
    ("cluster", "add", "'blixard cluster invite' prints a token with which a host joins"),
    ("cluster", "list ls nodes", "'blixard node list' lists the nodes"),
    ("cluster", "status show info get", "'blixard status' prints the cluster's status and settings"),
    ("cluster", "evacuate", "'blixard node drain NODE' moves a node's VMs away"),
];

/// The tip for this very word. `path` has the names of the command and its subcommand.
pub(super) fn find(path: &[&str], word: &str) -> Option<&'static str> {
    let names = [path.join(" "), path.strip_prefix(&["vm"]).unwrap_or(path).join(" ")];
    let is_for_command = |command: &str| names.iter().any(|name| name == command);
    let row =
        TIPS.iter().find(|(command, words, _)| is_for_command(command) && words.split(' ').any(|one| one == word));
    row.map(|(_, _, tip)| *tip)
}

/// Replaces clap's guesses, which go by spelling.
pub(super) fn replace(mut error: Error, tip: &str) -> Error {
    error.remove(ContextKind::SuggestedArg);
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(tip.to_owned())]));
    error
}

/// Improves the error about a word that has no tip of its own. `command` is the one at `path`.
pub(super) fn add_general(mut error: Error, command: &Command, path: &[&str], word: &str) -> Error {
    keep_close_suggestion(&mut error, command, word);
    let has_json = command.get_arguments().any(|arg| arg.get_long() == Some("json"));
    if has_json && matches!(word, "--format" | "--output" | "-o") {
        return replace(error, "--json prints JSON");
    }
    if let Some(tip) = tip_for_verb(command, word).filter(|_| path.is_empty()) {
        return replace(error, &tip);
    }
    // Only the operands of these commands are free text, for which clap's tip "use '-- -x'" is right.
    if !matches!(path, ["write" | "sql"]) {
        error.remove(ContextKind::Suggested);
    }
    if let Some(tip) = find(path, ANY) {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(tip)]));
    } else if error.kind() == ErrorKind::InvalidSubcommand && error.get(ContextKind::SuggestedSubcommand).is_none() {
        let tip = match path {
            [] => "'blixard -h' lists the usual commands".to_owned(),
            _ => format!("expected one of: {}", subcommand_names(command).join(", ")),
        };
        return replace(error, &tip);
    }
    error
}

/// Improves the error about an operand such as `image=web`, for a command that takes no attributes.
pub(super) fn add_for_attribute(error: Error, command: &Command, path: &[&str]) -> Error {
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let (argument, value) = (context(ContextKind::InvalidArg), context(ContextKind::InvalidValue));
    let Some((name, _)) = value.split_once('=') else { return error };
    // A flag's value is no attribute, whatever it looks like.
    if argument.starts_with('-') {
        return error;
    }
    let tip = if command.get_arguments().any(|arg| arg.get_long() == Some(name)) {
        format!("write it as the flag --{name}")
    } else if let Some(tip) = find(path, ANY) {
        tip.to_owned()
    } else {
        return error;
    };
    replace(error, &tip)
}

/// Replaces clap's guesses, which also offer distant words, such as `rename` for `recover`.
fn keep_close_suggestion(error: &mut Error, command: &Command, word: &str) {
    error.remove(ContextKind::SuggestedArg);
    error.remove(ContextKind::SuggestedSubcommand);
    if let Some(flag) = word.strip_prefix("--") {
        let flags = Vec::from_iter(command.get_arguments().filter(|arg| !arg.is_hide_set()).filter_map(Arg::get_long));
        if let Some(near) = nearest_or_completed(flag, &flags) {
            error.insert(ContextKind::SuggestedArg, ContextValue::String(format!("--{near}")));
        }
    } else if let Some(near) = nearest_or_completed(word, &subcommand_names(command)) {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String(near.to_owned()));
    }
}

fn subcommand_names(command: &Command) -> Vec<&str> {
    command.get_subcommands().filter(|one| !one.is_hide_set()).map(Command::get_name).collect()
}

/// For a subcommand without its command, such as `drain`.
fn tip_for_verb(root: &Command, word: &str) -> Option<String> {
    let parents =
        root.get_subcommands().filter(|parent| !parent.is_hide_set() && parent.find_subcommand(word).is_some());
    let lines = Vec::from_iter(parents.map(|parent| format!("'blixard {} {word}'", parent.get_name())));
    (!lines.is_empty()).then(|| format!("did you mean {}?", lines.join(" or ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{attributes, grammar};

    fn error(line: &str) -> String {
        attributes::parse(format!("blixard {line}").split(' ').map(Into::into).collect()).unwrap_err().to_string()
    }

    #[test]
    fn every_tip_is_shown_and_hides_no_attribute() {
        for (command, words, tip) in TIPS {
            let attributes = attributes::of(&Vec::from_iter(command.split(' ')));
            for word in words.split(' ') {
                let line = format!("{command} {}", word.replace(ANY, "-Z"));
                assert!(error(line.trim()).contains(tip), "{line}: {}", error(line.trim()));
                assert!(attributes.iter().all(|doc| word != format!("--{}", doc.name)), "{line}");
            }
        }
    }

    #[test]
    fn every_command_in_a_tip_exists() {
        let root = grammar::command();
        for line in TIPS.iter().flat_map(|(_, _, tip)| tip.split('\'')).filter(|part| part.starts_with("blixard ")) {
            let words = format!("{line} --help").to_lowercase().replace(['[', ']'], "");
            let parsed = attributes::parse(words.split(' ').map(Into::into).collect());
            let is_valid = parsed.as_ref().err().is_none_or(|error| !error.use_stderr());
            assert!(is_valid, "{line}: {parsed:?}");
            let name = line.split(' ').nth(1).unwrap();
            assert!(name == "--version" || root.find_subcommand(name).is_some(), "{line}");
        }
    }

    #[test]
    fn other_words_get_a_general_tip() {
        assert!(error("drain alpha").contains("did you mean 'blixard node drain'?"));
        assert!(error("update web image=two").contains("write it as the flag --image"));
        assert!(!error("update web --timeout image=two").contains("tip"));
        assert!(error("update web memory=2G").contains("'blixard set VM memory=2G"));
        assert!(error("volume show data -o json").contains("--json prints JSON"));
        assert!(error("vm stop -f web").contains("'blixard kill VM'"));
        assert!(error("run -it alpine sh").contains("'blixard cpu --image IMAGE'"));
        assert!(error("vm ip web").contains("--columns name,address"));
        assert!(error("secret zzz").contains("expected one of: create, set"));
        assert!(error("zzz").contains("'blixard -h'"));
        assert!(error("launch redis db redis-server --port 7000").contains("arguments go after '--'"));
        assert!(error("lanch").contains("'launch'"));
        assert!(error("logs web --folow").contains("'--follow'"));
        for line in ["prefer", "sudoers", "logs web --details", "volume extend data"] {
            assert!(!error(line).contains("similar"), "{}", error(line));
        }
        assert!(!error("exec -Z web sh").contains("as a value"));
        assert!(error("write file -Z").contains("use '-- -Z'"));
    }
}
