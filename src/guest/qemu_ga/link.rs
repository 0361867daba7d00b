//! One exchange with qemu-guest-agent.
//!
//! The port has no connections, and older agents take no request ids. Either direction may hold part of an abandoned
//! exchange, so each one begins with `guest-sync-delimited`. A request is sent only to an agent that has just answered.

use super::{QemuGaError, REPLY_BYTES_MAX};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

/// It is invalid in JSON. It resets the agent's parser, and precedes the reply to `guest-sync-delimited`.
const SENTINEL: u8 = 0xff;
/// The longest reply of a real agent has two outputs of 16 MiB, in base64.
const SKIPPED_BYTES_MAX: usize = 48 << 20;
const SKIPPED_CHUNK_BYTES: usize = 64 << 10;
const ERROR_CHARS_MAX: usize = 256;

pub(super) struct Link(BufReader<UnixStream>);

impl Link {
    pub(super) fn new(stream: UnixStream) -> Link {
        Link(BufReader::new(stream))
    }

    /// The connection, for a process that takes it over.
    pub(super) fn share_socket(&self) -> io::Result<OwnedFd> {
        self.0.get_ref().as_fd().try_clone_to_owned()
    }

    /// Calls a command that has no arguments.
    pub(super) async fn call<T: DeserializeOwned>(&mut self, name: &str) -> Result<T, QemuGaError> {
        parse_reply(&self.exchange(&message(name, &json!({})), REPLY_BYTES_MAX).await?)
    }

    /// Returns the line that answers the message. An empty message only synchronises. The caller sets the deadline.
    pub(super) async fn exchange(&mut self, message: &[u8], reply_bytes_max: usize) -> Result<Vec<u8>, QemuGaError> {
        self.synchronise().await?;
        if message.is_empty() {
            return Ok(Vec::new());
        }
        self.write(message).await?;
        let line = self.read_line(reply_bytes_max).await?;
        if line.ends_with(b"\n") {
            return Ok(line);
        }
        Err(if line.len() < reply_bytes_max { QemuGaError::Closed } else { QemuGaError::ReplyTooLong })
    }

    pub(super) async fn synchronise(&mut self) -> Result<(), QemuGaError> {
        let id = sync_id();
        self.write(&[&[SENTINEL][..], &message("guest-sync-delimited", &json!({"id": id}))].concat()).await?;
        let mut skipped = 0;
        while skipped < SKIPPED_BYTES_MAX {
            let line = self.read_line(SKIPPED_CHUNK_BYTES).await?;
            let after_sentinel = line.rsplit(|byte| *byte == SENTINEL).next().unwrap_or_default();
            if parse_reply(after_sentinel) == Ok(id) {
                return Ok(());
            }
            skipped += line.len();
            // A flood of short lines never makes a read wait, so the caller's deadline needs this.
            tokio::task::coop::consume_budget().await;
        }
        Err(QemuGaError::Malformed)
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), QemuGaError> {
        self.0.write_all(bytes).await.map_err(|_| QemuGaError::Closed)
    }

    /// A line, or its first `bytes_max` bytes.
    async fn read_line(&mut self, bytes_max: usize) -> Result<Vec<u8>, QemuGaError> {
        let mut line = Vec::new();
        match (&mut self.0).take(bytes_max as u64).read_until(b'\n', &mut line).await {
            Ok(1..) => Ok(line),
            Ok(0) | Err(_) => Err(QemuGaError::Closed),
        }
    }
}

/// It is random, because a reply to another daemon or node may still be in the port.
pub(super) fn sync_id() -> u64 {
    use std::hash::{BuildHasher, RandomState};
    // The agent takes a signed number.
    RandomState::new().hash_one(()) >> 1
}

pub(super) fn message(name: &str, arguments: &Value) -> Vec<u8> {
    format!("{}\n", json!({"execute": name, "arguments": arguments})).into_bytes()
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Reply<T> {
    Return(T),
    Error { desc: String },
}

pub(super) fn parse_reply<T: DeserializeOwned>(line: &[u8]) -> Result<T, QemuGaError> {
    match serde_json::from_slice(line).map_err(|_| QemuGaError::Malformed)? {
        Reply::Return(value) => Ok(value),
        Reply::Error { desc } => {
            let start: String = desc.chars().take(ERROR_CHARS_MAX).collect();
            Err(QemuGaError::Refused(blixard_text::one_line(&start).into_owned()))
        }
    }
}
