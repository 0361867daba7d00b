//! Runs restic. A plan's timeout or the user's Ctrl-C is the deadline.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde::Deserialize;

use super::operation::parse_json;
use blixard_client::failure::Failure;

/// With the real host name, restic would read everything again after a plan has moved.
pub(super) const HOST: &str = "--host=blixard";
/// The beginnings of the variables that `credentials=` may set. Others could run programs.
const CREDENTIAL_PREFIXES: [&str; 10] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_DEFAULT_REGION",
    "AZURE_ACCOUNT_",
    "B2_ACCOUNT_",
    "GOOGLE_PROJECT_ID",
    "GOOGLE_APPLICATION_CREDENTIALS",
    "OS_",
    "RESTIC_REST_",
];
/// The end of its standard error has the cause.
const ERROR_LINES_MAX: usize = 3;

pub(super) struct Restic {
    pub(super) dir: PathBuf,
    pub(super) variables: Vec<(String, String)>,
}

#[derive(Deserialize)]
pub(super) struct Snapshot {
    pub(super) id: String,
    #[serde(default)]
    pub(super) tags: Vec<String>,
}

impl Restic {
    /// Returns its standard output.
    pub(super) fn run<'a>(&self, verb: &str, arguments: impl IntoIterator<Item = &'a str>) -> Result<String, Failure> {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig=KILL", "--", "restic", verb]).args(arguments);
        let output = command.current_dir(&self.dir).envs(self.variables.clone()).stdin(Stdio::null()).output();
        let output = output.map_err(|error| Failure::Vm(format!("cannot run restic: {error}")))?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        let lines = Vec::from_iter(stderr.lines().filter(|line| !line.is_empty()));
        let cause = lines.rchunks(ERROR_LINES_MAX).next().unwrap_or_default().join(" ");
        match output.status.code() {
            Some(0) => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            Some(127) => Err(Failure::Vm("restic was not found; install it: apt install restic".to_owned())),
            _ => Err(Failure::Vm(format!("restic {verb} failed: {cause}"))),
        }
    }

    /// Those of all plans, oldest first.
    pub(super) fn snapshots(&self) -> Result<Vec<Snapshot>, Failure> {
        parse_json("restic snapshots", self.run("snapshots", ["--json", "--no-lock", HOST])?.as_bytes())
    }
}

/// Parses `NAME=VALUE` lines. The error does not quote them.
pub(super) fn parse_credentials(text: &str) -> Result<Vec<(String, String)>, Failure> {
    let parse = |(number, line): (usize, &str)| {
        let pair = line.trim_start_matches("export ").split_once('=');
        let pair = pair.filter(|(name, _)| CREDENTIAL_PREFIXES.iter().any(|prefix| name.starts_with(prefix)));
        let invalid = || {
            Failure::Vm(format!(
                "invalid credentials=: line {number} is not NAME=VALUE with one of restic's variables for an account, \
                 such as AWS_ACCESS_KEY_ID"
            ))
        };
        pair.map(|(name, value)| (name.to_owned(), value.trim_matches(['"', '\'']).to_owned())).ok_or_else(invalid)
    };
    (1..)
        .zip(text.lines().map(str::trim))
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
        .map(parse)
        .collect()
}
