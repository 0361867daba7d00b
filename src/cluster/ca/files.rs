//! Reads and writes the files in the CA's directory.

use super::CaError;
use blixard_ninep::tls::cert_info::CertInfo;
use blixard_text::time::rfc3339;
use blixard_util::atomic_file;
use parking_lot::Mutex;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

/// Read limit for a CA file. It allows for a hundred thousand lines in `issued`.
const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// The CA directory, which may not exist yet.
pub(super) struct CaDir(pub(super) PathBuf);

/// One line of `issued`.
pub(super) struct IssuedCert {
    pub(super) serial: String,
    pub(super) purpose: String,
    pub(super) name: String,
    pub(super) issued: String,
    pub(super) expires: String,
}

impl CaDir {
    pub(super) fn io_error(&self, file: &str) -> impl Fn(io::Error) -> CaError {
        let path = self.0.join(file);
        move |source| CaError::Io { path: path.clone(), source }
    }

    /// Replaces a file atomically.
    pub(super) fn write_file(&self, file: &str, mode: u32, text: &str) -> Result<(), CaError> {
        // A renewal may coincide with fetching the CA key, and both would use the same temporary file.
        static WRITING: Mutex<()> = Mutex::new(());
        let _writing = WRITING.lock();
        atomic_file::replace(&self.0.join(file), mode, text.as_bytes()).map_err(self.io_error(file))
    }

    pub(super) fn read_file(&self, file: &str) -> Result<String, CaError> {
        let mut text = String::new();
        match File::open(self.0.join(file)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(CaError::Missing(self.0.clone())),
            Err(error) => Err(self.io_error(file)(error)),
            Ok(input) => {
                input.take(FILE_BYTES_MAX).read_to_string(&mut text).map_err(self.io_error(file))?;
                Ok(text)
            }
        }
    }

    /// Appends a certificate to `issued`. Called before the certificate is handed out.
    pub(super) fn record_issued(&self, cert_info: &CertInfo) -> Result<(), CaError> {
        let CertInfo { serial, purpose, name, issued_ms, expires_ms, .. } = cert_info;
        let line = format!("{serial} {purpose} {name} {} {} {expires_ms}\n", rfc3339(*issued_ms), rfc3339(*expires_ms));
        let append = || {
            let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(self.0.join("issued"))?;
            file.write_all(line.as_bytes())?;
            file.sync_all()
        };
        append().map_err(self.io_error("issued"))
    }

    /// The certificates issued on this node, oldest first.
    pub(super) fn issued(&self) -> Result<Vec<IssuedCert>, CaError> {
        let text = match self.read_file("issued") {
            // All certificates so far were issued by other voters.
            Err(CaError::Missing(_)) if self.0.join("ca.key").exists() => String::new(),
            text => text?,
        };
        let parse = |line: &str| {
            let mut words = line.split(' ').map(str::to_owned);
            let mut next = || words.next();
            let cert =
                IssuedCert { serial: next()?, purpose: next()?, name: next()?, issued: next()?, expires: next()? };
            // A line that lacks its last word was cut.
            next().map(|_expires_ms| cert)
        };
        Ok(text.lines().filter_map(parse).collect())
    }
}
