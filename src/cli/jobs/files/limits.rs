//! Compares `--files` with the limits of the job that would get them. The node enforces these limits too, but only
//! after the upload.

use super::survey::{PAGE_BYTES, Survey, Usage};
use crate::jobs::input::INPUT_BYTES_MAX;
use blixard_client::Cluster;
use blixard_command::kind;
use blixard_ninep::client::ClientError;
use blixard_ninep::linux::open;
use blixard_text::size;
use std::fmt;

/// The inodes of a sandbox's working directory, including its own (`engine::adapters::process::limits`).
const SANDBOX_FILES_MAX: u64 = 65_536;
/// The least `disk=`.
const DISK_BYTES_MIN: u64 = 1 << 20;

/// Why the files do not fit.
#[derive(Debug)]
pub(in crate::jobs) struct TooLarge {
    limit: Limit,
    used: u64,
    largest: Option<Largest>,
    can_exclude: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Limit {
    Input,
    /// `route_max` is the `max-disk=` of the job's route.
    Disk {
        bytes: u64,
        route_max: Option<u64>,
    },
    Files,
}

#[derive(Debug)]
struct Largest {
    path: String,
    is_directory: bool,
    used: u64,
}

/// `line` has the job's attributes.
pub(super) async fn check(client: &Cluster, line: &str, survey: &Survey, can_exclude: bool) -> Result<(), TooLarge> {
    let mut limits = vec![Limit::Input];
    let fits_any_job = survey.total.disk_bytes <= DISK_BYTES_MIN && survey.total.files <= SANDBOX_FILES_MAX;
    // After a failure, the job's creation reports the invalid attribute.
    if !fits_any_job && let Ok(explanation) = explain(client, line).await {
        limits.extend(limits_of_route(&explanation));
    }
    limits.into_iter().try_for_each(|limit| limit.check(survey, can_exclude))
}

/// Asks where such a job would be routed, because a route may set its `disk=` and its isolation.
async fn explain(client: &Cluster, line: &str) -> Result<String, ClientError> {
    let file = client.ninep().open("jobs/ctl", open::READ_WRITE).await?;
    // A read that overtook the write would get the reply to an earlier question.
    file.write(0, format!("explain {line}\n").as_bytes()).await?;
    Ok(String::from_utf8_lossy(&file.read_all().await?).into_owned())
}

fn limits_of_route(explanation: &str) -> Vec<Limit> {
    let value =
        |key: &str| explanation.lines().find_map(|line| Some(line.strip_prefix(key)?.strip_prefix(' ')?.trim()));
    let mut limits = match value("isolation") {
        _ if value("rejected").is_some() => return Vec::new(),
        Some("process") => vec![Limit::Files],
        Some("vm" | "pool") => Vec::new(),
        // A job in an existing VM uses that VM's disk.
        _ => return Vec::new(),
    };
    let route_max = value("limits").unwrap_or_default().split(' ').find_map(|word| word.strip_prefix("max-disk="));
    let route_max = route_max.and_then(|text| size::parse(text).ok());
    let bytes = match value("disk") {
        Some(text) => size::parse(text).ok(),
        None => default_disk_bytes().map(|default| default.min(route_max.unwrap_or(default))),
    };
    limits.extend(bytes.map(|bytes| Limit::Disk { bytes, route_max }));
    limits
}

fn default_disk_bytes() -> Option<u64> {
    let disk = kind::named("jobs")?.attributes.iter().find(|attribute| attribute.name == "disk")?;
    size::parse(disk.default.as_deref()?).ok()
}

impl Limit {
    fn check(self, survey: &Survey, can_exclude: bool) -> Result<(), TooLarge> {
        let (measure, max): (fn(&Usage) -> u64, u64) = match self {
            Limit::Input => (|usage| usage.archive_bytes, INPUT_BYTES_MAX),
            Limit::Disk { bytes, .. } => (|usage| usage.disk_bytes, bytes.next_multiple_of(PAGE_BYTES)),
            Limit::Files => (|usage| usage.files, SANDBOX_FILES_MAX),
        };
        let used = measure(&survey.total);
        if used <= max {
            return Ok(());
        }
        let largest = survey.largest(measure).map(|(path, part)| Largest {
            path: path.to_string_lossy().replace(char::is_control, "?"),
            is_directory: part.is_directory,
            used: measure(&part.usage),
        });
        // Among many files at the top, none is the largest by its count.
        let largest = largest.filter(|largest| largest.is_directory || self != Limit::Files);
        Err(TooLarge { limit: self, used, largest, can_exclude })
    }
}

impl TooLarge {
    fn cause(&self) -> String {
        match self.limit {
            Limit::Input => {
                let [used, max] = size::compared(self.used, INPUT_BYTES_MAX);
                format!("--files is {used} as an archive, but a job's input is limited to {max}")
            }
            Limit::Disk { bytes, .. } => {
                let [used, _] = size::compared(self.used, bytes);
                format!("--files needs {used}, but the job has disk={}", size::print(bytes))
            }
            Limit::Files => format!(
                "--files has {} files and directories, but the sandbox is limited to {SANDBOX_FILES_MAX}",
                self.used
            ),
        }
    }

    fn remedy(&self) -> String {
        match self.limit {
            Limit::Input => "send a compressed archive, or let the job fetch its data (network=yes)".to_owned(),
            Limit::Disk { route_max: Some(max), .. } if max < self.used => {
                format!("ask an admin to raise max-disk={} in jobs/routes", size::print(max))
            }
            Limit::Disk { .. } => {
                let needed = size::print(self.used.div_ceil(DISK_BYTES_MIN).saturating_mul(DISK_BYTES_MIN));
                format!("raise disk= to {needed} plus what the job writes")
            }
            Limit::Files => "run the job in a VM with image=".to_owned(),
        }
    }
}

impl fmt::Display for TooLarge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, so no job was created", self.cause())?;
        if let Some(Largest { path, is_directory, used }) = &self.largest {
            let noun = if *is_directory { "directory" } else { "file" };
            let used = if self.limit == Limit::Files { format!("{used} files") } else { size::readable(*used) };
            write!(f, "; the largest {noun} is {path} ({used})")?;
        }
        let exclude = if self.can_exclude { "leave files out with --exclude, or " } else { "" };
        write!(f, "; {exclude}{}", self.remedy())
    }
}

impl std::error::Error for TooLarge {}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_state::job::stored_input;
    use blixard_engine_state::route::RouteQuery;
    use blixard_engine_state::{Isolation, JobSpec, Routes};

    #[test]
    fn the_limits_are_those_of_the_node() {
        assert_eq!(INPUT_BYTES_MAX, stored_input::INPUT_BYTES_MAX);
        assert_eq!(DISK_BYTES_MIN, *JobSpec::DISK_BYTES.start());
        assert_eq!(default_disk_bytes(), Some(JobSpec::default().disk_bytes));
    }

    #[test]
    fn only_the_sandbox_limits_the_number_of_files_and_an_existing_vm_limits_nothing() {
        let limits = |isolation| {
            let query = RouteQuery { isolation: Some(isolation), ..RouteQuery::default() };
            limits_of_route(&Routes::default().explain(&query))
        };
        let disk = Limit::Disk { bytes: 64 << 20, route_max: None };
        assert_eq!(limits(Isolation::Process), [Limit::Files, disk]);
        assert_eq!((limits(Isolation::Vm), limits(Isolation::Pool)), (vec![disk], vec![disk]));
        assert_eq!(limits(Isolation::Shared), []);
    }

    #[test]
    fn files_that_fit_exactly_are_not_refused() {
        let mut survey = Survey::default();
        let exact = Usage { disk_bytes: 2 << 20, archive_bytes: 1 << 30, files: 65_536 };
        let more = Usage { disk_bytes: (2 << 20) + 4_096, archive_bytes: 3 << 30, files: 65_537 };
        let cases = [
            (Limit::Input, "is 3G as an archive, but a job's input is limited to 1G"),
            (Limit::Files, "has 65537 files and directories, but the sandbox is limited to 65536"),
            (Limit::Disk { bytes: 2 << 20, route_max: None }, "needs 2052K, but the job has disk=2M"),
            (Limit::Disk { bytes: 2 << 20, route_max: Some(3 << 20) }, "raise disk= to 3M"),
            (Limit::Disk { bytes: 2 << 20, route_max: Some(2 << 20) }, "raise max-disk=2M"),
        ];
        for (limit, expected) in cases {
            survey.total = exact;
            limit.check(&survey, true).unwrap();
            survey.total = more;
            let message = limit.check(&survey, true).unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
    }
}
