//! `blixard ssh` and `blixard inventory`: OpenSSH, with `blixard dial` as its ProxyCommand.

use super::session::Session;
use crate::filter::Filter;
use crate::vms::group::usable;
use blixard_client::failure::Failure;
use blixard_client::json::Object;
use blixard_client::output::print;
use blixard_guest::ssh_keys::DEFAULT_USER_SCRIPT;
use blixard_ninep::client::Client;
use clap::Args;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::process::Command;

#[derive(Debug, Clone, Args)]
pub struct Ssh {
    /// The VM's name or number; without a user or -l, the default user of its cloud image
    #[arg(value_name = "[USER@]VM")]
    vm: String,
    /// Options of ssh(1), and then a command
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "ARGUMENT")]
    arguments: Vec<String>,
}

#[derive(Debug, Clone, Args)]
pub struct Inventory {
    /// Conditions as for 'blixard list', such as state=running. Without owner= or --all, only your own VMs are listed
    #[arg(value_name = "KEY=VALUE")]
    conditions: Vec<String>,
    /// Include other users' VMs that you may enter. Their owners choose their tags, and so their groups
    #[arg(long)]
    all: bool,
    /// Print the whole inventory, which is the default; Ansible passes this
    #[arg(long = "list", conflicts_with = "host")]
    _list: bool,
    /// Print only the variables of this host
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
}

impl Ssh {
    /// `program` is the command line of this program for the same cluster.
    pub(crate) async fn run(&self, client: &Client, program: &[String]) -> Result<(), Failure> {
        let (user, name) = self.vm.rsplit_once('@').unzip();
        let vm = Object::of_vm(client, name.unwrap_or(&self.vm)).await?;
        let has_login = self.arguments.first().is_some_and(|first| first.starts_with('-'))
            && self.arguments.iter().take_while(|word| *word != "--").any(|word| word == "-l");
        let user = match user {
            None if !has_login => default_user(client, &vm.id()).await?,
            user => user.map(str::to_owned),
        };
        let mut ssh = Command::new("ssh");
        ssh.args(options(program, &vm)).args(user.map(|user| format!("-l{user}"))).arg(host_name(&vm));
        let error = ssh.args(&self.arguments).exec();
        Err(Failure::GuestAccess(format!("cannot run ssh: {error}; install openssh-client, or use 'blixard shell'")))
    }
}

async fn default_user(client: &Client, vm: &str) -> Result<Option<String>, Failure> {
    let name = Session::start_script(client, vm, DEFAULT_USER_SCRIPT, &[]).await?.out.read_message().await?;
    let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    Ok(is_name.then_some(name))
}

/// Another user chooses the VM's name, so it must not be `localhost` or a host of the user's ssh_config.
fn host_name(vm: &Object) -> String {
    format!("{}.blixard", vm.label())
}

/// The cluster has authenticated the path, so a guest's first host key is accepted. It is remembered under a name that
/// no later VM has.
fn options(program: &[String], vm: &Object) -> [String; 3] {
    let created = vm.get("created").replace([':', '.'], "-").to_lowercase();
    [
        format!("-oProxyCommand={} dial {} %p", shell_line(program).replace('%', "%%"), vm.id()),
        format!("-oHostKeyAlias=blixard-{}-{created}", vm.id()),
        "-oStrictHostKeyChecking=accept-new".to_owned(),
    ]
}

fn shell_line(words: &[String]) -> String {
    let is_plain = |word: &str| word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-=,".contains(&byte));
    let quoted =
        |word: &String| if is_plain(word) { word.clone() } else { format!("'{}'", word.replace('\'', r"'\''")) };
    Vec::from_iter(words.iter().map(quoted)).join(" ")
}

impl Inventory {
    pub(crate) async fn run(&self, client: &Client, program: &[String]) -> Result<(), Failure> {
        let mut conditions = self.conditions.clone();
        if !self.all && !conditions.iter().any(|condition| condition.starts_with("owner=")) {
            conditions.push(format!("owner={}", Object::read_lines(client, "me").await?.get("user")));
        }
        let mut filter = Filter::parse(&conditions)?;
        let mut groups = BTreeMap::<String, Vec<String>>::new();
        let hosts = usable(client, |vm| {
            filter.matches(&vm).then_some(())?;
            // That name would take over the tasks that a playbook runs on this host.
            let name =
                Some(vm.label()).filter(|name| !matches!(&**name, "localhost" | "127.0.0.1")).unwrap_or(host_name(&vm));
            for group in vm.words("spec/tags").into_iter().map(group_name).chain(["all".to_owned()]) {
                groups.entry(group).or_default().push(name.clone());
            }
            Some((name, variables(program, &vm)))
        });
        let mut hosts = Map::from_iter(hosts.await?);
        filter.finish()?;
        let inventory = match &self.host {
            Some(name) => hosts.remove(name).ok_or_else(|| Failure::no_vm(name))?,
            None => {
                let groups = groups.into_iter().map(|(name, hosts)| (name, json!({ "hosts": hosts })));
                groups.chain([("_meta".to_owned(), json!({ "hostvars": hosts }))]).collect()
            }
        };
        print(format!("{inventory:#}\n").as_bytes())
    }
}

/// Ansible evaluates templates in variables, so they have no free text, such as the VM's note.
fn variables(program: &[String], vm: &Object) -> Value {
    json!({
        // Ansible shares a connection among the hosts with one address.
        "ansible_host": format!("vm-{}.blixard", vm.get("mac").replace(':', "")),
        "ansible_ssh_common_args": shell_line(&options(program, vm)),
        "blixard_id": vm.value("id"),
        "blixard_state": vm.value("state"),
        "blixard_ip": vm.value("ip"),
        "blixard_node": vm.value("node"),
        "blixard_owner": vm.value("owner"),
    })
}

/// Ansible wants an identifier that is none of its own.
fn group_name(tag: &str) -> String {
    let is_free =
        tag.starts_with(|c: char| c.is_ascii_alphabetic()) && !matches!(tag, "all" | "ungrouped" | "localhost");
    format!("{}{}", if is_free { "" } else { "tag_" }, tag.replace(['.', '-', ':'], "_"))
}
