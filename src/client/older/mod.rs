//! Calls on a node that has no `call` file. The verb goes to `ctl`, and its outcome is inferred from the object's
//! status, so concurrent callers can get each other's errors.

mod disks;
mod fork;
mod request;
mod settings;
mod vm;

use crate::{Cluster, Code, Error, view};
use blixard_api::call::{Line, Outcome};
use blixard_text::older_messages;
use futures::FutureExt;
use futures::future::BoxFuture;
use request::Request;

pub(crate) struct Accepted {
    pub(crate) created: Vec<String>,
    /// The warnings, and then the outcome.
    pub(crate) reply: BoxFuture<'static, Result<Vec<Line>, Error>>,
}

/// What is known about the object from before the write.
enum Subject {
    Vm(Box<vm::Before>),
    Forks(Vec<view::Vm>),
    Other(String),
}

pub(crate) async fn call(cluster: &Cluster, directory: &str, text: &str) -> Result<Accepted, Error> {
    let requests = Request::parse_all(text);
    let directory = directory.trim_matches('/');
    let is_fork = !requests.is_empty() && requests.iter().all(|request| request.verb == "fork");
    let (subject, created) = match directory.strip_prefix("vms/") {
        Some(source) if is_fork => {
            let forks = fork::create(cluster, source, &requests).await?;
            let numbers = forks.iter().map(|vm| vm.id.to_string()).collect();
            (Subject::Forks(forks), numbers)
        }
        Some(name) => {
            let before = vm::send(&cluster.vm(name), text, &requests).await?;
            let created = disks::created(&cluster.vm(before.view.id), &requests).await?;
            (Subject::Vm(Box::new(before)), created)
        }
        None => {
            cluster.write(&format!("{directory}/ctl"), text).await?;
            (Subject::Other(directory.to_owned()), Vec::new())
        }
    };
    Ok(Accepted { created, reply: reply(cluster.clone(), subject, requests).boxed() })
}

async fn reply(cluster: Cluster, subject: Subject, requests: Vec<Request>) -> Result<Vec<Line>, Error> {
    let mut warnings = Vec::new();
    let ended = match &subject {
        Subject::Vm(before) => vm::wait(&cluster.vm(before.view.id), before, &requests, &mut warnings).await,
        Subject::Forks(forks) => fork::wait(&cluster, forks, &requests).await,
        Subject::Other(directory) => wait_for_other(&cluster, directory, &requests, &mut warnings).await,
    };
    let outcome = match ended {
        Ok(()) => Outcome::Done,
        Err(Error::Unknown { message }) => Outcome::Unknown { message },
        Err(error @ (Error::Connection { .. } | Error::Refused { .. })) => return Err(error),
        Err(error) => Outcome::Failed { code: error.code().unwrap_or(Code::Fault), message: error.to_string() },
    };
    Ok(warnings.into_iter().map(Line::Warning).chain([Line::Outcome(outcome)]).collect())
}

async fn wait_for_other(
    cluster: &Cluster,
    directory: &str,
    requests: &[Request],
    warnings: &mut Vec<String>,
) -> Result<(), Error> {
    let (kind, _) = directory.split_once('/').unwrap_or_default();
    for request in requests {
        match (kind, &*request.verb) {
            ("volumes", "set") => {
                if let Some(id) = cluster.view::<view::Volume>(directory).await?.vm {
                    settings::wait_for_devices(&cluster.vm(id), request, None).await?;
                }
            }
            ("backups", "run") => {
                cluster.settle(directory).await?;
                let plan: view::Plan = cluster.view(directory).await?;
                warnings.extend(plan.warnings);
                fail_on(plan.error)?;
            }
            ("backups", "verify") => {
                cluster.settle(directory).await?;
                fail_on(cluster.view::<view::Plan>(directory).await?.verify_error)?;
            }
            ("nodes", "drain") => {
                cluster.settle(directory).await?;
                let node: view::Node = cluster.view(directory).await?;
                if node.schedule != view::Schedule::Drained {
                    return Err(failed(format!("node '{}' is {}", node.name, node.schedule)));
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// The warning about its clock, for a node that does not list that among its problems.
pub fn clock_warning(node: &view::Node) -> Option<&String> {
    node.local.as_ref()?.warnings.iter().find(|warning| older_messages::is_clock_warning(warning))
}

fn failed(message: impl Into<String>) -> Error {
    Error::Failed { code: Code::Fault, message: message.into() }
}

fn fail_on(error: Option<String>) -> Result<(), Error> {
    error.map_or(Ok(()), |message| Err(failed(message)))
}
