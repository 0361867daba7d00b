//! The requests of one client's connection.
//!
//! They may be for several names and from several users, because browsers and proxies share connections. Each request
//! is admitted by itself.

use super::daemon::Visit;
use super::headers::{self, Origin};
use super::protocol::{LOGIN_PATH, Verdict, Visitor};
use super::request_log::{Answered, Entry};
use super::upstream::{self, Failure};
use super::{Ingress, cors, login};
use crate::proxy::{Dialect, Request, Response, STREAMS_MAX, Scope, Session, page};
use crate::socket::Stream;
use blixard_text::host::HTTPS_PORT;
use hyper::StatusCode;
use parking_lot::Mutex;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{Semaphore, watch};

const ADMISSION_ENDED: &str = "the visitor's admission has ended, or no daemon has confirmed it for a minute";

pub(super) struct Client {
    ingress: Arc<Ingress>,
    address: IpAddr,
    tls_name: Option<String>,
    scope: Scope,
    /// The visit that has upgraded the connection, and with which that ends.
    upgraded_by: watch::Sender<Option<Arc<Visit>>>,
    /// That request, in the log.
    upgrade: Mutex<Option<Answered>>,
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
        let client = Arc::new(Client {
            ingress,
            address,
            tls_name,
            scope: session.scope(),
            upgraded_by: watch::Sender::default(),
            upgrade: Mutex::default(),
        });
        let ask_to_reconnect = async {
            tokio::select! {
                () = client.ingress.draining() => {}
                // One guest must not hold up the client's requests to other names.
                () = session.stalled() => {}
            }
            session.close_gracefully();
            std::future::pending().await
        };
        let served = tokio::select! {
            served = session.serve(stream, dialect, |request| client.clone().handle(request)) => served,
            never = ask_to_reconnect => never,
            () = client.upgrade_revoked() => Err(io::Error::new(ErrorKind::ConnectionAborted, ADMISSION_ENDED)),
        };
        // With other errors, one of the two ends has left by itself.
        if let Err(error) = &served
            && matches!(error.kind(), ErrorKind::ConnectionAborted | ErrorKind::TimedOut)
            && let Some(upgrade) = client.upgrade.lock().take()
        {
            upgrade.cut(&error.to_string());
        }
        served
    }

    async fn upgrade_revoked(&self) {
        let _sender_is_alive = self.upgraded_by.subscribe().wait_for(Option::is_some).await.is_ok();
        let visit = self.upgraded_by.borrow().clone();
        if let Some(visit) = visit {
            visit.revoked().await;
        }
    }

    async fn handle(self: Arc<Client>, request: Request) -> io::Result<Response> {
        let Some(origin) = Origin::of(&request, self.tls_name.is_some()) else {
            return Ok(page(StatusCode::BAD_REQUEST, "The request must name one VM's host."));
        };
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
            // The client has taken this node for the server of a second name. With 421, it resolves that name again.
            let is_misdirected = self.tls_name.as_ref().is_some_and(|name| *name != origin.host);
            let status = if is_misdirected { StatusCode::MISDIRECTED_REQUEST } else { StatusCode::NOT_FOUND };
            return Ok(page(status, "No VM has this name."));
        };
        let mut entry = self.ingress.log.begin(target.vm, self.address, &origin.host, &request);
        let listed_origin = cors::listed_origin(&visit.decision.cors, &request);
        let mut response = if listed_origin.is_some() && cors::is_preflight(&request) {
            Ok(cors::answer_preflight(&request))
        } else {
            self.admit(&visit, &origin, is_foreign, request, &mut entry).await
        };
        if let Ok(response) = &mut response
            && !visit.decision.cors.is_empty()
        {
            cors::share(response, listed_origin);
        }
        let (response, upgrade) = entry.finish(response)?;
        if upgrade.is_some() {
            *self.upgrade.lock() = upgrade;
        }
        Ok(response)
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
            Verdict::NeedsLogin if is_foreign => return refuse_other_origin(visit, origin, &request, entry),
            Verdict::NeedsLogin => {
                entry.fail("the request has no valid login or token");
                return login::begin(&self.ingress.daemon, origin, &request, self.address).await;
            }
        };
        entry.set_user(user);
        headers::prepare_request(&mut request, origin, self.address, user)?;
        let sent = tokio::select! {
            biased;
            () = visit.revoked() => {
                entry.fail(ADMISSION_ENDED);
                return Ok(page(StatusCode::SERVICE_UNAVAILABLE, "The access to this name has changed. Try again."));
            }
            sent = upstream::send(&self.ingress, visit, &self.scope, request) => sent,
        };
        match sent {
            Ok(mut response) => {
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    self.upgraded_by.send_replace(Some(visit.clone()));
                }
                headers::prepare_response(&mut response, user.is_some());
                Ok(response)
            }
            Err(Failure { page, cause }) => {
                entry.fail(cause);
                Ok(*page)
            }
        }
    }
}

fn refuse_other_origin(visit: &Visit, origin: &Origin, request: &Request, entry: &mut Entry) -> io::Result<Response> {
    if headers::is_worker_navigation(request) {
        entry.fail("a service worker has passed on a link or a frame of another origin; only a tab opens it again");
        return login::reopen(origin, request);
    }
    let (cause, text) = if cors::listed_origin(&visit.decision.cors, request).is_some() {
        (
            "the request is from an origin in cors=, but has no valid token",
            "A page of another origin must send a token.",
        )
    } else if cors::is_preflight(request) {
        ("the preflight is from an origin that is not in cors=", "This origin is not in the VM's cors=.")
    } else {
        ("the request is from a page of another origin", "A page of another origin may not use a private name.")
    };
    entry.fail(cause);
    Ok(page(StatusCode::FORBIDDEN, text))
}
