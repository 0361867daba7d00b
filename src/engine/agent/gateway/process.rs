//! Starts the gateway's process, which exits when its link closes.

use blixard_engine_host::GATEWAY_UID;
use blixard_gateway::link::Link;
use blixard_guest::trust::host_roots;
use std::io;
use std::path::absolute;
use std::process::Stdio;
use tokio::process::{Child, Command};

pub(super) fn spawn() -> io::Result<(Child, Link)> {
    let (link, far) = Link::pair()?;
    // The two must be the same release, even if an upgrade has replaced the program's file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0("blixard").args(["gateway", &GATEWAY_UID.to_string()]).arg(absolute(host_roots())?);
    // Its own process group keeps a terminal's signals away.
    command.env_clear().current_dir("/").process_group(0).kill_on_drop(true);
    Ok((command.stdin(far).stdout(Stdio::null()).spawn()?, link))
}
