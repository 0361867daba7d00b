//! `blixard doctor --fix`: shows the scripts that mend the host's firewalls, asks, and runs them.

use blixard_command::failure::Failure;
use blixard_command::output::{confirm, is_interactive, print};
use blixard_engine_host::net::checks::{self, Finding};
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::process::Command;

/// A reload of firewalld can take a minute on a slow host.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, thiserror::Error)]
pub(super) enum FixError {
    #[error("nothing was changed, because there is no terminal to ask on; add --yes to run these commands")]
    CannotAsk,
    #[error("{0}")]
    Terminal(#[from] Failure),
    #[error("cannot run sh: {0}")]
    Shell(#[from] io::Error),
    #[error("the fix has stopped at the error above ({0}); it is safe to run it again")]
    Failed(ExitStatus),
    #[error("the fix has not ended within {}s; it is safe to run it again", SCRIPT_TIMEOUT.as_secs())]
    TimedOut,
}

/// Returns false if no finding has a fix.
pub(super) async fn apply(findings: &[Finding], has_agreed: bool) -> Result<bool, FixError> {
    let scripts = Vec::from_iter(findings.iter().filter_map(|finding| finding.fix.as_deref()));
    if scripts.is_empty() {
        print(b"\nNothing to fix: --fix mends only the rules of Docker, iptables, ufw and firewalld, and as root.\n")?;
        return Ok(false);
    }
    print(
        format!("\nThese commands let that traffic through, also after a reboot:\n\n{}\n", scripts.join("\n"))
            .as_bytes(),
    )?;
    if !has_agreed {
        if !is_interactive() {
            return Err(FixError::CannotAsk);
        }
        confirm("Run them?")?;
    }
    for script in scripts {
        let running = Command::new("sh").args(["-ec", script]).stdin(Stdio::null()).kill_on_drop(true).status();
        let status = tokio::time::timeout(SCRIPT_TIMEOUT, running).await.map_err(|_elapsed| FixError::TimedOut)??;
        if !status.success() {
            return Err(FixError::Failed(status));
        }
    }
    // A reload of firewalld flushes the rules of an earlier fix for iptables.
    checks::restore_rules().await;
    Ok(true)
}
