//! Runs a program on untrusted files: without privileges, a network or other files, and with resource limits.
//!
//! The program gets its own mount, network, IPC and pid namespaces. Its root has the host's programs and libraries,
//! read-only, and the files that are named. An ordinary user needs unprivileged user namespaces for this.

use super::parent_thread::{self, ParentThread, death_signal_args};
use crate::process::RESET_OOM_SCORE;
use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

/// The address space of the program. qemu-img's threads reserve far more than they use.
const ADDRESS_SPACE_BYTES: u64 = 2 << 30;
/// How much of the standard output [`Sandbox::run`] keeps.
const OUTPUT_BYTES_MAX: u64 = 1 << 20;
/// How much of the standard error goes into a message.
const STDERR_BYTES_MAX: u64 = 400;
/// The exit code of [`ENTER_SCRIPT`] when it cannot build the root.
const EXIT_SETUP: i32 = 125;

/// Builds the root on /sys, which every host has and nothing here needs. The arguments are `ro|rw NAME PATH` for each
/// file, `--`, and the command. qemu-img probes /dev/null for file locks; an empty file will do.
const ENTER_SCRIPT: &str = r#"
set -eu
trap 'exit 125' EXIT
mount -n -t tmpfs -o size=64k,mode=755 sandbox /sys
cd /sys
for name in usr bin lib lib64; do
    if [ -L "/$name" ]; then cp -P "/$name" .
    elif [ -d "/$name" ]; then mkdir "$name"; mount -n --rbind -o ro "/$name" "$name"
    fi
done
mkdir -m 755 dev; : >null; chmod 666 null; : >dev/null; mount -n --bind null dev/null
while [ "$1" != -- ]; do
    case "$2" in */*) mkdir -p -m 755 "${2%/*}"; esac
    : >"$2"; mount -n --bind -o "$1" "$3" "$2"; shift 3
done
mount -n -o remount,bind,ro,nosuid,nodev /sys
exec unshare --root=/sys --wd=/ "$@"
"#;

/// The files and resources that a sandboxed program may use.
#[derive(Debug, Clone, Copy)]
pub struct Sandbox<'a> {
    /// Its uid and gid, which must be able to use the files. None if the daemon is not root.
    pub run_as: Option<(u32, u32)>,
    /// Files that it can read, each at `/NAME`: the name and the absolute path.
    pub inputs: &'a [(&'a str, &'a Path)],
    /// An existing file that it can write at `/output`, and the largest size that the file may reach.
    pub output: Option<(&'a Path, u64)>,
    /// The time limit of [`Sandbox::run`], and the CPU time limit.
    pub timeout: Duration,
}

/// Why a sandboxed program did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum SandboxError {
    #[error("cannot run {program}: {error}")]
    Io { program: String, error: io::Error },
    #[error("cannot sandbox {program}, which needs root or user namespaces: {stderr}")]
    Setup { program: String, stderr: String },
    #[error("{program} timed out after {}s", .timeout.as_secs())]
    TimedOut { program: String, timeout: Duration },
    /// The program reached the size limit of [`Sandbox::output`].
    #[error("{program} exceeded its output limit: {stderr}")]
    OutputTooLarge { program: String, stderr: String },
    #[error("{program} failed ({status}): {stderr}")]
    Failed { program: String, status: ExitStatus, stderr: String },
}

/// A running program. Dropping it kills all of its processes.
#[derive(Debug)]
pub struct Sandboxed {
    program: String,
    child: Child,
    _parent: ParentThread,
}

impl Sandbox<'_> {
    /// Runs a program to completion and returns its standard output. Fails if the program fails or times out.
    pub async fn run(&self, program: &str, arguments: &[&str]) -> Result<Vec<u8>, SandboxError> {
        self.run_writing(None, program, arguments).await
    }

    /// Like [`Sandbox::run`], and the program can also write the input with this name.
    pub async fn run_writing(
        &self,
        input: Option<&str>,
        program: &str,
        arguments: &[&str],
    ) -> Result<Vec<u8>, SandboxError> {
        let run = async {
            let (process, stdout) = start(self.command(input), program, arguments, Stdio::null()).await?;
            let (output, ended) = tokio::join!(read_prefix(Some(stdout), OUTPUT_BYTES_MAX), process.wait());
            ended.map(|()| output)
        };
        let timed_out = |_| Err(SandboxError::TimedOut { program: program.to_owned(), timeout: self.timeout });
        tokio::time::timeout(self.timeout, run).await.unwrap_or_else(timed_out)
    }

    /// Starts a program. The caller reads its standard output, calls [`Sandboxed::wait`] meanwhile and sets a deadline.
    pub async fn spawn(&self, program: &str, arguments: &[&str]) -> Result<(Sandboxed, ChildStdout), SandboxError> {
        self.spawn_with(program, arguments, Stdio::null()).await
    }

    /// Like [`Sandbox::spawn`], with a pipe as the program's standard input.
    pub async fn spawn_filter(
        &self,
        program: &str,
        arguments: &[&str],
    ) -> Result<(Sandboxed, ChildStdin, ChildStdout), SandboxError> {
        let (mut process, stdout) = self.spawn_with(program, arguments, Stdio::piped()).await?;
        let stdin = process.take_input()?;
        Ok((process, stdin, stdout))
    }

    /// Like [`Sandbox::spawn`], with this standard input.
    pub async fn spawn_with(
        &self,
        program: &str,
        arguments: &[&str],
        stdin: Stdio,
    ) -> Result<(Sandboxed, ChildStdout), SandboxError> {
        start(self.command(None), program, arguments, stdin).await
    }

    fn command(&self, writable_input: Option<&str>) -> Command {
        let mut command = Command::new("setpriv");
        command.env_clear().env("PATH", "/usr/local/bin:/usr/bin:/bin").env("MALLOC_ARENA_MAX", "2");
        // bsdtar cannot list names outside ASCII without it.
        command.env("LC_ALL", "C.UTF-8");
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command.args(death_signal_args("KILL")).arg("unshare").args(self.run_as.is_none().then_some("--map-root-user"));
        let script = format!("{RESET_OOM_SCORE}{ENTER_SCRIPT}");
        command.args(["--mount", "--net", "--ipc", "--pid", "--kill-child", "sh", "-c", &script, "sandbox"]);
        for (name, path) in self.inputs {
            command.args([if writable_input == Some(name) { "rw" } else { "ro" }, name]).arg(path);
        }
        if let Some((path, _)) = self.output {
            command.args(["rw", "output"]).arg(path);
        }
        command.args(["--", "prlimit", "--core=0"]).args([
            format!("--as={ADDRESS_SPACE_BYTES}"),
            format!("--cpu={}", self.timeout.as_secs().max(1)),
            format!("--fsize={}", self.output.map_or(0, |(_, bytes)| bytes)),
        ]);
        command.args(["setpriv", "--pdeathsig=KILL", "--no-new-privs", "--bounding-set=-all", "--inh-caps=-all"]);
        if let Some((uid, gid)) = self.run_as {
            command.args([format!("--reuid={uid}"), format!("--regid={gid}")]).arg("--clear-groups");
        }
        command.arg("--");
        command
    }
}

/// Starts a trusted program outside a sandbox. It too ends with the daemon, and gets only these variables.
pub async fn spawn_unconfined(
    program: &str,
    arguments: &[&str],
    variables: &[(&str, &str)],
    stdin: Stdio,
) -> Result<(Sandboxed, ChildStdout), SandboxError> {
    let mut command = Command::new("setpriv");
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).envs(variables.iter().copied());
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).args(death_signal_args("KILL"));
    start(command, program, arguments, stdin).await
}

async fn start(
    mut command: Command,
    program: &str,
    arguments: &[&str],
    stdin: Stdio,
) -> Result<(Sandboxed, ChildStdout), SandboxError> {
    command.arg(program).args(arguments).stdin(stdin);
    let failed = |error| SandboxError::Io { program: program.to_owned(), error };
    let (mut child, parent) = parent_thread::spawn(command).await.map_err(failed)?;
    let stdout = child.stdout.take().ok_or_else(|| failed(io::Error::other("it has no standard output")))?;
    Ok((Sandboxed { program: program.to_owned(), child, _parent: parent }, stdout))
}

impl Sandboxed {
    /// The pipe to its standard input.
    pub fn take_input(&mut self) -> Result<ChildStdin, SandboxError> {
        let missing = || SandboxError::Io { program: self.program.clone(), error: io::Error::other("it has no input") };
        self.child.stdin.take().ok_or_else(missing)
    }

    /// Waits for the program to exit. If it failed, the error includes the start of its standard error.
    pub async fn wait(mut self) -> Result<(), SandboxError> {
        let stderr = read_prefix(self.child.stderr.take(), STDERR_BYTES_MAX).await;
        let status =
            self.child.wait().await.map_err(|error| SandboxError::Io { program: self.program.clone(), error })?;
        if status.success() { Ok(()) } else { Err(classify(self.program, status, &String::from_utf8_lossy(&stderr))) }
    }
}

/// Other programs report the cause only as text. The sandbox's locale keeps that text in English.
fn classify(program: String, status: ExitStatus, stderr: &str) -> SandboxError {
    let stderr = stderr.split_whitespace().collect::<Vec<_>>().join(" ");
    if status.code() == Some(EXIT_SETUP) || stderr.starts_with("unshare:") {
        SandboxError::Setup { program, stderr }
    } else if stderr.contains("File too large") || format!("{status}{stderr}").contains("SIGXFSZ") {
        SandboxError::OutputTooLarge { program, stderr }
    } else {
        SandboxError::Failed { program, status, stderr }
    }
}

/// Reads a pipe to EOF and returns the first `bytes_max` bytes. A read error ends it early; the exit status decides the
/// outcome.
pub async fn read_prefix(pipe: Option<impl AsyncRead + Unpin>, bytes_max: u64) -> Vec<u8> {
    let mut start = Vec::new();
    if let Some(mut pipe) = pipe
        && (&mut pipe).take(bytes_max).read_to_end(&mut start).await.is_ok()
    {
        let _rest = tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await;
    }
    start
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn failures_are_classified() {
        use std::os::unix::process::ExitStatusExt;
        let exited = |code: i32, stderr| classify("qemu-img".to_owned(), ExitStatus::from_raw(code << 8), stderr);
        assert!(matches!(exited(EXIT_SETUP, "mount: denied"), SandboxError::Setup { .. }));
        assert!(matches!(exited(1, "error while writing: File too large"), SandboxError::OutputTooLarge { .. }));
        assert!(matches!(exited(1, "Image is corrupt"), SandboxError::Failed { .. }));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_program_sees_only_its_files_and_is_limited() {
        let directory = tempfile::tempdir().unwrap();
        let [input, output, other] = ["input", "output", "other"].map(|name| directory.path().join(name));
        for path in [&input, &output, &other] {
            std::fs::write(path, "text").unwrap();
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o666)).unwrap();
        }
        let run_as = rustix::process::geteuid().is_root().then_some((65_534, 65_534));
        let (inputs, timeout) = ([("input", input.as_path())], Duration::from_secs(300));
        let sandbox = Sandbox { run_as, inputs: &inputs, output: Some((&output, 1_000)), timeout };
        assert_eq!(sandbox.run("cat", &["/input"]).await.unwrap(), b"text");
        assert!(sandbox.run("cat", &[other.to_str().unwrap()]).await.unwrap_err().to_string().contains("No such file"));
        assert!(sandbox.run("cp", &["/output", "/input"]).await.unwrap_err().to_string().contains("Read-only"));
        sandbox.run("truncate", &["-s", "1000", "/output"]).await.unwrap();
        sandbox.run("truncate", &["-s", "1001", "/output"]).await.unwrap_err();
        let short_timeout = Sandbox { timeout: Duration::from_secs(1), ..sandbox };
        assert!(short_timeout.run("sleep", &["1000"]).await.unwrap_err().to_string().contains("timed out"));
    }
}
