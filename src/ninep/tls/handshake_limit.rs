//! A limit on concurrent TLS handshakes.
//!
//! Any peer that reaches the port can open unlimited unauthenticated connections. At the limit, a new handshake evicts
//! the oldest one of the source that has the most.

use parking_lot::{Mutex, MutexGuard};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

const HANDSHAKES_MAX: usize = 128;

#[derive(Debug)]
struct PendingHandshake {
    id: u64,
    source: IpAddr,
    evicted: CancellationToken,
}

/// The handshakes in progress, oldest first.
#[derive(Debug, Clone, Default)]
pub struct HandshakeLimiter(Arc<Mutex<Vec<PendingHandshake>>>);

/// The slot of one handshake, released on drop.
#[derive(Debug)]
pub struct HandshakeSlot {
    limiter: HandshakeLimiter,
    id: u64,
    evicted: CancellationToken,
}

/// The IPv4 address, or the /64 of an IPv6 address, since one host can use all addresses in it.
fn source_key(address: SocketAddr) -> IpAddr {
    match address.ip().to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from(u128::from(ip) >> 64 << 64).into(),
        ip => ip,
    }
}

impl HandshakeLimiter {
    fn lock(&self) -> MutexGuard<'_, Vec<PendingHandshake>> {
        self.0.lock()
    }

    /// Registers a handshake, evicting another if the limit is exceeded.
    pub fn admit(&self, from: SocketAddr) -> HandshakeSlot {
        let (source, evicted) = (source_key(from), CancellationToken::new());
        let mut slots = self.lock();
        let id = slots.last().map_or(0, |newest| newest.id + 1);
        slots.push(PendingHandshake { id, source, evicted: evicted.clone() });
        if slots.len() > HANDSHAKES_MAX {
            let count_from_source =
                |slot: &PendingHandshake| slots.iter().filter(|other| other.source == slot.source).count();
            // `max_by_key` returns the last maximum, so reversing picks the oldest on a tie.
            let victim = (0..slots.len()).rev().max_by_key(|index| slots.get(*index).map_or(0, count_from_source));
            if let Some(index) = victim {
                slots.remove(index).evicted.cancel();
            }
        }
        HandshakeSlot { limiter: self.clone(), id, evicted }
    }
}

impl HandshakeSlot {
    /// Runs `handshake`, and fails with a message if this slot is evicted first.
    pub async fn run<T>(&self, handshake: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        let eviction_error = || Err("the handshake was aborted because too many others are in progress".to_owned());
        self.evicted.run_until_cancelled(handshake).await.unwrap_or_else(eviction_error)
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        self.limiter.lock().retain(|slot| slot.id != self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    #[tokio::test]
    async fn the_source_with_the_most_handshakes_is_evicted() {
        let handshakes = HandshakeLimiter::default();
        let admit = |text: &str| handshakes.admit(format!("{text}:1").parse().unwrap());
        let honest = admit("192.0.2.1");
        let idle: Vec<HandshakeSlot> = (0..HANDSHAKES_MAX * 2).map(|n| admit(&format!("[2001:db8::{n:x}]"))).collect();
        assert_eq!(admit("192.0.2.2").run(ready(Ok(7))).await, Ok(7));
        assert_eq!(honest.run(ready(Ok(8))).await, Ok(8), "the oldest handshake survives");
        assert!(idle[0].run(pending::<Result<(), String>>()).await.is_err());
        assert_eq!(idle.last().unwrap().run(ready(Ok(9))).await, Ok(9));
        assert_eq!(handshakes.lock().len(), HANDSHAKES_MAX - 1);
        drop((idle, honest));
        assert!(handshakes.lock().is_empty());
    }
}
