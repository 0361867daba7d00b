//! `url=mailto:`: hands a message to the host's sendmail.

use super::retry::SendError;
use super::sentence::Sentence;
use blixard_text::{duration, one_line};
use std::io;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

/// Their header must fit one line.
const RECIPIENTS_BYTES_MAX: usize = 900;
const COMPLAINT_BYTES_MAX: u64 = 512;

/// A mail server takes `|` and `/` for a command and a file, and `-` for an option.
pub(super) fn check_recipients(list: &str) -> Result<(), String> {
    let is_part = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_alphanumeric())
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._+-'".contains(&byte))
    };
    if list.len() <= RECIPIENTS_BYTES_MAX && list.split(',').all(|address| address.splitn(2, '@').all(is_part)) {
        return Ok(());
    }
    Err(format!("write mailto:ann@example.org, or up to {RECIPIENTS_BYTES_MAX} bytes of addresses with commas between"))
}

/// The mail server adds the sender and the date.
pub(super) async fn send(recipients: &str, id: &str, sentence: &Sentence, timeout_ms: u64) -> Result<(), SendError> {
    check_recipients(recipients).map_err(SendError::Local)?;
    let mail = format!(
        "To: {recipients}\nSubject: {}\nMessage-ID: <{id}@blixard>\nAuto-Submitted: auto-generated\nMIME-Version: 1.0\n\
         Content-Type: text/plain; charset=utf-8\nContent-Transfer-Encoding: 8bit\n\n{sentence}\n",
        sentence.headline
    );
    match tokio::time::timeout(Duration::from_millis(timeout_ms), sendmail(recipients, &mail)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
            Err(SendError::Local("sendmail was not found: install msmtp-mta or postfix on every voter".to_owned()))
        }
        Ok(Err(error)) => Err(SendError::Transport(format!("sendmail failed: {error}"))),
        Err(_elapsed) => {
            Err(SendError::Transport(format!("sendmail did not end within {}", duration::print(timeout_ms))))
        }
    }
}

async fn sendmail(recipients: &str, mail: &str) -> io::Result<()> {
    let mut path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin".into());
    path.push(":/usr/sbin");
    let mut command = Command::new("sendmail");
    command.env("PATH", path).args(["-i", "--"]).args(recipients.split(','));
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
    let written = child.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?.write_all(mail.as_bytes()).await;
    // After a success, a delivery in the background may keep standard error open.
    let status = child.wait().await?;
    if status.success() {
        return written;
    }
    let mut complaint = Vec::new();
    child.stderr.take().ok_or(io::ErrorKind::BrokenPipe)?.take(COMPLAINT_BYTES_MAX).read_to_end(&mut complaint).await?;
    Err(io::Error::other(format!("{status}: {}", one_line(String::from_utf8_lossy(&complaint).trim()))))
}
