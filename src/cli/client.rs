//! The commands that talk to a running node. They are ordinary 9P clients.

use super::files::{self, WaitTimeout};
use super::token::TokenCommand;
use super::{context, guest_access, history, image, job_link, jobs, secret, specs, vms};
use blixard_client::Cluster;
use blixard_command::failure::{Failure, at, explained};
use blixard_command::output::{print, print_error, warn};
use blixard_command::text::cat;
use blixard_ninep::client::{ClientOptions, NodeList};
use clap::{Args, Subcommand};
use std::path::PathBuf;
use std::process::ExitCode;

/// The exit status after a closed pipe, as the shell reports it for SIGPIPE.
const EXIT_PIPE_CLOSED: u8 = 128 + 13;
/// The place of the connection's options in the help of a command.
const AFTER_OWN_FLAGS: usize = 900;

/// Options for connecting to a node.
#[derive(Debug, Clone, Args)]
pub struct ConnectArgs {
    /// The node to connect to, as a dial string: unix!/run/blixard/sock, tls!alpha!5640 (or just alpha) or
    /// tcp!127.0.0.1!564. Of several, with commas between them, the first that answers is used; default: those of the
    /// current context, else unix!/run/blixard/sock
    #[arg(long, env = "BLIXARD", global = true, value_name = "DIAL", display_order = AFTER_OWN_FLAGS)]
    at: Option<NodeList>,
    /// Your TLS identity file, as written by `blixard user create` or `blixard ca issue`; default: that of the current
    /// context, else ~/.config/blixard/identity.pem
    #[arg(long, env = "BLIXARD_IDENTITY", global = true, value_name = "FILE", display_order = AFTER_OWN_FLAGS)]
    pub(super) identity: Option<PathBuf>,
    /// Print every 9P message to standard error
    #[arg(short = 'D', global = true, display_order = AFTER_OWN_FLAGS)]
    print_messages: bool,
}

impl ConnectArgs {
    /// The nodes to connect to, and how. `operand` overrides `--at`, which overrides the context's nodes.
    pub(super) fn resolve(&self, operand: Option<NodeList>) -> Result<(NodeList, ClientOptions), String> {
        let (nodes, saved_identity) = match operand.or_else(|| self.at.clone()) {
            Some(nodes) => {
                let identity = context::identity_for(&nodes);
                (nodes, identity)
            }
            None => context::current().map(|context| (context.nodes, context.identity))?,
        };
        let identity = self.identity.clone().or(saved_identity);
        Ok((nodes, ClientOptions { identity, print_messages: self.print_messages, ..ClientOptions::default() }))
    }

    /// Adds the options that clap has not seen, because they stand among those of another program.
    fn with(&self, options: &[(&str, &str)]) -> Result<ConnectArgs, Failure> {
        let mut all = self.clone();
        for (flag, value) in options {
            match *flag {
                "--at" => {
                    all.at = Some(
                        value.parse().map_err(|refusal: blixard_text::Refusal| Failure::Context(refusal.message))?,
                    )
                }
                "--identity" => all.identity = Some(value.into()),
                _ => all.print_messages = true,
            }
        }
        Ok(all)
    }

    /// A command line that reaches the same cluster from another directory and environment.
    pub(super) fn as_arguments(&self) -> Result<Vec<String>, Failure> {
        let (nodes, options) = self.resolve(None).map_err(Failure::Context)?;
        let program = std::env::current_exe().map_err(Failure::Runtime)?;
        let identity = options.identity.filter(|_| nodes.uses_tls());
        let identity = identity.map(std::path::absolute).transpose().map_err(Failure::Runtime)?;
        let identity = identity.map(|path| format!("--identity={}", path.display()));
        Ok([program.display().to_string(), format!("--at={nodes}")].into_iter().chain(identity).collect())
    }

    /// An identity in the environment may well be meant only for other clusters.
    fn has_identity_flag(&self) -> bool {
        self.identity.is_some() && self.identity != std::env::var_os("BLIXARD_IDENTITY").map(PathBuf::from)
    }

    /// Connects to the first node that answers.
    pub async fn connect(&self, large_messages: bool) -> Result<Cluster, Failure> {
        let (nodes, options) = self.resolve(None).map_err(Failure::Context)?;
        if self.has_identity_flag() && !nodes.uses_tls() {
            warn(format!("{nodes} knows you by your uid, so --identity has no effect; add --at HOST to use it"));
        }
        if nodes.uses_tls() {
            crate::identity_expiry::warn_if_near(options.identity.as_deref());
        }
        job_link::remember_nodes(&nodes, &options);
        nodes
            .connect(&ClientOptions { large_messages, ..options })
            .await
            .map(Cluster::from)
            .map_err(|error| Failure::Connect { error })
    }
}

/// Runs a command on a single-threaded runtime.
pub fn block_on<T>(command: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::Runtime(error).to_string())?;
    let done = runtime.block_on(command);
    // Do not wait for an abandoned lookup of a host name.
    runtime.shutdown_background();
    done
}

/// The commands that run against a node.
#[derive(Debug, Clone, Subcommand)]
pub(super) enum ClientCommand {
    /// A command about VMs.
    #[command(flatten)]
    Vm(vms::VmCommand),
    /// Create an object and print its number
    #[command(arg = crate::yes::flag())]
    New {
        /// The kind of object: a directory that has a `new` file, such as vms, or its singular, such as vm
        kind: String,
        /// The object's attributes; `blixard cat KIND/new` lists them. With '-', or with none and a file as standard
        /// input, each line of the input creates an object, in one transaction for each 64 KiB
        #[arg(value_name = "ATTR=VALUE")]
        attrs: Vec<String>,
        /// Wait until the object has settled, with an optional timeout, and print its state
        #[arg(long, value_name = "DURATION", num_args = 0..=1, require_equals = true, default_missing_value = "")]
        wait: Option<WaitTimeout>,
    },
    /// List a directory of the tree
    Ls {
        /// Show mode, owner, size and modification time
        #[arg(short)]
        long: bool,
        /// Print a JSON array with the details of each entry
        #[arg(long)]
        json: bool,
        /// The directory or file to list
        #[arg(default_value = "/")]
        path: String,
    },
    /// Print files; streams are followed
    Cat {
        /// First wait until the node has applied everything committed in the cluster so far
        #[arg(long)]
        sync: bool,
        /// The files to print
        #[arg(required = true)]
        paths: Vec<String>,
    },
    /// Write text to a file in a single, atomic write
    #[command(arg = crate::yes::flag())]
    Write {
        /// The file to write
        path: String,
        /// The text; standard input if omitted or '-'
        text: Option<String>,
        /// Append to the file, as >> does
        #[arg(short, long)]
        append: bool,
        /// Then wait until the object has settled, with an optional timeout, and print its state
        #[arg(long, value_name = "DURATION", num_args = 0..=1, require_equals = true, default_missing_value = "")]
        wait: Option<WaitTimeout>,
    },
    /// Remove an object's directory from the tree
    #[command(arg = crate::yes::flag())]
    Rm {
        /// The directory to remove
        path: String,
    },
    /// Run a command as root in a VM, and exit with its status
    Exec(guest_access::Exec),
    /// Open root's shell in a VM; it needs no network and no SSH server
    Shell(guest_access::Exec),
    /// Run ssh through the cluster, to a VM whose network you need not reach
    Ssh(guest_access::Ssh),
    /// Print the entries of VMs for ~/.ssh/config, for editors and other programs that run ssh
    SshConfig(guest_access::SshConfig),
    /// Forward local ports to ports of a guest, until SIGINT or SIGTERM
    Forward(guest_access::Forward),
    /// Connect standard input and output to a TCP port of a guest
    Dial(guest_access::DialArgs),
    /// Serve a guest's directory over 9P on a private Unix socket, until SIGINT or SIGTERM
    Exportfs(guest_access::Exportfs),
    /// Print your VMs as an Ansible inventory, with a group for each tag
    Inventory(guest_access::Inventory),
    /// Print the objects that you may change, as a spec file
    Export {
        /// Only these, such as web or volume/data
        #[arg(value_name = "[KIND/]NAME")]
        objects: Vec<String>,
    },
    /// Show what 'apply' would change; exits with 1 on a difference, and 2 on an error
    Diff(specs::SpecFile),
    /// Create and change objects so that they match a spec file
    Apply(specs::Apply),
    /// Apply a spec file, start its VMs and update its containers in order, and roll back one that fails
    #[command(arg = crate::yes::flag())]
    Up(vms::up::Up),
    /// Change a VM's attributes in $VISUAL or $EDITOR
    Edit(super::edit::Edit),
    #[command(skip)]
    Object(super::objects::ObjectCommand),
    /// After `vm`, a number is a VM too.
    #[command(skip)]
    VmLogs(jobs::Logs),
    /// Copy a file to or from a VM, or from a snapshot or a backup
    Cp(guest_access::Cp),
    /// List the files that differ between two snapshots or backups
    Changes(super::dump::Changes),
    /// Connect the terminal to a VM's serial console; Ctrl-] detaches
    Console(guest_access::Console),
    /// Print the cluster's status and the list of VMs
    Status {
        /// Print a JSON object with the fields `status` and `vms`
        #[arg(long)]
        json: bool,
    },
    /// List what may cost you data or an outage later, or accept such a risk
    Risks(super::risks::Risks),
    /// Print your user and role, and how the node knows them
    Whoami {
        /// Print a JSON object
        #[arg(long)]
        json: bool,
    },
    /// Print a one-time URL that logs a browser in to the dashboard
    Dashboard(super::dashboard::DashboardArgs),
    /// Run a command as a job, and print its number or follow its output
    #[command(arg = crate::yes::flag())]
    Run(jobs::Run),
    /// What VMs and jobs boot: cloud images, ISOs and container images
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// List all jobs, one per line
    Jobs {
        /// Print a JSON array
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        layout: super::objects::layout::Layout,
    },
    /// Print a VM's console log, or the output of the job with this number
    Logs(jobs::Logs),
    /// Wait until jobs have ended or VMs are ready, and print their states; exits with 1 unless all have succeeded
    Wait(super::wait::Wait),
    /// Cancel jobs
    #[command(arg = crate::yes::flag())]
    Cancel {
        /// The job numbers
        #[arg(required = true)]
        jobs: Vec<u64>,
    },
    /// Query the history of jobs, VM runs and events with SQL
    Sql(history::Sql),
    /// Print each user's CPU and memory hours
    Usage(history::Usage),
    /// Passwords and keys for VMs and jobs, which are stored encrypted and never read back
    #[command(subcommand)]
    Secret(secret::SecretCommand),
    /// Workspaces that hold the state of OpenTofu or Terraform, with its versions
    #[command(subcommand)]
    Tofu(super::tofu::TofuCommand),
    /// Issue, list and revoke tokens for HTTP
    #[command(subcommand)]
    Token(TokenCommand),
    /// The client side of `blixard cluster key rotate`.
    #[command(skip)]
    RotateKey,
}

impl ClientCommand {
    /// Whether it only reports on the cluster's state. `status` is left out, because its report is the lost quorum.
    fn is_query(&self) -> bool {
        use ClientCommand::{Diff, Export, Inventory, Jobs, Object, Risks, Sql, SshConfig, Tofu, Token, Usage, Vm};
        match self {
            Export { .. } | Diff(_) | Inventory(_) | SshConfig(_) | Jobs { .. } | Sql(_) | Usage(_) | Tofu(_) => true,
            Vm(command) => command.is_query(),
            Object(command) => command.is_query(),
            Risks(risks) => risks.is_query(),
            Token(command) => matches!(command, TokenCommand::List { .. } | TokenCommand::Show { .. }),
            _ => false,
        }
    }
}

/// Runs the command and reports a failure on standard error.
pub(super) fn run(at: &ConnectArgs, verb: &ClientCommand) -> ExitCode {
    use ClientCommand::{Cat, Ls, New, Rm, Write};
    if matches!(verb, Ls { .. } | Cat { .. } | Write { .. } | New { .. } | Rm { .. }) {
        return finish(async { connect_and_run(at, verb).await.map_err(Failure::with_path) }, ExitCode::FAILURE);
    }
    run_as_step(at, verb)
}

/// Like [`run`], for a user who has named no file, and so is told of none.
pub(super) fn run_as_step(at: &ConnectArgs, verb: &ClientCommand) -> ExitCode {
    // Keep our failures distinct from the exit status of the job or command.
    let on_failure = match verb {
        ClientCommand::Run(run) if run.follows() => ExitCode::from(jobs::EXIT_NEVER_RAN),
        ClientCommand::Diff(_) => ExitCode::from(specs::EXIT_TROUBLE),
        ClientCommand::Exec(_) | ClientCommand::Shell(_) | ClientCommand::Wait(_) => {
            ExitCode::from(jobs::EXIT_NEVER_RAN)
        }
        _ => ExitCode::FAILURE,
    };
    finish(connect_and_run(at, verb), on_failure)
}

/// As `blixard write` does.
pub fn write(at: &ConnectArgs, path: String, text: String) -> ExitCode {
    run_as_step(at, &ClientCommand::Write { path, text: Some(text), append: false, wait: None })
}

pub(super) fn finish(command: impl Future<Output = Result<ExitCode, Failure>>, on_failure: ExitCode) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::Runtime);
    let done = runtime.and_then(|runtime| {
        let done = runtime.block_on(command);
        // Do not wait for an abandoned read of standard input.
        runtime.shutdown_background();
        done
    });
    match done {
        Ok(code) => code,
        Err(Failure::PipeClosed) => ExitCode::from(EXIT_PIPE_CLOSED),
        Err(failure) => {
            print_error(failure);
            on_failure
        }
    }
}

async fn connect_and_run(at: &ConnectArgs, verb: &ClientCommand) -> Result<ExitCode, Failure> {
    let large_messages = match verb {
        ClientCommand::Run(run) => run.sends_input(),
        _ => matches!(verb, ClientCommand::Vm(vms::VmCommand::Backup(_) | vms::VmCommand::RestoreVm(_))),
    };
    let at = &match verb {
        ClientCommand::Ssh(ssh) => at.with(&ssh.parse()?.own)?,
        _ => at.clone(),
    };
    let client = at.connect(large_messages).await?;
    // The future is large, and each wrapper of an unoptimized build would copy it on the stack.
    let command = explained(&client, Box::pin(dispatch(at, &client, verb)));
    if verb.is_query() { fail_if_stale(&client, command).await } else { command.await }
}

/// Runs a query, which then fails if its node was cut off. Old data is still of use to a person during an outage.
pub(super) async fn fail_if_stale(
    client: &Cluster,
    query: impl Future<Output = Result<ExitCode, Failure>>,
) -> Result<ExitCode, Failure> {
    let stale_for = client.ninep().stale_for().await.map_err(at("me"))?;
    let done = query.await;
    let Some(age) = stale_for else { return done };
    if let Err(failure) = done {
        print_error(failure);
    }
    Err(Failure::Stale { age })
}

async fn dispatch(connection: &ConnectArgs, client: &Cluster, verb: &ClientCommand) -> Result<ExitCode, Failure> {
    let done = match verb {
        ClientCommand::Vm(verb) => return vms::run(client, verb).await,
        ClientCommand::Run(run) => return jobs::run(client, run).await,
        ClientCommand::Image(command) => image::run(client, command).await,
        ClientCommand::Secret(command) => secret::run(client, command).await,
        ClientCommand::Tofu(command) => super::tofu::run(client, command).await,
        ClientCommand::Token(command) => super::token::run(client, command).await,
        ClientCommand::Dashboard(args) => super::dashboard::run(client, args).await,
        ClientCommand::Risks(risks) => risks.run(client).await,
        ClientCommand::Sql(args) => history::sql(client, args).await,
        ClientCommand::Usage(args) => history::usage(client, args).await,
        ClientCommand::RotateKey => secret::rotate_key(client).await,
        ClientCommand::Object(command) => return command.run(client).await,
        ClientCommand::Export { objects } => specs::export(client, objects).await,
        ClientCommand::Diff(file) => return file.diff(client).await,
        ClientCommand::Apply(apply) => apply.run(client).await,
        ClientCommand::Up(up) => return up.run(client).await,
        ClientCommand::Edit(edit) => edit.run(client).await,
        ClientCommand::Ssh(ssh) => ssh.run(client, &connection.as_arguments()?).await,
        ClientCommand::SshConfig(config) => config.run(client, &connection.as_arguments()?).await,
        ClientCommand::Inventory(inventory) => inventory.run(client, &connection.as_arguments()?).await,
        ClientCommand::Forward(forward) => forward.run(client).await,
        ClientCommand::Dial(dial) => dial.run(client).await,
        ClientCommand::Exportfs(export) => export.run(client).await,
        ClientCommand::Exec(args) | ClientCommand::Shell(args) => return guest_access::exec(client, args).await,
        ClientCommand::Cp(args) => return guest_access::copy(client, args).await,
        ClientCommand::Changes(changes) => changes.run(client).await,
        ClientCommand::Console(args) => return guest_access::console(client, args).await,
        ClientCommand::Jobs { layout, .. } if layout.is_given() => {
            layout.print_file(&String::from_utf8_lossy(&client.read("jobs/list").await?))
        }
        ClientCommand::Jobs { json, .. } => jobs::list(client, *json).await,
        ClientCommand::Logs(logs) => match logs.job.parse() {
            Ok(job) => return jobs::logs(client, job, logs).await,
            Err(_name) => vms::logs::run(client, logs).await,
        },
        ClientCommand::VmLogs(logs) => vms::logs::run(client, logs).await,
        ClientCommand::Wait(wait) => return wait.run(client).await,
        ClientCommand::Cancel { jobs } => return jobs::cancel(client, jobs).await,
        ClientCommand::New { kind, attrs, wait } => files::new(client, kind, attrs, *wait).await,
        ClientCommand::Ls { long, json, path } => files::ls(client, path, *long, *json).await,
        ClientCommand::Cat { sync, paths } => {
            if *sync {
                client.read("sync").await?;
            }
            cat(client, paths).await
        }
        ClientCommand::Write { path, text, append, wait: None }
            if matches!(text.as_deref(), None | Some("-")) && jobs::input_of(path).is_some() =>
        {
            jobs::write_input(client, path, *append).await
        }
        ClientCommand::Write { path, text, append, wait } => {
            files::write(client, path, text.as_deref(), *append, *wait).await
        }
        ClientCommand::Rm { path } => files::remove(client, path).await,
        ClientCommand::Whoami { json: false } => cat(client, &["me".to_owned()]).await,
        ClientCommand::Whoami { json: true } => {
            print(format!("{}\n", serde_json::json!(client.me().await?)).as_bytes())
        }
        ClientCommand::Status { json: false } => files::status(client).await,
        ClientCommand::Status { json: true } => files::status_as_json(client).await,
    };
    done.map(|()| ExitCode::SUCCESS)
}
