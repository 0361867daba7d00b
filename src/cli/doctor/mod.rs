//! `blixard doctor`: checks that this host can run a node, and prints a remedy for each problem.
//!
//! - `gather`: observes the host with the daemon's own probes; it changes nothing and sends no packet
//! - `facts`: the observations
//! - `judge`: turns them into findings, as a pure function
//! - `firewall`: evaluates other programs' rulesets for a guest's packet

mod facts;
mod firewall;
mod gather;
mod judge;

use blixard_command::output::{print, print_array};
use blixard_config::{Config, ConfigFlags};
use clap::Args;
use judge::{Finding, Level};
use std::path::PathBuf;

/// The arguments of `blixard doctor`. All but `--json` mean the same as for `blixard serve`.
#[derive(Debug, Args)]
pub(super) struct DoctorArgs {
    /// The configuration file; default: /etc/blixard.toml if it exists
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The data directory; default: /var/lib/blixard
    #[arg(long, value_name = "DIR")]
    data: Option<String>,
    /// The tree's mount point; default: /n/blixard
    #[arg(long, value_name = "DIR")]
    mount: Option<String>,
    /// An address that the node serves 9P on; may be repeated
    #[arg(long, value_name = "DIAL")]
    listen: Vec<String>,
    /// The image directory; default: /var/lib/blixard/images
    #[arg(long, value_name = "DIR")]
    images: Option<String>,
    /// Print a JSON array with the fields `check`, `level`, `detail` and `remedy`
    #[arg(long)]
    json: bool,
}

/// Prints the findings. Fails if any of them is a failure.
pub(super) fn run(DoctorArgs { config, data, mount, listen, images, json }: DoctorArgs) -> Result<(), String> {
    let flags = ConfigFlags { config, data, mount, listen, images, ..ConfigFlags::default() };
    let findings = match Config::load(&flags, std::env::vars_os()) {
        Ok(config) => {
            let runtime =
                tokio::runtime::Runtime::new().map_err(|error| format!("cannot start the runtime: {error}"))?;
            judge::judge(&runtime.block_on(gather::gather(&config)))
        }
        Err(errors) => errors.iter().map(|error| judge::invalid_config(&error.to_string())).collect(),
    };
    let printed = if json {
        print_array(&findings.iter().map(as_json).collect::<Vec<_>>())
    } else {
        print(findings.iter().map(as_text).collect::<String>().as_bytes())
    };
    printed.map_err(|failure| failure.to_string())?;
    let mut failed: Vec<_> = findings.iter().filter(|f| f.level == Level::Failure).map(|f| f.check).collect();
    failed.dedup();
    if failed.is_empty() { Ok(()) } else { Err(format!("failed checks: {}", failed.join(", "))) }
}

fn as_json(Finding { check, level, detail, remedy }: &Finding) -> serde_json::Value {
    serde_json::json!({ "check": check, "level": level.name(), "detail": detail, "remedy": remedy })
}

fn as_text(Finding { check, level, detail, remedy }: &Finding) -> String {
    let remedy = remedy.as_ref().map(|remedy| format!("{:22}remedy: {remedy}\n", "")).unwrap_or_default();
    format!("{:9}{check:13}{}\n{remedy}", level.name(), detail.replace('\n', " "))
}
