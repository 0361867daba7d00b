//! Commands and files in a guest.

pub(crate) mod session;

use crate::{Error, Vm};
use session::{Session, SessionFile, attribute};

/// The guest's side of a copy into it.
pub const UPLOAD_SCRIPT: &str = concat!(include_str!("prelude.sh"), include_str!("upload.sh"));
/// The guest's side of a copy out of it.
pub const DOWNLOAD_SCRIPT: &str = concat!(include_str!("prelude.sh"), include_str!("download.sh"));
/// A guest is untrusted, and must not fill the client's memory.
const OUTPUT_MIB_MAX: usize = 64;

/// The result of [`Vm::exec`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Output {
    /// The exit status, or 128 plus the number of the signal that ended the command.
    pub status: u8,
    /// Its standard output.
    pub stdout: Vec<u8>,
    /// Its standard error.
    pub stderr: Vec<u8>,
}

impl Vm {
    /// Runs a program with its arguments as the guest's root, without input, and collects up to 64 MiB of each output.
    /// A status other than 0 is no error. Dropping the future hangs the command up.
    pub async fn exec(&self, argv: &[&str]) -> Result<Output, Error> {
        let mut attributes = Vec::from_iter(argv.iter().map(|arg| attribute("arg", arg)));
        attributes.push(attribute("in", "none"));
        let session = Session::start(&self.cluster, &self.name, &attributes).await?;
        let output = async { tokio::try_join!(collect(&session.out), collect(&session.err)) };
        let ((stdout, stderr), status) = session.run(async { Ok(()) }, output).await?;
        Ok(Output { status, stdout, stderr })
    }

    /// Reads a file of less than 64 MiB in the guest.
    pub async fn read_file(&self, path: &str) -> Result<Vec<u8>, Error> {
        let arguments = [&script_path(path), "false"];
        let session = Session::start_script(&self.cluster, &self.name, DOWNLOAD_SCRIPT, &arguments).await?;
        let (mut reply, _warning) = session.run_script(async { Ok(()) }, collect(&session.out)).await?;
        let Some(header_end) = reply.iter().position(|byte| *byte == b'\n') else {
            return Err(Error::Guest("the guest sent a malformed reply".to_owned()));
        };
        reply.drain(..=header_end);
        Ok(reply)
    }

    /// Creates or replaces a file in the guest, completely or not at all. An existing file keeps its owner and mode.
    pub async fn write_file(&self, path: &str, data: impl AsRef<[u8]>) -> Result<(), Error> {
        let arguments = [&script_path(path), "file", "", ""];
        let session = Session::start_filter(&self.cluster, &self.name, UPLOAD_SCRIPT, &arguments).await?;
        session.run_script(session.send_and_end(data.as_ref()), async { Ok(()) }).await.map(drop)
    }
}

/// The path as the scripts take it. It starts with `/`, `./` or `~USER`, so that no tool takes it for an option.
pub fn script_path(path: &str) -> String {
    match path.split('/').next() {
        Some("~") => path.replacen('~', "~root", 1),
        _ if path.starts_with(['/', '~']) => path.to_owned(),
        _ => format!("./{path}"),
    }
}

async fn collect(stream: &SessionFile) -> Result<Vec<u8>, Error> {
    let mut all = Vec::new();
    while all.len() <= OUTPUT_MIB_MAX << 20 {
        let data = stream.read().await?;
        if data.is_empty() {
            return Ok(all);
        }
        all.extend_from_slice(&data);
    }
    Err(Error::Guest(format!("the guest's output exceeds the limit of {OUTPUT_MIB_MAX} MiB")))
}
