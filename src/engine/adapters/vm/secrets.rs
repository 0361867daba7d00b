//! Passes a job's secrets from the runner's sandbox into the guest. The exec request on disk does not contain them.

use super::GUEST_WORK_DIR;
use crate::secrets::{AUTHORITIES_FILE, BUNDLE_FILE};
use crate::secrets::{AttemptSecret, GUEST_SECRETS_FILE, SECRETS_DIR, read_secrets, tmpfs_bytes};
use blixard_guest::client::GuestClient;
use blixard_guest::exec_protocol::{GuestCommandSpec, GuestExitReason};
use blixard_guest::trust;
use blixard_ninep::client::ClientError;
use blixard_text::Code;
use std::fs::File;
use std::fs::read_to_string;
use std::io;

/// Writes the job's secret files in the guest, and returns the request with the secrets' variables.
pub(super) async fn deliver(guest: &GuestClient, job: &GuestCommandSpec) -> Result<GuestCommandSpec, ClientError> {
    let secrets = match File::open(GUEST_SECRETS_FILE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        file => file.and_then(read_secrets).map_err(|error| refused(format!("cannot read its secrets: {error}")))?,
    };
    if let (Ok(authorities), Ok(roots)) = (read_to_string(AUTHORITIES_FILE), read_to_string(BUNDLE_FILE)) {
        let installed = trust::install(guest, &authorities, &roots, "job").await;
        installed.map_err(|error| refused(format!("cannot install the gateway's certificate authority: {error}")))?;
    }
    // Jobs that share a VM have a directory each, named like their working directory.
    let dir = format!("{SECRETS_DIR}{}", job.dir.strip_prefix(GUEST_WORK_DIR).unwrap_or_default());
    for secret in secrets.iter().filter(|secret| secret.as_file) {
        write_file(guest, &dir, tmpfs_bytes(&secrets), secret).await?;
    }
    let mut request = job.clone();
    request.env.extend(secrets.iter().map(|secret| secret.env_entry(&dir)));
    Ok(request)
}

/// The guest agent mounts a tmpfs on a command's directory, and unmounts it when the job's connection closes.
async fn write_file(guest: &GuestClient, dir: &str, dir_bytes: u64, secret: &AttemptSecret) -> Result<(), ClientError> {
    let argv = ["/bin/sh", "-c", "umask 277 && cat > \"$1\"", "sh", secret.variable.as_str()].map(str::to_owned).into();
    let request =
        GuestCommandSpec { argv, env: Vec::new(), dir: dir.to_owned(), disk_bytes: Some(dir_bytes), has_stdin: true };
    let running = guest.start(&request).await?;
    let written = running.write_stdin(0, &secret.value).await;
    running.close_stdin().await?;
    let reason = match running.wait().await?.reason {
        GuestExitReason::Code(0) => return written,
        GuestExitReason::Code(code) => format!("cat exited with code {code}"),
        GuestExitReason::Signal(signal) => format!("cat was killed by signal {signal}"),
        GuestExitReason::SpawnFailed(reason) => reason,
    };
    Err(refused(format!("cannot write the secret file {dir}/{}: {reason}", secret.variable)))
}

fn refused(message: String) -> ClientError {
    ClientError::explained(Code::Fault.errno(), message)
}
