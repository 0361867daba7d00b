//! `blixard up`. The node plans it in `/apply`, and this waits between the turns of the VMs.

use super::wait::{self, Deadline};
use super::{parse_duration, update_failure};
use crate::image;
use crate::specs::{SpecFile, open_apply};
use blixard_api::report::{Action, LOSS_PREFIX, NOTE_PREFIX, PULL_PREFIX, Turn, WARNING_PREFIX};
use blixard_client::view::{self, Health, VmState};
use blixard_client::{Cluster, Error, Vm};
use blixard_command::failure::{Failure, explained};
use blixard_command::output::{print, print_error};
use blixard_command::warnings::warn_once;
use blixard_command::{consent, write};
use blixard_ninep::client::ClientFile;
use blixard_text::Code;
use clap::Args;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use tokio::time::timeout;

/// A VM with a short `idle=` may fall asleep again before its turn is taken.
const WAKES_MAX: usize = 3;

#[derive(Debug, Clone, Args)]
pub struct Up {
    /// A file as 'blixard export' prints it; '-' is the standard input
    #[arg(required_unless_present = "option")]
    file: Option<PathBuf>,
    /// The same as an option
    #[arg(short = 'f', long = "file", value_name = "FILE", conflicts_with = "file")]
    option: Option<PathBuf>,
    /// First import the newest versions of the file's images that have come from a registry
    #[arg(long)]
    pull: bool,
    /// Update even the containers with protect=yes
    #[arg(long)]
    protected: bool,
    /// Fail if the VMs are not healthy after this long; an update that has begun goes on
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
}

struct Deployment<'a> {
    client: &'a Cluster,
    spec: SpecFile,
    text: String,
    apply: ClientFile,
    /// Those of every last line.
    attributes: &'static str,
    deadline: Deadline,
}

/// A reply of `/apply`, by the kinds of its lines.
#[derive(Default)]
struct Report {
    changes: String,
    /// A person is asked about these.
    doubts: Vec<String>,
    notes: Vec<String>,
    images: Vec<String>,
    turns: Vec<Turn>,
}

impl Up {
    pub(crate) async fn run(&self, client: &Cluster) -> Result<ExitCode, Failure> {
        let spec = SpecFile::at(&self.file.clone().or(self.option.clone()).unwrap_or_default());
        let text = spec.read()?;
        let attributes = if self.protected { "up=yes protected=yes" } else { "up=yes" };
        let apply = open_apply(client).await?;
        let mut deployment = Deployment { client, spec, text, apply, attributes, deadline: Deadline::NEVER };

        let mut check = deployment.send("diff").await?;
        if self.pull {
            pull(client, &check.images).await?;
            check = deployment.send("diff").await?;
        }
        consent::ask_or_warn(&check.doubts, "Deploy?")?;
        consent::give();

        deployment.deadline = Deadline::after(self.timeout);
        deployment.run().await
    }
}

async fn pull(client: &Cluster, images: &[String]) -> Result<(), Failure> {
    for name in images {
        match image::pull(client, name).await {
            Ok(outcome) => print(format!("image {name} {outcome}\n").as_bytes())?,
            // Its owner decides when it changes.
            Err(failure) if failure.is_refused_with(Code::Denied) => {
                warn_once(format!("image {name} was not pulled: {failure}"));
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

impl Deployment<'_> {
    async fn send(&self, verb: &str) -> Result<Report, Failure> {
        let last = format!("{verb} {}", self.attributes);
        Report::parse(&explained(self.client, self.spec.send(&self.apply, &self.text, &last)).await?)
    }

    async fn run(&self) -> Result<ExitCode, Failure> {
        let report = self.send("apply").await?;
        report.print()?;
        let mut has_acted = !report.changes.is_empty();
        let mut turns = report.turns.iter();
        while let Some(turn) = turns.next() {
            if turn.action == Action::Keep {
                // The next VM may start after this one, which an earlier turn may have disturbed.
                if has_acted {
                    self.await_recovery(turn).await;
                }
                continue;
            }
            has_acted = true;
            if let Err(failure) = self.take_turn(turn).await {
                print_error(failure);
                name_skipped(turns.as_slice());
                return Ok(ExitCode::FAILURE);
            }
        }
        if !has_acted {
            print(b"nothing to do\n")?;
        }

        let mut exit_code = ExitCode::SUCCESS;
        for turn in &report.turns {
            if has_acted {
                self.await_recovery(turn).await;
            }
            if let Err(failure) = self.check_health(&self.client.vm(&turn.vm)).await {
                print_error(failure);
                exit_code = ExitCode::FAILURE;
            }
        }
        Ok(exit_code)
    }

    async fn take_turn(&self, turn: &Turn) -> Result<(), Failure> {
        let (name, vm) = (&turn.vm, self.client.vm(&turn.vm));
        for _ in 0..=WAKES_MAX {
            let before = vm.view().await?;
            let report = self.send(&format!("apply turn={name}")).await?;
            report.print()?;
            // The VM may have changed since the turns were listed.
            match report.turns.first().map_or(Action::Keep, |now| now.action) {
                Action::Keep | Action::Change => {
                    self.await_recovery(turn).await;
                    return self.check_health(&vm).await;
                }
                Action::Start => return self.start(&vm).await,
                Action::Update => return self.await_update(&vm, &before).await,
                Action::Wake => self.await_running(&vm).await?,
            }
        }
        Err(Failure::Vm(format!("VM {name} falls asleep before it can be updated; give it a longer idle=")))
    }

    async fn await_running(&self, vm: &Vm) -> Result<(), Failure> {
        let mut call = write::call_vm(self.client, vm, "start").await?;
        let outcome = wait::with_phase(vm, self.deadline.run(call.wait())).await;
        call.warnings().iter().for_each(warn_once);
        wait::conclude(self.client, vm, outcome).await
    }

    async fn start(&self, vm: &Vm) -> Result<(), Failure> {
        self.await_running(vm).await?;
        if vm.view().await?.health.is_some() {
            self.await_healthy(vm).await?;
            return print(format!("{} healthy\n", vm.name()).as_bytes());
        }
        wait::ready(self.client, vm, self.deadline).await?;
        print(format!("{} ready\n", vm.name()).as_bytes())
    }

    async fn await_healthy(&self, vm: &Vm) -> Result<(), Failure> {
        let outcome = wait::with_phase(vm, self.deadline.run(vm.healthy())).await;
        wait::conclude(self.client, vm, outcome).await.map(drop)
    }

    async fn await_update(&self, vm: &Vm, before: &view::Vm) -> Result<(), Failure> {
        let name = vm.name();
        let status = match wait::with_phase(vm, self.deadline.run(vm.until(|status| status.update.is_none()))).await {
            None => return Err(update_failure::unfinished("timed out:", "update", name)),
            Some(Err(error @ Error::Connection { .. })) => {
                return Err(update_failure::unfinished(&format!("{error};"), "update", name));
            }
            Some(status) => status?,
        };
        if let Some(failure) = update_failure::explain(self.client, before, &status).await {
            return Err(failure);
        }
        if let Some(warning) = &status.warning {
            warn_once(format!("vm {name} has a warning: {warning}"));
        }
        print(format!("{name} updated\n").as_bytes())
    }

    /// Gives a VM time to recover from the restart of another. [`Deployment::check_health`] reports the result.
    async fn await_recovery(&self, turn: &Turn) {
        let vm = self.client.vm(&turn.vm);
        let recovery = timeout(Duration::from_millis(turn.patience_ms), vm.until(|status| !is_broken(status)));
        let _judged_later = self.deadline.run(recovery).await;
    }

    async fn check_health(&self, vm: &Vm) -> Result<(), Failure> {
        let status = vm.view().await?;
        if is_broken(&status) {
            return wait::conclude(self.client, vm, Some(Err(Error::NotReady(Box::new(status))))).await;
        }
        // A restart or a changed check has no result yet.
        if matches!(status.state, VmState::Starting | VmState::Running) && status.health == Some(Health::Unknown) {
            return self.await_healthy(vm).await;
        }
        Ok(())
    }
}

fn is_broken(status: &view::Vm) -> bool {
    status.state == VmState::Failed || status.health == Some(Health::Unhealthy)
}

fn name_skipped(turns: &[Turn]) {
    let skipped = Vec::from_iter(turns.iter().filter(|turn| turn.action != Action::Keep).map(|turn| turn.vm.as_str()));
    if !skipped.is_empty() {
        print_error(format_args!("these VMs were skipped: {}", skipped.join(", ")));
    }
}

impl Report {
    fn parse(text: &str) -> Result<Report, Failure> {
        let mut report = Report::default();
        for line in text.lines() {
            if let Some(note) = line.strip_prefix(NOTE_PREFIX) {
                report.notes.push(note.to_owned());
            } else if let Some(doubt) = line.strip_prefix(LOSS_PREFIX).or(line.strip_prefix(WARNING_PREFIX)) {
                report.doubts.push(doubt.to_owned());
            } else if let Some(comment) = line.strip_prefix("# ") {
                report.notes.push(comment.to_owned());
            } else if let Some(image) = line.strip_prefix(PULL_PREFIX) {
                report.images.push(image.to_owned());
            } else if line.starts_with(Turn::PREFIX) {
                let unknown =
                    || Failure::Object(format!("the node's plan has the unknown step '{line}'; upgrade blixard"));
                report.turns.push(Turn::parse(line).ok_or_else(unknown)?);
            } else {
                report.changes.extend([line, "\n"]);
            }
        }
        Ok(report)
    }

    fn print(&self) -> Result<(), Failure> {
        print(self.changes.as_bytes())?;
        self.doubts.iter().chain(&self.notes).for_each(warn_once);
        Ok(())
    }
}
