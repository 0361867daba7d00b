//! Asks the daemon, and remembers its answers so that most requests do not reach it.

use super::ACME_CHALLENGE;
use super::pool::Pool;
use super::protocol::{CONNECT_TIMEOUT, Obstacle, Question, Verdict, Visitor};
use crate::link::{Call, Link};
use crate::protocol::Credentials;
use crate::proxy::{HANDSHAKE_TIMEOUT, HTTP1, HTTP2, server_config};
use crate::socket::Stream;
use parking_lot::Mutex;
use rustix::net::{RecvFlags, recv};
use rustls::ServerConfig;
use serde::de::DeserializeOwned;
use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, Interest, ReadBuf};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

/// A flood of clients waits here, and not in the daemon.
const QUESTIONS_MAX: usize = 8;
/// Above this size, a cache drops what is not in use.
const CACHED_MAX: usize = 512;
const CERTIFICATE_AGE_MAX: Duration = Duration::from_secs(2);

pub(super) struct Daemon {
    link: Link,
    questions: Semaphore,
    certificates: Mutex<HashMap<String, Certificate>>,
    visits: Mutex<HashMap<Visitor, Arc<Visit>>>,
}

struct Certificate {
    asked: Instant,
    credentials: Credentials,
    /// It has the sessions that clients may resume.
    config: Arc<ServerConfig>,
}

/// A verdict, which holds until its call ends.
pub(super) struct Visit {
    pub(super) visitor: Visitor,
    pub(super) verdict: Verdict,
    pub(super) call: Call,
    /// Visitors share no connection to a guest.
    pub(super) pool: Arc<Pool>,
}

impl Daemon {
    pub(super) fn new(link: Link) -> Daemon {
        Daemon {
            link,
            questions: Semaphore::new(QUESTIONS_MAX),
            certificates: Mutex::default(),
            visits: Mutex::default(),
        }
    }

    async fn ask<T: DeserializeOwned>(&self, question: &Question) -> io::Result<(T, Call)> {
        let in_turn = async {
            let _turn = self.questions.acquire().await;
            self.ask_now(question, &[]).await
        };
        timeout(HANDSHAKE_TIMEOUT, in_turn).await?
    }

    async fn ask_now<T: DeserializeOwned>(
        &self,
        question: &Question,
        with: &[BorrowedFd<'_>],
    ) -> io::Result<(T, Call)> {
        let mut call = self.link.begin(question, with).await?;
        Ok((call.answer().await?, call))
    }

    pub(super) async fn certificate(&self, host: &str) -> io::Result<Arc<ServerConfig>> {
        if let Some(known) = self.certificates.lock().get(host)
            && known.asked.elapsed() < CERTIFICATE_AGE_MAX
        {
            return Ok(known.config.clone());
        }
        let question = Question::Certificate { host: host.to_owned(), is_challenge: false };
        let (credentials, _) = self.ask::<Credentials>(&question).await?;
        let mut certificates = self.certificates.lock();
        let config = match certificates.values().find(|known| known.credentials == credentials) {
            Some(known) => known.config.clone(),
            None => server_config(Arc::new(credentials.load()?), &[HTTP2, HTTP1])?,
        };
        if certificates.len() >= CACHED_MAX {
            certificates.clear();
        }
        certificates
            .insert(host.to_owned(), Certificate { asked: Instant::now(), credentials, config: config.clone() });
        Ok(config)
    }

    pub(super) async fn challenge(&self, host: &str) -> io::Result<Arc<ServerConfig>> {
        let question = Question::Certificate { host: host.to_owned(), is_challenge: true };
        let (credentials, _) = self.ask::<Credentials>(&question).await?;
        // rustls cannot parse a certificate with the challenge's critical extension.
        server_config(Arc::new(credentials.load_unchecked()?), &[ACME_CHALLENGE])
    }

    pub(super) async fn visit(&self, visitor: Visitor) -> io::Result<Arc<Visit>> {
        let visit = self.find_visit(visitor).await?;
        if visit.visitor.proof.is_some() && visit.verdict == (Verdict::Admitted { user: None }) {
            // Anyone can make up proofs for a public name, and each would keep a call open.
            return self.find_visit(Visitor { host: visit.visitor.host.clone(), proof: None }).await;
        }
        Ok(visit)
    }

    async fn find_visit(&self, visitor: Visitor) -> io::Result<Arc<Visit>> {
        if let Some(known) = self.known_visit(&visitor) {
            return Ok(known);
        }
        let (verdict, call) = self.ask(&Question::Visit(visitor.clone())).await?;
        // Another request may have asked at the same time.
        if let Some(known) = self.known_visit(&visitor).filter(|known| known.verdict == verdict) {
            return Ok(known);
        }
        let visit = Arc::new(Visit { visitor: visitor.clone(), verdict, call, pool: Arc::default() });
        if matches!(visit.verdict, Verdict::Admitted { .. }) {
            let mut visits = self.visits.lock();
            if visits.len() >= CACHED_MAX {
                visits.retain(|_, visit| Arc::strong_count(visit) > 1);
            }
            visits.insert(visitor, visit.clone());
        }
        Ok(visit)
    }

    fn known_visit(&self, visitor: &Visitor) -> Option<Arc<Visit>> {
        self.visits.lock().get(visitor).filter(|visit| !visit.call.has_ended()).cloned()
    }

    pub(super) async fn dashboard(&self) -> io::Result<Option<String>> {
        Ok(self.ask(&Question::Dashboard).await?.0)
    }

    pub(super) async fn connect(&self, visitor: &Visitor) -> Result<Box<dyn Stream>, Obstacle> {
        let (near, far) = UnixStream::pair().map_err(|_| Obstacle::TooBusy)?;
        let question = Question::Connect(visitor.clone());
        match timeout(CONNECT_TIMEOUT + HANDSHAKE_TIMEOUT, self.ask_now(&question, &[far.as_fd()])).await {
            Ok(Ok((None, call))) => {
                let (input, output) = near.into_split();
                Ok(Box::new(tokio::io::join(input.chain(Ending(call)), output)))
            }
            Ok(Ok((Some(obstacle), _))) => Err(obstacle),
            Ok(Err(_)) | Err(_) => Err(Obstacle::NodeUnreachable),
        }
    }
}

/// Reads as empty after a clean close, and else fails. A response without a length would otherwise pass for whole.
struct Ending(Call);

impl AsyncRead for Ending {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Ending(Call(socket)) = &*self;
        loop {
            ready!(socket.poll_read_ready(cx))?;
            match socket.try_io(Interest::READABLE, || Ok(recv(socket, &mut [0], RecvFlags::PEEK)?.0)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Ok(1..) => return Poll::Ready(Ok(())),
                _ => return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
            }
        }
    }
}
