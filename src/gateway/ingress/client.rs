//! The requests of one client's connection.

use super::daemon::Visit;
use super::headers::{self, Origin};
use super::protocol::{LOGIN_PATH, Obstacle, Verdict, Visitor};
use super::request_log::Entry;
use super::upstream::{self, Failure};
use super::{Ingress, login};
use crate::proxy::{Dialect, Request, Response, STREAMS_MAX, Scope, Session, page};
use crate::socket::Stream;
use blixard_text::host::HTTPS_PORT;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hyper::StatusCode;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{Semaphore, watch};

/// A proxy may send the requests of several users over one connection.
const VISITS_MAX: usize = 64;

pub(super) struct Client {
    ingress: Arc<Ingress>,
    address: IpAddr,
    tls_name: Option<String>,
    scope: Scope,
    /// The connection ends with the first of them.
    visits: watch::Sender<Vec<Arc<Visit>>>,
}

impl Client {
    pub(super) async fn serve(
        ingress: Arc<Ingress>,
        address: IpAddr,
        tls_name: Option<String>,
        stream: Box<dyn Stream>,
        dialect: Dialect,
    ) -> io::Result<()> {
        // A stream's task may outlast it for a moment.
        let session = Session::new(Arc::new(Semaphore::new(2 * STREAMS_MAX as usize)));
        let client =
            Arc::new(Client { ingress, address, tls_name, scope: session.scope(), visits: watch::Sender::default() });
        let close_for_drain = async {
            client.ingress.draining().await;
            session.close_gracefully();
            std::future::pending().await
        };
        tokio::select! {
            served = session.serve(stream, dialect, |request| client.clone().handle(request)) => served,
            never = close_for_drain => never,
            () = client.revoked() => Ok(()),
        }
    }

    async fn revoked(&self) {
        let mut changes = self.visits.subscribe();
        loop {
            let visits = changes.borrow_and_update().clone();
            let mut ends = FuturesUnordered::from_iter(visits.iter().map(|visit| visit.revoked()));
            tokio::select! {
                Some(()) = ends.next() => return,
                _ = changes.changed() => {}
            }
        }
    }

    async fn handle(self: Arc<Client>, request: Request) -> io::Result<Response> {
        let Some(origin) = Origin::of(&request, self.tls_name.is_some()) else {
            return Ok(page(StatusCode::BAD_REQUEST, "The request must name one VM's host."));
        };
        if self.tls_name.as_ref().is_some_and(|name| *name != origin.host) {
            // A browser then opens another connection, so that two VMs never share one.
            return Ok(page(StatusCode::MISDIRECTED_REQUEST, "This connection is for another name."));
        }
        let is_local = self.address.is_loopback() && origin.host.ends_with(".localhost");
        if !origin.is_tls && !is_local {
            let port = Some(self.ingress.https_port.load(Ordering::Relaxed)).filter(|port| *port != HTTPS_PORT);
            let secure = Origin { is_tls: true, port, ..origin };
            return login::redirect(StatusCode::PERMANENT_REDIRECT, &format!("{secure}{}", headers::target(&request)));
        }
        let daemon = &self.ingress.daemon;
        if request.uri().path() == LOGIN_PATH {
            return login::finish(daemon, &origin, &request).await;
        }
        let is_foreign =
            headers::is_from_other_origin(&request, &origin) && !headers::has_explicit_token(request.headers());
        let proof = headers::proof(request.headers(), &origin).filter(|_| !is_foreign);
        let Ok(visit) = daemon.visit(Visitor { host: origin.host.clone(), proof }).await else {
            return Ok(page(StatusCode::SERVICE_UNAVAILABLE, "This node is not available now."));
        };
        let Some(target) = visit.decision.target else {
            return Ok(page(StatusCode::NOT_FOUND, "No VM has this name."));
        };
        let mut entry = self.ingress.log.begin(target.vm, self.address, &origin.host, &request);
        let response = self.admit(&visit, &origin, is_foreign, request, &mut entry).await;
        entry.finish(response)
    }

    async fn admit(
        &self,
        visit: &Arc<Visit>,
        origin: &Origin,
        is_foreign: bool,
        mut request: Request,
        entry: &mut Entry,
    ) -> io::Result<Response> {
        let user = match &visit.decision.verdict {
            Verdict::Admitted { user } => user.as_deref(),
            Verdict::UnknownName => return Ok(page(StatusCode::NOT_FOUND, "No VM has this name.")),
            Verdict::Forbidden { user } => {
                entry.set_user(Some(user));
                entry.fail("the user may not use this VM");
                return login::forbid(origin, user);
            }
            Verdict::NeedsLogin if is_foreign => {
                entry.fail("the request is from a page of another origin");
                return Ok(page(StatusCode::FORBIDDEN, "A page of another origin may not use a private name."));
            }
            Verdict::NeedsLogin => {
                entry.fail("the request has no valid login or token");
                return login::begin(&self.ingress.daemon, origin, &request, self.address).await;
            }
        };
        entry.set_user(user);
        self.follow(visit)?;
        headers::prepare_request(&mut request, origin, self.address, user)?;
        match upstream::send(&self.ingress, visit, &self.scope, request).await {
            Ok(mut response) => {
                headers::prepare_response(&mut response, user.is_some());
                Ok(response)
            }
            Err(Failure { obstacle, cause }) => {
                entry.fail(cause);
                let is_guests_fault = obstacle == Obstacle::NoAnswer;
                Ok(page(
                    if is_guests_fault { StatusCode::BAD_GATEWAY } else { StatusCode::SERVICE_UNAVAILABLE },
                    obstacle,
                ))
            }
        }
    }

    fn follow(&self, visit: &Arc<Visit>) -> io::Result<()> {
        if self.visits.borrow().iter().any(|known| Arc::ptr_eq(known, visit)) {
            return Ok(());
        }
        if self.visits.borrow().len() >= VISITS_MAX {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        self.visits.send_modify(|visits| visits.push(visit.clone()));
        Ok(())
    }
}
