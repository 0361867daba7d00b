//! Asks the node of a plan to save or restore a VM.

use super::note;
use blixard_client::Cluster;
use blixard_command::failure::{Failure, at};
use blixard_command::output::print;
use blixard_command::progress::with_spinner;
use blixard_command::warnings::warn_once;
use blixard_ninep::linux::open;

/// Writes the line to a plan's file, and prints the reply.
pub(super) async fn send(client: &Cluster, path: &str, line: &str, activity: &str) -> Result<(), Failure> {
    let file = client.ninep().open(path, open::READ_WRITE).await.map_err(at(path))?;
    file.write(0, line.as_bytes()).await.map_err(at(path))?;
    let reply = with_spinner(activity, file.read(0)).await.map_err(at(path))?;
    for line in String::from_utf8_lossy(&reply).lines() {
        match line.split_once(' ') {
            Some(("error", reason)) => return Err(Failure::Vm(reason.to_owned())),
            Some(("blixard:", message)) => match message.strip_prefix("warning: ") {
                // This command may have said it before the request.
                Some(warning) => warn_once(warning),
                None => note(message),
            },
            _ => print(format!("{line}\n").as_bytes())?,
        }
    }
    Ok(())
}
