//! Holds a daemon at a failpoint: if `DATA/failpoints/NAME` is a socket, the daemon connects and waits for EOF.

use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

/// Dropping it lets the daemon continue.
pub struct Failpoint {
    path: PathBuf,
    listener: UnixListener,
    daemon: Option<UnixStream>,
}

impl Failpoint {
    pub fn set(data_dir: &Path, name: &str) -> Failpoint {
        let path = data_dir.join("failpoints").join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        let listener = UnixListener::bind(&path).unwrap();
        listener.set_nonblocking(true).unwrap();
        Failpoint { path, listener, daemon: None }
    }

    pub fn is_reached(&mut self) -> bool {
        self.daemon = self.daemon.take().or_else(|| Some(self.listener.accept().ok()?.0));
        self.daemon.is_some()
    }
}

impl Drop for Failpoint {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}
