//! `blixard ssh` and `ssh-config`: OpenSSH, with `blixard dial` as its ProxyCommand.

use super::ssh_line::{Settings, SshLine, cannot_run};
use super::{DOMAIN, find_host};
use crate::shell;
use blixard_client::internal::Session;
use blixard_client::{Cluster, view};
use blixard_command::failure::Failure;
use blixard_command::output::print;
use blixard_guest::ssh_keys::DEFAULT_USER_SCRIPT;
use clap::Args;
use sha2::{Digest, Sha256};
use std::os::unix::process::CommandExt;
use std::process::Command;

#[derive(Debug, Clone, Args)]
#[command(override_usage = "blixard ssh [OPTIONS] [USER@]VM [OPTIONS] [COMMAND]...")]
pub struct Ssh {
    /// The VM with options of ssh(1), and then a command. Without a user, the default user of its cloud image
    #[arg(id = "vm", required = true, trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENT")]
    arguments: Vec<String>,
}

impl Ssh {
    pub(crate) fn parse(&self) -> Result<SshLine<'_>, Failure> {
        SshLine::parse(&self.arguments)
    }

    /// `program` is the command line of this program for the same cluster.
    pub(crate) async fn run(&self, client: &Cluster, program: &[String]) -> Result<(), Failure> {
        let line = self.parse()?;
        let vm = find_host(client, line.host).await?;
        // Another user chooses the VM's name, so it must not be `localhost` or a host of the user's ssh_config.
        let host = vm.label() + DOMAIN;
        let Settings { has_user, host_key_checking, control_path } = line.settings(&host).await?;
        let options = options(program, &vm);
        let mut ssh = Command::new("ssh");
        ssh.args(&options).arg(format!("-oStrictHostKeyChecking={host_key_checking}"));
        if let Some(path) = control_path {
            // The name may pass to another VM, and another cluster may have it too.
            let suffix = blixard_text::hex(Sha256::digest(options.concat() + &path).split_at(6).0);
            // A long name, as from %C, leaves no room for the suffix in a socket's path.
            let name_start = path.rfind('/').map_or(0, |slash| slash + 1);
            let (start, _) = path.split_at(path.floor_char_boundary(name_start + suffix.len()));
            ssh.arg(format!("-oControlPath=\"{}-{suffix}\"", start.replace('%', "%%")));
        }
        if !has_user {
            ssh.args(default_user(client, &vm.id.to_string()).await?.map(|user| format!("-l{user}")));
        }
        Err(cannot_run(&ssh.args(line.words()).args(["--", &host]).args(line.command).exec()))
    }
}

#[derive(Debug, Clone, Args)]
pub struct SshConfig {
    /// Names or numbers. The entry's host is NAME.blixard, and never leads to a later VM of that name
    #[arg(required = true, value_name = "VM")]
    vms: Vec<String>,
}

impl SshConfig {
    /// `program` is the command line of this program for the same cluster.
    pub(crate) async fn run(&self, client: &Cluster, program: &[String]) -> Result<(), Failure> {
        // Nothing is printed unless all entries are complete, because the output is appended to a file.
        let mut text = String::new();
        for name in &self.vms {
            let vm = find_host(client, name).await?;
            text += &format!("\nHost {}{DOMAIN}\n", vm.label());
            if let Some(user) = default_user(client, &vm.id.to_string()).await? {
                text += &format!("    User {user}\n");
            }
            for (keyword, value) in settings(program, &vm) {
                text += &format!("    {keyword} {value}\n");
            }
            text += "    StrictHostKeyChecking accept-new\n";
        }
        print(text.as_bytes())
    }
}

async fn default_user(client: &Cluster, vm: &str) -> Result<Option<String>, Failure> {
    let name = Session::start_script(client, vm, DEFAULT_USER_SCRIPT, &[]).await?.out.read_message().await?;
    let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    Ok(is_name.then_some(name))
}

/// The settings that lead ssh to the VM, as options of its command line.
pub(super) fn options(program: &[String], vm: &view::Vm) -> [String; 2] {
    settings(program, vm).map(|(keyword, value)| format!("-o{keyword}={value}"))
}

/// A host key is remembered under a name that no later VM has.
fn settings(program: &[String], vm: &view::Vm) -> [(&'static str, String); 2] {
    let created = vm.created.replace([':', '.'], "-").to_lowercase();
    [
        ("ProxyCommand", format!("{} dial {} %p", shell::line(program).replace('%', "%%"), vm.id)),
        ("HostKeyAlias", format!("blixard-{}-{created}", vm.id)),
    ]
}
