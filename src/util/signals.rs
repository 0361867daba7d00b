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
        let ignored = ignored_signals()?;
        let handled = kinds.into_iter().filter(|kind| ignored & (1 << (kind.as_raw_value() - 1)) == 0);
        handled.map(|kind| Ok((kind, signal(kind)?))).collect::<io::Result<_>>().map(ShutdownSignals)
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

/// The mask of ignored signals. The lowest bit is signal 1 (proc_pid_status(5)).
fn ignored_signals() -> io::Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.ok_or_else(|| io::Error::other("/proc/self/status does not list the ignored signals"))
}
