//! `blixard job results`: saves what a job, or each member of an array, has created or changed, and its output.

use super::read_job;
use super::received::Received;
use super::stale_files::StaleFiles;
use crate::guest_access::paths::local;
use crate::guest_access::{catch_all_signals, exit_code_for};
use crate::job_link::{Link, await_end, is_disconnect};
use blixard_client::Cluster;
use blixard_client::view::{Job, JobState};
use blixard_command::failure::{Failure, at, explained};
use blixard_command::output::{print_error, warn};
use blixard_command::progress::with_spinner;
use blixard_copy::{Attributes, Staging, merge, unpack};
use blixard_ninep::linux::open;
use blixard_text::{Code, one_line};
use clap::Args;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The files that get a job's standard output and standard error, beside its own files.
const OUT_NAME: &str = "blixard.out";
const ERR_NAME: &str = "blixard.err";

/// The arguments of `blixard job results`.
#[derive(Debug, Clone, Args)]
pub(crate) struct Results {
    /// The job's number
    job: u64,
    /// The directory to unpack into, created if necessary; an array's members get 0/, 1/, ... in it
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

/// What keeps the saved results of a job from being those of a successful run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Problem {
    /// The node is down, or has no name because it has left.
    Lost {
        node: Option<String>,
    },
    Deleted,
    NotSaved(String),
    Unsuccessful(String),
    Incomplete(String),
}

/// The progress of the command. It outlasts a connection.
#[derive(Default)]
struct Gathering {
    /// The number of jobs that have been dealt with, and of those whose results have been saved.
    visited: u64,
    saved: u64,
    /// The indexes of the members that have each problem.
    problems: BTreeMap<Problem, Vec<u64>>,
    /// Each further read from these would wait for its timeout.
    unreachable_nodes: BTreeSet<String>,
    stale: StaleFiles,
}

impl Results {
    pub(crate) async fn run(&self, client: &Cluster) -> Result<ExitCode, Failure> {
        // Dropping the work removes its temporary files.
        let mut signals = catch_all_signals()?;
        tokio::select! {
            done = self.gather(client) => done,
            signal = signals.next() => Ok(exit_code_for(signal)),
        }
    }

    async fn gather(&self, client: &Cluster) -> Result<ExitCode, Failure> {
        let id = self.job;
        let job = read_job(client, &id.to_string()).await?;
        if job.every.is_some() {
            let last = job.last_run.map(|last| format!(", such as job {last}")).unwrap_or_default();
            return Err(Failure::Object(format!("job {id} is a schedule, and has no results; name a run of it{last}")));
        }
        fs::create_dir_all(&self.directory).map_err(local(&self.directory))?;
        // Only a link that the user has named is followed.
        let directory = fs::canonicalize(&self.directory).map_err(local(&self.directory))?;
        let (link, mut gathering) = (Link::new(client), Gathering::default());
        with_spinner(&format!("waiting for job {id}"), link.resuming(async |client| await_end(client, id).await))
            .await?;
        let saving = link.resuming(async |client| gathering.save_rest(client, &job, &directory).await);
        with_spinner(&format!("saving the results of job {id}"), saving).await?;
        if let Some(count) = job.members {
            gathering.stale.look_for_further_members(&directory, count);
        }
        gathering.stale.warnings(&directory, &self.directory).iter().for_each(warn);
        Ok(gathering.report(&job))
    }
}

impl Gathering {
    async fn save_rest(&mut self, client: &Cluster, job: &Job, directory: &Path) -> Result<(), Failure> {
        while self.visited < job.members.map_or(1, u64::from) {
            let index = self.visited;
            let problems = match job.members {
                Some(_) => self.save(client, job.id + 1 + index, &directory.join(index.to_string())).await?,
                None => self.save(client, job.id, directory).await?,
            };
            for problem in problems {
                self.problems.entry(problem).or_default().push(index);
            }
            self.visited += 1;
        }
        Ok(())
    }

    /// Fails only for what would stop the other members too.
    async fn save(&mut self, client: &Cluster, id: u64, target: &Path) -> Result<Vec<Problem>, Failure> {
        let job = match read_job(client, &id.to_string()).await {
            Err(failure) if failure.is_refused_with(Code::NotFound) => return Ok(vec![Problem::Deleted]),
            job => job?,
        };
        let has_run = job.exit.is_some();
        let is_unreachable = job.node.as_ref().is_none_or(|node| self.unreachable_nodes.contains(node));
        if has_run && is_unreachable {
            return Ok(vec![Problem::Lost { node: job.node }]);
        }
        let mut problems = Vec::new();
        if job.state != JobState::Succeeded {
            problems.push(Problem::Unsuccessful(job.state.as_str().to_owned()));
        }
        if !has_run {
            return Ok(problems);
        }
        match explained(client, self.download(client, &job, target)).await {
            Ok(incomplete) => {
                self.saved += 1;
                problems.extend(incomplete);
            }
            Err(failure) if failure.is_refused_with(Code::HostDown) => {
                // The job's status may still name a node that has left.
                let node = job.node.unwrap_or_default();
                if client.read(&format!("nodes/{node}/status")).await.is_err() {
                    problems.push(Problem::Lost { node: None });
                } else {
                    self.unreachable_nodes.insert(node.clone());
                    problems.push(Problem::Lost { node: Some(node) });
                }
            }
            Err(Failure::At { error, .. }) if !is_disconnect(&error) => {
                problems.push(Problem::NotSaved(error.to_string()));
            }
            Err(failure @ Failure::LocalFile { .. }) => problems.push(Problem::NotSaved(failure.to_string())),
            Err(failure) => return Err(failure),
        }
        Ok(problems)
    }

    /// Nothing in the target changes before all of the job's results have arrived.
    async fn download(&mut self, client: &Cluster, job: &Job, target: &Path) -> Result<Vec<Problem>, Failure> {
        let staging = Staging::create(target.to_owned()).map_err(local(target))?;
        let tree = staging.tree();
        fs::create_dir(&tree).map_err(local(target))?;
        fetch(client, job, "results", &staging.received()).await?;
        let archive = File::open(staging.received()).map_err(local(target))?;
        unpack(BufReader::new(archive), &tree, Attributes::OfSource, &blixard_command::output::warn)
            .map_err(local(target))?;
        let mut problems = Vec::new();
        let Some(exit) = &job.exit else { return Ok(problems) };
        if let Some(reason) = &exit.files_lost {
            problems.push(Problem::Incomplete(format!("some files were not kept: {}", one_line(reason))));
        }
        for (stream, written_bytes, name) in [("out", exit.out, OUT_NAME), ("err", exit.err, ERR_NAME)] {
            if tree.join(name).symlink_metadata().is_ok() {
                problems.push(Problem::Incomplete(format!("it has its own {name}, so 'blixard logs' has its output")));
                continue;
            }
            // An empty file replaces the output of an earlier job, but is not worth creating otherwise.
            if written_bytes == 0 && target.join(name).symlink_metadata().is_err() {
                continue;
            }
            if fetch(client, job, stream, &staging.received()).await?.missing(written_bytes) > 0 {
                problems.push(Problem::Incomplete(format!("the end of {name} was not kept; output= sets the limit")));
            }
            fs::rename(staging.received(), tree.join(name)).map_err(local(target))?;
        }
        self.stale.prepare(&staging, job.index.is_some()).map_err(local(target))?;
        merge(&tree, target, Attributes::OfSource).map_err(local(target))?;
        Ok(problems)
    }

    fn report(&self, job: &Job) -> ExitCode {
        let id = job.id;
        for (problem, indexes) in &self.problems {
            let subject = match job.members {
                Some(_) => format!("job {id}, index {}", ranges(indexes)),
                None => format!("job {id}"),
            };
            print_error(Failure::Object(format!("{subject}: {}", problem.describe(id))));
        }
        if self.problems.is_empty() {
            return ExitCode::SUCCESS;
        }
        if let Some(count) = job.members {
            print_error(Failure::Object(format!("saved the results of {} of {count} members", self.saved)));
        }
        ExitCode::FAILURE
    }
}

impl Problem {
    fn describe(&self, job: u64) -> String {
        let retry_lost = format!("run 'blixard job retry {job} lost=yes', and then this command again");
        match self {
            Problem::Lost { node: Some(node) } => {
                format!("not saved: node {node} is unreachable; wait for it, or {retry_lost}")
            }
            Problem::Lost { node: None } => format!("not saved: the node is no longer in this cluster; {retry_lost}"),
            Problem::Deleted => "not saved: deleted".to_owned(),
            Problem::NotSaved(reason) => format!("not saved: {reason}"),
            Problem::Unsuccessful(state) => {
                format!("{state}, so results may be missing or partial; 'blixard job retry {job}' runs it again")
            }
            Problem::Incomplete(reason) => reason.clone(),
        }
    }
}

/// Copies one of the job's files to a new local file.
async fn fetch(client: &Cluster, job: &Job, name: &str, to: &Path) -> Result<Received, Failure> {
    let path = format!("jobs/{}/{name}", job.id);
    let file = client.ninep().open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    let (mut output, received) = (File::create(to).map_err(local(to))?, Received::default());
    loop {
        let data = file.read(received.bytes()).await.map_err(at(&path))?;
        if data.is_empty() {
            return Ok(received);
        }
        output.write_all(&data).map_err(local(to))?;
        received.record(&data);
    }
}

/// Such as `0-3,7`, of numbers in ascending order.
fn ranges(numbers: &[u64]) -> String {
    let mut parts = Vec::new();
    for run in numbers.chunk_by(|before, after| before + 1 == *after) {
        match run {
            [first, .., last] => parts.push(format!("{first}-{last}")),
            single => parts.extend(single.iter().map(u64::to_string)),
        }
    }
    parts.join(",")
}
