//! `blixard doctor`: checks that this host can run a node, and prints a remedy for each problem.
//!
//! - `gather`: observes the host with the daemon's own probes; it changes nothing and sends no packet
//! - `facts`: the observations
//! - `judge`: turns them into findings, as a pure function
//! - `sign_on`, `quorum`, `upgrade`, `risks`: the checks of the OpenID provider and of the cluster
//! - `fix`: runs the findings' scripts
//!
//! The checks of the network are those that a running node repeats: see [`checks`].

mod facts;
mod fix;
mod gather;
mod judge;
mod quorum;
mod risks;
mod sign_on;
mod upgrade;

use blixard_cli::node_args::DoctorArgs;
use blixard_command::output::{print, print_array, warn};
use blixard_config::{Config, ConfigFlags};
use blixard_engine_host::net::checks::{self, Finding, Level};
use tokio::runtime::Runtime;

/// Prints the findings. Fails if any of them is a failure.
pub(super) fn run(
    DoctorArgs { config, data, mount, listen, images, json, fix, yes }: DoctorArgs,
) -> Result<(), String> {
    let flags = ConfigFlags { config, data, mount, listen, images, ..ConfigFlags::default() };
    let config = match Config::load(&flags, std::env::vars_os()) {
        Ok(config) => config,
        Err(errors) => {
            let findings = Vec::from_iter(errors.iter().map(|error| judge::invalid_config(&error.to_string())));
            show(&findings, json)?;
            return verdict(&findings);
        }
    };
    let runtime = Runtime::new().map_err(|error| format!("cannot start the runtime: {error}"))?;
    let mut findings = judge::judge(&runtime.block_on(gather::gather(&config)));
    findings.extend(runtime.block_on(sign_on::check(&config)));
    if let Some(client) = runtime.block_on(gather::connect(&config)) {
        findings.extend(runtime.block_on(quorum::check(&client)));
        findings.extend(runtime.block_on(upgrade::check(&client)));
        findings.extend(runtime.block_on(risks::check(&client)));
    }
    show(&findings, json)?;
    if fix && runtime.block_on(fix::apply(&findings, yes)).map_err(|error| error.to_string())? {
        let mut firewalls = runtime.block_on(check_firewalls(&config));
        for finding in &mut firewalls {
            let was_in_vain = finding.fix.is_some() && findings.iter().any(|before| before.fix == finding.fix);
            if was_in_vain {
                // Also a closed port, which is only a warning before: the command has not done what it was asked to.
                finding.level = Level::Failure;
                finding.remedy = Some("one of its own rules comes before the new ones; remove or narrow it".to_owned());
            }
        }
        show(&firewalls, json)?;
        findings.retain(|finding| finding.check != "firewall");
        findings.extend(firewalls);
    }
    verdict(&findings)
}

/// For a host that has just joined. Its node would wait for the leader without end if the leader cannot reach it.
pub(super) fn warn_of_firewalls(config: &Config) {
    if !rustix::process::geteuid().is_root() {
        return;
    }
    let Ok(runtime) = Runtime::new() else { return };
    if let Some(problems) = checks::summary(&runtime.block_on(check_firewalls(config))) {
        warn(problems);
    }
}

async fn check_firewalls(config: &Config) -> Vec<Finding> {
    let needs = gather::needs(config, gather::connect(config).await.as_ref()).await;
    checks::run(&needs).await.into_iter().filter(|finding| finding.check == "firewall").collect()
}

fn show(findings: &[Finding], as_array: bool) -> Result<(), String> {
    let printed = if as_array {
        print_array(&findings.iter().map(as_json).collect::<Vec<_>>())
    } else {
        print(findings.iter().map(as_text).collect::<String>().as_bytes())
    };
    printed.map_err(|failure| failure.to_string())
}

fn verdict(findings: &[Finding]) -> Result<(), String> {
    let mut failed: Vec<_> = findings.iter().filter(|f| f.level == Level::Failure).map(|f| f.check).collect();
    failed.dedup();
    if failed.is_empty() { Ok(()) } else { Err(format!("failed checks: {}", failed.join(", "))) }
}

fn as_json(Finding { check, level, detail, remedy, fix }: &Finding) -> serde_json::Value {
    serde_json::json!({ "check": check, "level": level.name(), "detail": detail, "remedy": remedy, "fix": fix })
}

fn as_text(Finding { check, level, detail, remedy, .. }: &Finding) -> String {
    let remedy = remedy.as_ref().map(|remedy| format!("{:22}remedy: {remedy}\n", "")).unwrap_or_default();
    format!("{:9}{check:13}{}\n{remedy}", level.name(), detail.replace('\n', " "))
}
