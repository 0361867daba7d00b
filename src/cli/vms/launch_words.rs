//! Turns the operands of `blixard launch`, and the flags that it shares with `docker run`, into attributes.

use blixard_command::failure::Failure;
use blixard_command::kind;
use blixard_command::output::warn;
use blixard_text::attrs::shown;
use blixard_text::{name, size};
use clap::Args;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const DOCKER: &str = "Flags as in Docker";

#[derive(Debug, Clone, Default, Args)]
pub(super) struct LaunchWords {
    /// The image to boot; 'blixard image list' lists them
    image: Option<String>,
    /// The VM's name, which is also its host name; default: the image's, with a number if that is taken
    name: Option<String>,
    /// Attributes such as memory=1G or ssh-key="$(cat KEY.pub)"
    #[arg(value_name = "ATTR=VALUE")]
    attrs: Vec<String>,
    /// The arguments of a container's entry point, in place of its image's command
    #[arg(last = true, value_name = "ARGUMENT")]
    arguments: Vec<String>,
    /// The same as env=; NAME alone takes the value that it has here
    #[arg(short = 'e', value_name = "NAME[=VALUE]", help_heading = DOCKER)]
    variables: Vec<String>,
    /// The same as publish=
    #[arg(short = 'p', value_name = "HOSTPORT:GUESTPORT", help_heading = DOCKER)]
    ports: Vec<String>,
    /// The same as mount=; the volume must exist. With ./DIR, share that directory of this machine until Ctrl-C
    #[arg(short = 'v', value_name = "VOLUME|./DIR:/PATH[:ro]", help_heading = DOCKER)]
    mounts: Vec<String>,
    /// The same as user=
    #[arg(short = 'u', value_name = "USER[:GROUP]", help_heading = DOCKER)]
    user: Option<String>,
    /// The same as workdir=
    #[arg(short = 'w', value_name = "DIR", help_heading = DOCKER)]
    workdir: Option<String>,
    /// The same as memory=
    #[arg(short = 'm', value_name = "SIZE", help_heading = DOCKER)]
    memory: Option<String>,
    /// Changes nothing: without -v ./DIR, a VM always runs in the background
    #[arg(short = 'd', long = "detach", help_heading = DOCKER)]
    pub(super) detach: bool,
    /// Multipass's spelling of the name.
    #[arg(short = 'n', hide = true)]
    name_flag: Option<String>,
    /// Incus needs it for a VM.
    #[arg(long = "vm", hide = true)]
    _is_vm: bool,
}

/// The VM that a command line describes.
#[derive(Debug, Clone)]
pub(crate) struct NewVm {
    pub(super) image: String,
    pub(super) name: String,
    /// The user gave none, so `name` is that of the image, and may be taken.
    pub(super) has_default_name: bool,
    /// The other attributes, not yet quoted.
    pub(super) attrs: Vec<String>,
    pub(super) directories: Vec<SharedDirectory>,
}

/// `-v ./DIR:/PATH[:ro]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SharedDirectory {
    pub(super) dir: PathBuf,
    /// In the guest.
    pub(super) path: String,
    pub(super) is_read_only: bool,
}

impl NewVm {
    pub(super) fn values(&self, key: &str) -> Vec<&str> {
        self.attrs.iter().filter_map(|word| word.strip_prefix(key)?.strip_prefix('=')).collect()
    }

    /// Volumes are mounted first, so a share would hide one, and get the writes that are meant for it.
    fn check_nothing_is_covered(&self) -> Result<(), Failure> {
        let mounts = self.values("mount").into_iter().flat_map(|list| list.split(','));
        let volume_paths = Vec::from_iter(mounts.filter_map(|mount| mount.split(':').nth(1)));
        let mut shared_paths = BTreeSet::new();
        for SharedDirectory { path, .. } in &self.directories {
            if !shared_paths.insert(Path::new(path)) {
                return Err(Failure::Vm(format!("two directories are given for {path}; leave one out")));
            }
            if let Some(inner) = volume_paths.iter().find(|inner| Path::new(inner).starts_with(path)) {
                return Err(Failure::Vm(format!(
                    "the directory at {path} would hide the volume at {inner}; share only the subdirectories that you \
                     edit, as in -v ./src:{path}/src, or mount the volume elsewhere"
                )));
            }
        }
        Ok(())
    }
}

impl LaunchWords {
    pub(super) fn has_directories(&self) -> bool {
        let words = self.image.iter().chain(&self.name).chain(&self.attrs);
        let long_options = words.filter_map(|word| word.strip_prefix("volume=").or(word.strip_prefix("mount=")));
        self.mounts.iter().map(String::as_str).chain(long_options).any(is_directory)
    }

    pub(super) fn resolve(&self) -> Result<NewVm, Failure> {
        let mut words = Vec::from_iter(self.image.iter().chain(&self.name).chain(&self.attrs).cloned());
        words.extend(self.name_flag.iter().map(|name| format!("name={name}")));
        let mut arguments = self.arguments.clone();
        let Some(image) = take("image=", &mut words, &mut arguments) else {
            return Err(Failure::InvalidArguments(
                "give an image, as in 'blixard launch debian-12 web'; 'blixard image list' lists them",
            ));
        };
        let given_name = take("name=", &mut words, &mut arguments);
        // Released versions take the first word of `launch alpine -- sleep 60` for the name.
        if let Some(name) = given_name.as_ref().filter(|_| arguments.len() + 1 == self.arguments.len()) {
            warn(format!("the VM is named '{}'; give a name before -- to make that word an argument", shown(name)));
        }
        let has_default_name = given_name.is_none();
        if has_default_name && words.iter().any(|word| word.starts_with("id=")) {
            return Err(Failure::InvalidArguments("id= needs a name, so that a repetition means the same VM"));
        }
        let name = given_name.unwrap_or_else(|| image.clone());
        // In Multipass, -d is the size of the disk.
        if self.detach
            && let Some(size) = words.iter().chain([&name]).find(|word| is_size(word))
        {
            return Err(Failure::Vm(format!("invalid -d {size}: -d takes no value here; write disk={size}")));
        }
        if let Some(word) = words.iter().find(|word| !word.contains('=')) {
            return Err(Failure::Vm(format!(
                "invalid attribute '{}': expected ATTR=VALUE; put -- before a container's arguments, and quote values \
                 with spaces, as in ssh-key=\"$(cat KEY.pub)\"",
                shown(word)
            )));
        }
        let mut attrs = Vec::new();
        let mut mounts = Vec::new();
        for word in words {
            match word.split_once('=') {
                // Docker's `--volume`. A name has no colon.
                Some(("volume", mount)) if mount.contains(':') || is_directory(mount) => mounts.push(mount.to_owned()),
                // Multipass's `--mount`.
                Some(("mount", mount)) if is_directory(mount) => mounts.push(mount.to_owned()),
                // Docker's `--restart`. A VM that a user has stopped is never restarted.
                Some(("restart", "no")) => attrs.push("restart=never".to_owned()),
                Some(("restart", "unless-stopped")) => attrs.push("restart=always".to_owned()),
                _ => attrs.push(word),
            }
        }
        let mut directories = Vec::new();
        for mount in mounts.iter().chain(&self.mounts) {
            let mount = mount.strip_suffix(":rw").unwrap_or(mount);
            if is_directory(mount) {
                directories.push(shared_directory(mount)?);
            } else {
                attrs.push(format!("mount={mount}"));
            }
        }
        attrs.extend(self.flag_attributes()?);
        attrs.extend(argument_attributes(arguments)?);
        let new = NewVm { image, name, has_default_name, attrs, directories };
        new.check_nothing_is_covered()?;
        Ok(new)
    }

    fn flag_attributes(&self) -> Result<Vec<String>, Failure> {
        let mut attrs = Vec::from_iter(self.ports.iter().map(|port| format!("publish={port}")));
        for variable in &self.variables {
            attrs.push(env_attribute(variable)?);
        }
        for (key, value) in [("user", &self.user), ("workdir", &self.workdir), ("memory", &self.memory)] {
            attrs.extend(value.iter().map(|value| format!("{key}={value}")));
        }
        Ok(attrs)
    }
}

/// Removes the image or the name: an attribute, as `--name` gives it, or else the next operand.
fn take(key: &str, words: &mut Vec<String>, arguments: &mut Vec<String>) -> Option<String> {
    if let Some(position) = words.iter().position(|word| word.starts_with(key)) {
        return words.remove(position).strip_prefix(key).map(str::to_owned);
    }
    if words.first().is_some_and(|word| !word.contains('=')) {
        return Some(words.remove(0));
    }
    // `--` may also just end the flags, as in `launch -- tiny web`.
    arguments.first().is_some_and(|word| !word.starts_with('-')).then(|| arguments.remove(0))
}

fn argument_attributes(arguments: Vec<String>) -> Result<Vec<String>, Failure> {
    let Some(first) = arguments.first() else { return Ok(Vec::new()) };
    let known = &kind::vms()?.attributes;
    let is_attribute = |word: &String| {
        word.split_once('=').is_some_and(|(key, _)| known.iter().any(|doc| doc.name == key.trim_start_matches('!')))
    };
    // Such a command line has always set attributes.
    if arguments.iter().all(is_attribute) {
        warn("the words after -- are attributes of a VM, and are taken as such; argv= passes them to a container");
        return Ok(arguments);
    }
    if first.is_empty() || arguments.iter().any(|word| word.contains(['\n', '\r'])) {
        return Err(Failure::InvalidArguments(
            "an argument after -- cannot have several lines, and the first cannot be empty; cmd= takes a script",
        ));
    }
    Ok(vec![format!("argv={}", arguments.join("\n"))])
}

/// With `:=`, a line break in the value does not start another variable.
fn env_attribute(variable: &str) -> Result<String, Failure> {
    match variable.split_once('=') {
        Some((name, value)) if value.contains('\n') => Ok(format!("env={name}:={value}")),
        Some(_) => Ok(format!("env={variable}")),
        None => match std::env::var(variable) {
            Ok(value) => env_attribute(&format!("{variable}={value}")),
            Err(_) => Err(Failure::Vm(format!("invalid -e {}: it is not set here; give NAME=VALUE", shown(variable)))),
        },
    }
}

/// Such as `10G`, which is no valid name either.
fn is_size(word: &str) -> bool {
    size::parse(word).is_ok() && name::check(word).is_err()
}

/// As in Docker, anything else is the name of a volume.
fn is_directory(mount: &str) -> bool {
    mount.starts_with(['/', '.', '~'])
}

fn shared_directory(mount: &str) -> Result<SharedDirectory, Failure> {
    let invalid = |reason: &str| Err(Failure::Vm(format!("invalid -v {}: {reason}", shown(mount))));
    let (dir, path, is_read_only) = match Vec::from_iter(mount.split(':'))[..] {
        [dir, path] if path.starts_with('/') => (dir, path, false),
        [dir, path, "ro"] if path.starts_with('/') => (dir, path, true),
        [_] => return invalid("a volume needs a name; run 'blixard volume create NAME size=1G', and give NAME:/PATH"),
        _ => return invalid("expected ./DIR:/PATH, or ./DIR:/PATH:ro"),
    };
    let dir = PathBuf::from(dir);
    if dir.metadata().is_ok_and(|found| !found.is_dir()) {
        return invalid("only a directory can be shared; --file FILE:/PATH gives a container a copy of a file");
    }
    Ok(SharedDirectory { dir, path: path.to_owned(), is_read_only })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::FromArgMatches;

    /// The image, the name and the attributes, or the error message.
    fn outcome(line: &str) -> String {
        let matches = crate::attributes::parse(format!("blixard launch {line}").split(' ').map(Into::into).collect());
        let words = LaunchWords::from_arg_matches(matches.unwrap().subcommand().unwrap().1).unwrap();
        match words.resolve() {
            Ok(vm) => format!("{} {}: {}", vm.image, vm.name, vm.attrs.join(" ")),
            Err(failure) => failure.to_string(),
        }
    }

    #[test]
    fn dockers_flags_become_attributes() {
        assert_eq!(outcome("-d --name c -p 81:80 -eA=1 redis"), "redis c: publish=81:80 env=A=1");
        assert_eq!(outcome("redis c -u ann -w /a -m 1g --vm"), "redis c: user=ann workdir=/a memory=1g");
        assert_eq!(outcome("redis c --volume a:/a -v b:/b:rw volume=c"), "redis c: volume=c mount=a:/a mount=b:/b");
        assert_eq!(outcome("redis c --restart no"), "redis c: restart=never");
        assert_eq!(outcome("redis c --restart unless-stopped"), "redis c: restart=always");
        assert_eq!(outcome("redis c -e A=1\nB=2"), "redis c: env=A:=1\nB=2");
        assert_eq!(outcome("redis c -e PATH"), format!("redis c: env=PATH={}", std::env::var("PATH").unwrap()));
        assert!(outcome("redis c -e NO_SUCH_VARIABLE").contains("it is not set here"));
        assert_eq!(outcome("redis c -v .:/a --volume /tmp:/b:ro"), "redis c: ");
        assert!(outcome("redis c -v /etc/passwd:/a").contains("--file FILE:/PATH"));
        assert!(outcome("redis c -v /app/node_modules").contains("a volume needs a name"));
        assert!(outcome("node c -v .:/app -v modules:/app/node_modules").contains("would hide the volume"));
        assert!(!outcome("node c -v ./src:/app/src -v modules:/app").contains("would hide"));
        assert!(outcome("node c -v .:/app -v ./www:/app/").contains("two directories"));
        assert!(outcome("redis c -v .:a").contains("expected ./DIR:/PATH"));
    }

    #[test]
    fn the_words_after_two_dashes_are_arguments() {
        assert_eq!(outcome("redis c --cpus 2 -- --port 7000"), "redis c: cpus=2 argv=--port\n7000");
        assert_eq!(outcome("--name c redis -- serve user=ann"), "redis c: argv=serve\nuser=ann");
        assert!(outcome("redis c serve").contains("put -- before"));
        assert!(outcome("redis c -- a\nb").contains("several lines"));
    }

    #[test]
    fn the_name_defaults_to_the_image() {
        assert_eq!(outcome("redis"), "redis redis: ");
        assert_eq!(outcome("redis cpus=2 -- --port 7000"), "redis redis: cpus=2 argv=--port\n7000");
        assert!(outcome("redis id=once").contains("id= needs a name"));
        assert!(outcome("--name c").contains("give an image"));
    }

    #[test]
    fn the_flags_of_multipass_work_or_are_explained() {
        assert_eq!(outcome("debian -n dev --disk 10G --mount .:/src"), "debian dev: disk=10G");
        for line in ["debian -d 10G", "debian dev -d 10G"] {
            assert!(outcome(line).contains("write disk=10G"), "{line}");
        }
    }

    #[test]
    fn two_dashes_may_still_precede_operands_and_attributes() {
        for line in ["-- tiny a cpus=2", "tiny -- a cpus=2", "tiny a -- cpus=2", "tiny --cpus 2 -- a"] {
            assert_eq!(outcome(line), "tiny a: cpus=2", "{line}");
        }
    }
}
