//! Failpoints: named steps at which a test can hold a daemon, in order to inject a fault exactly there.

use std::path::Path;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;

/// If a test listens on the socket `DATA/failpoints/NAME`, waits until it closes the connection. Only test builds do
/// so.
pub async fn reach(data_dir: &Path, name: &str) {
    let socket = data_dir.join("failpoints").join(name);
    if cfg!(debug_assertions)
        && socket.exists()
        && let Ok(mut test) = UnixStream::connect(socket).await
    {
        let _closed = test.read_u8().await;
    }
}
