//! The client of one session in `vms/ID/exec`.

use crate::file::File;
use crate::{Cluster, Code, Error, Vm};
use blixard_ninep::linux::open;
use blixard_text::attrs::quote;
use bytes::Bytes;
use futures::TryFutureExt;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The delay before retrying a write that the node refused because its buffer was full. The node replays a refusal of
/// the same bytes for one second.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(1100);
/// How much of a helper command's standard error is kept for a message, in bytes.
const MESSAGE_BYTES_MAX: usize = 2048;
const INTERRUPTED: &str = "the VM has stopped, rebooted or migrated";

/// An attribute for `exec/new`.
pub fn attribute(key: &str, value: &str) -> String {
    format!("{key}={}", quote(value))
}

/// An output of a session.
pub struct SessionFile(File);

impl SessionFile {
    /// The next bytes; empty at the end.
    pub async fn read(&self) -> Result<Bytes, Error> {
        self.0.read(0).await.map_err(|error| {
            let message = match error.code() {
                Some(Code::NotFound) => format!("the session is gone: {INTERRUPTED}, or it was closed"),
                Some(Code::Denied) => "no permission: you may no longer use this VM".to_owned(),
                Some(Code::HostDown) => format!("the session is gone: {INTERRUPTED}, or its node is down"),
                _ => return error,
            };
            Error::Unknown { message }
        })
    }

    /// Reads to the end and returns the start as one line that is safe to print.
    pub async fn read_message(&self) -> Result<String, Error> {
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
pub struct Session {
    /// Its name in `exec`.
    pub number: String,
    _new: File,
    ctl: File,
    input: File,
    /// Standard output.
    pub out: SessionFile,
    /// Standard error.
    pub err: SessionFile,
    wait: SessionFile,
}

/// True also during the save that a wake has to wait for.
async fn is_waking(vm: &Vm) -> bool {
    vm.view().await.is_ok_and(|vm| vm.waking || vm.falling_asleep)
}

impl Session {
    /// The attributes must be quoted.
    pub async fn start(cluster: &Cluster, vm: &str, attributes: &[String]) -> Result<Session, Error> {
        Session::start_with(cluster, vm, "exec/new", attributes).await
    }

    /// `target` is an attribute of `dial`.
    pub async fn dial(cluster: &Cluster, vm: &str, target: &str) -> Result<Session, Error> {
        Session::start_with(cluster, vm, "dial", &[target.to_owned(), attribute("in", "held")]).await
    }

    async fn start_with(cluster: &Cluster, vm: &str, file: &str, attributes: &[String]) -> Result<Session, Error> {
        let vm = cluster.vm(vm);
        let directory = vm.directory()?;
        let new = match File::open(cluster, &format!("{directory}/{file}"), open::READ_WRITE).await {
            Err(_) if matches!(vm.find().await, Ok(None)) => return Err(Error::NoVm(vm.name)),
            opened => opened?,
        };
        let line = format!("{} linger=0s", attributes.join(" "));
        let number = loop {
            match new.request(&line).await {
                // A write waits only so long.
                Err(error) if error.code() == Some(Code::Again) && is_waking(&vm).await => {}
                started => break started?,
            }
        };
        let file = |name: &str, flags| {
            let path = format!("{directory}/exec/{number}/{name}");
            async move { File::open(cluster, &path, flags).await }
        };
        let (ctl, input, out, err, wait) = tokio::try_join!(
            file("ctl", open::WRITE_ONLY),
            file("in", open::WRITE_ONLY),
            file("out", open::READ_ONLY),
            file("err", open::READ_ONLY),
            file("wait", open::READ_ONLY),
        )?;
        let [out, err, wait] = [out, err, wait].map(SessionFile);
        Ok(Session { number, _new: new, ctl, input, out, err, wait })
    }

    /// Starts a shell script. Its arguments are passed as data and never parsed by the shell.
    pub async fn start_script(cluster: &Cluster, vm: &str, script: &str, args: &[&str]) -> Result<Session, Error> {
        // Under qemu-guest-agent, a command does not start while its input is open.
        Session::start_shell(cluster, vm, script, args, "in=none").await
    }

    /// Like [`Session::start_script`], with an input that lasts until [`Session::end_input`].
    pub async fn start_filter(cluster: &Cluster, vm: &str, script: &str, args: &[&str]) -> Result<Session, Error> {
        Session::start_shell(cluster, vm, script, args, "in=held").await
    }

    async fn start_shell(
        cluster: &Cluster,
        vm: &str,
        script: &str,
        args: &[&str],
        input: &str,
    ) -> Result<Session, Error> {
        let argv = ["/bin/sh", "-c", script, "sh"].into_iter().chain(args.iter().copied());
        let attributes: Vec<String> = argv.map(|arg| attribute("arg", arg)).chain([input.to_owned()]).collect();
        Session::start(cluster, vm, &attributes).await
    }

    /// Writes a verb to `ctl`.
    pub async fn control(&self, verb: &str) -> Result<(), Error> {
        self.ctl.write(format!("{verb}\n").as_bytes()).await
    }

    /// Sends all of `source`. Returns false if the command stopped accepting input before the end.
    pub async fn send(&self, mut source: impl AsyncRead + Unpin) -> Result<bool, Error> {
        let mut buffer = Vec::with_capacity(self.input.raw.write_max());
        while source.read_buf(&mut buffer).await.map_err(Error::Input)? > 0 {
            while let Err(error) = self.input.write(&buffer).await {
                match error.code() {
                    Some(Code::Again) => tokio::time::sleep(WRITE_RETRY_DELAY).await,
                    _ if has_ended(&error) => return Ok(false),
                    _ => return Err(error),
                }
            }
            buffer.clear();
        }
        Ok(true)
    }

    /// Declares the input complete.
    pub async fn end_input(&self) -> Result<(), Error> {
        match self.control("eof").await {
            Err(error) if !has_ended(&error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Sends `source` as the whole input.
    pub async fn send_and_end(&self, source: impl AsyncRead + Unpin) -> Result<(), Error> {
        if self.send(source).await? { self.end_input().await } else { Ok(()) }
    }

    /// Runs `input` and `output` until `output` is done, then returns its result and the exit status. A command may
    /// exit without reading all of its input.
    pub async fn run<T, E: From<Error>>(
        &self,
        input: impl Future<Output = Result<(), E>>,
        output: impl Future<Output = Result<T, E>>,
    ) -> Result<(T, u8), E> {
        tokio::select! {
            Err(error) = input => Err(error),
            done = async { tokio::try_join!(output, self.status().err_into()) } => done,
        }
    }

    /// As [`Session::run`], for a script whose standard error explains a status other than 0. Otherwise that text is
    /// returned as a warning.
    pub async fn run_script<T, E: From<Error>>(
        &self,
        input: impl Future<Output = Result<(), E>>,
        output: impl Future<Output = Result<T, E>>,
    ) -> Result<(T, Option<String>), E> {
        let both = async { tokio::try_join!(output, self.err.read_message().err_into()) };
        let ((result, message), status) = self.run(input, both).await?;
        let message = (!message.is_empty()).then(|| format!("in the guest: {message}"));
        if status == 0 {
            return Ok((result, message));
        }
        let reason = message.unwrap_or_else(|| format!("the copy failed in the guest with exit status {status}"));
        Err(Error::Guest(reason).into())
    }

    async fn status(&self) -> Result<u8, Error> {
        let line = self.wait.read().await?;
        String::from_utf8_lossy(&line).trim().parse().map_err(|error| Error::malformed(&self.wait.0.path, error))
    }
}

/// True if a write failed because the command or its session has ended. `wait` reports how.
fn has_ended(error: &Error) -> bool {
    matches!(error.code(), Some(Code::Busy | Code::NotFound))
}
