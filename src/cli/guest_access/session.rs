//! The client of one session in `vms/ID/exec`.

use super::{Sink, code_of, vm_directory};
use blixard_client::failure::{Failure, at};
use blixard_client::json::Object;
use blixard_client::output::warn;
use blixard_ninep::client::{Client, ClientError, ClientFile};
use blixard_ninep::linux::open;
use blixard_text::Code;
use blixard_text::attrs::quote;
use bytes::Bytes;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The delay before retrying a write that the node refused because its buffer was full. The node replays a refusal of
/// the same bytes for one second.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(1100);
/// How much of a helper command's standard error is kept for a message, in bytes.
const MESSAGE_BYTES_MAX: usize = 2048;
const INTERRUPTED: &str = "the VM has stopped, rebooted or migrated";

/// An attribute for `exec/new`.
pub(super) fn attribute(key: &str, value: &str) -> String {
    format!("{key}={}", quote(value))
}

/// An open file with its path, for error messages.
pub(super) struct SessionFile {
    path: String,
    file: ClientFile,
}

impl SessionFile {
    async fn open(client: &Client, path: String, flags: u32) -> Result<SessionFile, Failure> {
        let file = client.open(&path, flags).await.map_err(at(&path))?;
        Ok(SessionFile { path, file })
    }

    /// The next bytes; empty at the end.
    pub(super) async fn read(&self) -> Result<Bytes, Failure> {
        self.file.read(0).await.map_err(|error| match code_of(&error) {
            Some(Code::NotFound) => Failure::Vm(format!("the session is gone: {INTERRUPTED}, or it was closed")),
            Some(Code::Denied) => Failure::Vm("no permission: you may no longer use this VM".to_owned()),
            Some(Code::HostDown) => Failure::Vm(format!("the session is gone: {INTERRUPTED}, or its node is down")),
            _ => at(&self.path)(error),
        })
    }

    pub(super) async fn copy_to(&self, mut sink: Sink) -> Result<(), Failure> {
        loop {
            let data = self.read().await?;
            if data.is_empty() {
                return Ok(());
            }
            sink.write(&data).await?;
        }
    }

    /// Reads to the end and returns the start as one line that is safe to print.
    pub(super) async fn read_message(&self) -> Result<String, Failure> {
        let mut message = Vec::new();
        loop {
            let data = self.read().await?;
            if data.is_empty() {
                let text = String::from_utf8_lossy(&message).trim().replace('\n', "; ");
                return Ok(blixard_text::one_line(&text).into_owned());
            }
            message.extend(data.iter().take(MESSAGE_BYTES_MAX - message.len()));
        }
    }
}

/// A command in a guest. Dropping it hangs up the command.
pub(super) struct Session {
    pub(super) number: String,
    _new: SessionFile,
    ctl: SessionFile,
    input: SessionFile,
    pub(super) out: SessionFile,
    pub(super) err: SessionFile,
    wait: SessionFile,
}

/// True also during the save that a wake has to wait for.
async fn is_waking(client: &Client, directory: &str) -> bool {
    Object::read(client, directory)
        .await
        .is_ok_and(|vm| vm.value("waking") == true || vm.value("falling_asleep") == true)
}

impl Session {
    pub(super) async fn start(client: &Client, vm: &str, attributes: &[String]) -> Result<Session, Failure> {
        Session::start_with(client, vm, "exec/new", attributes).await
    }

    /// `target` is an attribute of `dial`.
    pub(super) async fn dial(client: &Client, vm: &str, target: &str) -> Result<Session, Failure> {
        Session::start_with(client, vm, "dial", &[target.to_owned(), attribute("in", "held")]).await
    }

    async fn start_with(client: &Client, vm: &str, file: &str, attributes: &[String]) -> Result<Session, Failure> {
        let directory = vm_directory(client, vm).await?;
        let new = SessionFile::open(client, format!("{directory}/{file}"), open::READ_WRITE).await?;
        let line = format!("{} linger=0s\n", attributes.join(" "));
        let number = loop {
            match new.file.write_and_read(line.as_bytes()).await {
                // A write waits only so long.
                Err(error) if error.is_refused_with(Code::Again) && is_waking(client, &directory).await => {}
                started => break started.map_err(at(&new.path))?,
            }
        };
        let number = String::from_utf8_lossy(&number);
        let file =
            |name: &str, flags| SessionFile::open(client, format!("{directory}/exec/{}/{name}", number.trim()), flags);
        let (ctl, input, out, err, wait) = tokio::try_join!(
            file("ctl", open::WRITE_ONLY),
            file("in", open::WRITE_ONLY),
            file("out", open::READ_ONLY),
            file("err", open::READ_ONLY),
            file("wait", open::READ_ONLY),
        )?;
        Ok(Session { number: number.trim().to_owned(), _new: new, ctl, input, out, err, wait })
    }

    /// Starts a shell script. Its arguments are passed as data and never parsed by the shell.
    pub(super) async fn start_script(
        client: &Client,
        vm: &str,
        script: &str,
        args: &[&str],
    ) -> Result<Session, Failure> {
        let argv = ["/bin/sh", "-c", script, "sh"].into_iter().chain(args.iter().copied());
        let attributes: Vec<String> = argv.map(|arg| attribute("arg", arg)).chain(["in=held".to_owned()]).collect();
        Session::start(client, vm, &attributes).await
    }

    /// Writes a verb to `ctl`.
    pub(super) async fn control(&self, verb: &str) -> Result<(), ClientError> {
        self.ctl.file.write(0, format!("{verb}\n").as_bytes()).await
    }

    /// Sends all of `source`. Returns false if the command stopped accepting input before the end.
    pub(super) async fn send(&self, mut source: impl AsyncRead + Unpin) -> Result<bool, Failure> {
        let mut buffer = Vec::with_capacity(self.input.file.write_max());
        while source.read_buf(&mut buffer).await.map_err(Failure::Input)? > 0 {
            while let Err(error) = self.input.file.write(0, &buffer).await {
                match code_of(&error) {
                    Some(Code::Again) => tokio::time::sleep(WRITE_RETRY_DELAY).await,
                    _ if has_ended(&error) => return Ok(false),
                    _ => return Err(at(&self.input.path)(error)),
                }
            }
            buffer.clear();
        }
        Ok(true)
    }

    /// Declares the input complete.
    pub(super) async fn end_input(&self) -> Result<(), Failure> {
        match self.control("eof").await {
            Err(error) if !has_ended(&error) => Err(at(&self.ctl.path)(error)),
            _ => Ok(()),
        }
    }

    /// Runs `input` and `output` until `output` is done, then returns its result and the exit status. A command may
    /// exit without reading all of its input.
    pub(super) async fn run<T>(
        &self,
        input: impl Future<Output = Result<(), Failure>>,
        output: impl Future<Output = Result<T, Failure>>,
    ) -> Result<(T, u8), Failure> {
        tokio::select! {
            Err(failure) = input => Err(failure),
            done = async { tokio::try_join!(output, self.status()) } => done,
        }
    }

    /// As [`Session::run`], for a script whose standard error has warnings, or explains a status other than 0.
    pub(super) async fn run_script<T>(
        &self,
        input: impl Future<Output = Result<(), Failure>>,
        output: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        match self.run(input, async { tokio::try_join!(output, self.err.read_message()) }).await? {
            ((result, message), 0) => {
                if !message.is_empty() {
                    warn(format!("in the guest: {message}"));
                }
                Ok(result)
            }
            ((_, message), status) if message.is_empty() => {
                Err(Failure::GuestAccess(format!("the copy failed in the guest with exit status {status}")))
            }
            ((_, message), _) => Err(Failure::GuestAccess(format!("in the guest: {message}"))),
        }
    }

    async fn status(&self) -> Result<u8, Failure> {
        let line = self.wait.read().await?;
        let malformed = |_| at(&self.wait.path)(ClientError::Protocol("the exit status is not a number".to_owned()));
        String::from_utf8_lossy(&line).trim().parse().map_err(malformed)
    }
}

/// True if a write failed because the command or its session has ended. `wait` reports how.
fn has_ended(error: &ClientError) -> bool {
    matches!(code_of(error), Some(Code::Busy | Code::NotFound))
}
