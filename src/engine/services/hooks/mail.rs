//! `url=mailto:`: hands a message to the host's sendmail.

use super::error::{LocalError, SendError, SendmailError, TransportError, UrlError};
use super::sentence::Sentence;
use blixard_text::one_line;
use std::io;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

/// Their header must fit one line.
const RECIPIENTS_BYTES_MAX: usize = 900;
const COMPLAINT_BYTES_MAX: u64 = 512;

/// A mail server takes `|` and `/` for a command and a file, and `-` for an option.
pub(super) fn check_recipients(list: &str) -> Result<(), UrlError> {
    let is_part = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphanumeric())
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._+-'".contains(&byte))
    };
    if list.len() <= RECIPIENTS_BYTES_MAX && list.split(',').all(|address| address.splitn(2, '@').all(is_part)) {
        return Ok(());
    }
    Err(UrlError::Recipients { bytes_max: RECIPIENTS_BYTES_MAX })
}

/// The mail server adds the sender and the date.
pub(super) async fn send(recipients: &str, id: &str, sentence: &Sentence, timeout_ms: u64) -> Result<(), SendError> {
    check_recipients(recipients).map_err(LocalError::Url)?;
    let mail = format!(
        "To: {recipients}\nSubject: {}\nMessage-ID: <{id}@blixard>\nAuto-Submitted: auto-generated\nMIME-Version: 1.0\n\
         Content-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: 8bit\n\n{sentence}\n",
        sentence.headline
    );
    match tokio::time::timeout(Duration::from_millis(timeout_ms), sendmail(recipients, &mail)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(SendmailError::Start(error))) if error.kind() == io::ErrorKind::NotFound => {
            Err(LocalError::NoSendmail.into())
        }
        Ok(Err(error)) => Err(TransportError::Sendmail(error).into()),
        Err(_elapsed) => Err(TransportError::SendmailTimeout { timeout_ms }.into()),
    }
}

async fn sendmail(recipients: &str, mail: &str) -> Result<(), SendmailError> {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin".into());
    path.push(":/usr/sbin");
    let mut command = Command::new("sendmail");
    command.env("PATH", path).args(["-i", "--"]).args(recipients.split(','));
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(SendmailError::Start)?;
    let written = write_mail(&mut child, mail).await;
    // After a success, a delivery in the background may keep standard error open.
    let status = child.wait().await.map_err(SendmailError::Wait)?;
    if status.success() {
        return written.map_err(SendmailError::WriteMail);
    }
    let complaint = read_complaint(&mut child).await.map_err(SendmailError::ReadComplaint)?;
    Err(SendmailError::Exit { status, complaint })
}

/// Also closes standard input, which ends the mail.
async fn write_mail(child: &mut Child, mail: &str) -> io::Result<()> {
    child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?.write_all(mail.as_bytes()).await
}

async fn read_complaint(child: &mut Child) -> io::Result<String> {
    let mut complaint = Vec::new();
    child.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?.take(COMPLAINT_BYTES_MAX).read_to_end(&mut complaint).await?;
    Ok(one_line(String::from_utf8_lossy(&complaint).trim()).into_owned())
}
