//! What tells this process to end: Ctrl-C, whoever started it, or that its terminal is gone.

use std::future::poll_fn;
use std::io;
use std::task::Poll;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// SIGINT, SIGTERM and SIGHUP. From when they are listened to none of them ends this process by itself.
#[derive(Debug)]
pub struct ShutdownSignals(Vec<(SignalKind, Signal)>);

impl ShutdownSignals {
    /// Those that are ignored stay so: nohup(1) and a shell's `&` have seen to that.
    ///
    /// # Errors
    /// The kernel refuses, or does not say which are ignored.
    pub fn listen() -> io::Result<ShutdownSignals> {
        ShutdownSignals::listen_to([SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()])
    }

    /// As [`ShutdownSignals::listen`], for other signals.
    ///
    /// # Errors
    /// As [`ShutdownSignals::listen`].
    pub fn listen_to(kinds: impl IntoIterator<Item = SignalKind>) -> io::Result<ShutdownSignals> {
        let ignored = ignored_signals()?;
        let handled = kinds.into_iter().filter(|kind| ignored & (1 << (kind.as_raw_value() - 1)) == 0);
        handled.map(|kind| Ok((kind, signal(kind)?))).collect::<io::Result<_>>().map(ShutdownSignals)
    }

    /// Resolves when one of them comes.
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

/// A bit each, the lowest for signal 1 (proc_pid_status(5)).
fn ignored_signals() -> io::Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.ok_or_else(|| io::Error::other("/proc/self/status does not say which signals are ignored"))
}
