//! Connections that have yet to prove who they are. Whoever reaches the port can make as many as they like: so there are only so many at a time, and
//! one makes way for the next: the oldest of those from the place that has most.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio_util::sync::CancellationToken;

/// At a time.
const HANDSHAKES_MAX: usize = 128;

#[derive(Debug)]
struct Begun {
    number: u64,
    place: IpAddr,
    ended: CancellationToken,
}

/// Those that there are, the oldest first.
#[derive(Debug, Clone, Default)]
pub struct Handshakes(Arc<Mutex<Vec<Begun>>>);

/// One of them; dropped, it is over.
#[derive(Debug)]
pub struct Handshake {
    all: Handshakes,
    number: u64,
    ended: CancellationToken,
}

/// An IPv4 address, or the network of an IPv6 one: a machine has all of its addresses there.
fn place(of: SocketAddr) -> IpAddr {
    match of.ip().to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from(u128::from(ip) >> 64 << 64).into(),
        ip => ip,
    }
}

impl Handshakes {
    fn lock(&self) -> MutexGuard<'_, Vec<Begun>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One more. If there are too many another one is told to end.
    pub fn begin(&self, from: SocketAddr) -> Handshake {
        let (place, ended) = (place(from), CancellationToken::new());
        let mut all = self.lock();
        let number = all.last().map_or(0, |newest| newest.number + 1);
        all.push(Begun { number, place, ended: ended.clone() });
        if all.len() > HANDSHAKES_MAX {
            let from_there = |begun: &Begun| all.iter().filter(|other| other.place == begun.place).count();
            // Of those that have as many the first is found last.
            let most = (0..all.len()).rev().max_by_key(|at| all.get(*at).map_or(0, from_there));
            if let Some(at) = most {
                all.remove(at).ended.cancel();
            }
        }
        Handshake { all: self.clone(), number, ended }
    }
}

impl Handshake {
    /// Does it, unless it has to make way.
    ///
    /// # Errors
    /// It had to: a sentence.
    pub async fn shake<T>(&self, hands: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        let late = || Err("so many others came that it made way before it had proved who it is".to_owned());
        self.ended.run_until_cancelled(hands).await.unwrap_or_else(late)
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        self.all.lock().retain(|begun| begun.number != self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    #[tokio::test]
    async fn who_has_most_makes_way_and_the_next_always_comes_in() {
        let handshakes = Handshakes::default();
        let begin = |text: &str| handshakes.begin(format!("{text}:1").parse().unwrap());
        let honest = begin("192.0.2.1");
        let idle: Vec<Handshake> = (0..HANDSHAKES_MAX * 2).map(|n| begin(&format!("[2001:db8::{n:x}]"))).collect();
        assert_eq!(begin("192.0.2.2").shake(ready(Ok(7))).await, Ok(7));
        assert_eq!(honest.shake(ready(Ok(8))).await, Ok(8), "the oldest of all");
        assert!(idle[0].shake(pending::<Result<(), String>>()).await.is_err());
        assert_eq!(idle.last().unwrap().shake(ready(Ok(9))).await, Ok(9));
        assert_eq!(handshakes.lock().len(), HANDSHAKES_MAX - 1);
        drop((idle, honest));
        assert!(handshakes.lock().is_empty());
    }
}
