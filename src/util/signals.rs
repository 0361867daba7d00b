//! Shutdown signals: Ctrl-C, a termination request, or a terminal hangup.

use std::future::poll_fn;
use std::io;
use std::task::Poll;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// A listener for SIGINT, SIGTERM and SIGHUP. Once it is created, these signals no longer terminate the process by
/// themselves.
#[derive(Debug)]
pub struct ShutdownSignals(Vec<(SignalKind, Signal)>);

impl ShutdownSignals {
    /// Installs the handlers. Signals that are already ignored, as under nohup(1) or a shell's `&`, stay ignored.
    pub fn listen() -> io::Result<ShutdownSignals> {
        ShutdownSignals::listen_to([SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()])
    }

    /// Like [`ShutdownSignals::listen`], for other signals.
    pub fn listen_to(kinds: impl IntoIterator<Item = SignalKind>) -> io::Result<ShutdownSignals> {
        let mut handled = Vec::new();
        for kind in kinds {
            if !is_ignored(kind)? {
                handled.push((kind, signal(kind)?));
            }
        }
        Ok(ShutdownSignals(handled))
    }

    /// Resolves when one of the signals arrives.
    pub async fn recv(&mut self) {
        self.next().await;
    }

    /// Waits for a signal and returns which it was.
    pub async fn next(&mut self) -> SignalKind {
        poll_fn(|context| {
            let mut signals = self.0.iter_mut();
            let received = signals.find_map(|(kind, signal)| signal.poll_recv(context).is_ready().then_some(*kind));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

#[allow(unsafe_code)]
fn is_ignored(kind: SignalKind) -> io::Result<bool> {
    // SAFETY: zeroes are a valid `struct sigaction`. Without a new action, the call only writes to that one.
    let (result, current) = unsafe {
        let mut current: libc::sigaction = std::mem::zeroed();
        (libc::sigaction(kind.as_raw_value(), std::ptr::null(), &raw mut current), current)
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(current.sa_sigaction == libc::SIG_IGN)
}
