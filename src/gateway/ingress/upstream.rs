//! Sends a request to a guest, over an idle connection if there is one.

use super::Ingress;
use super::daemon::Visit;
use super::protocol::{Obstacle, SILENCE_TIMEOUT};
use super::request_log::with_causes;
use crate::proxy::{Body, Request, Response, Scope, Upstream, is_clients_fault, page};
use crate::socket::Stream;
use hyper::StatusCode;
use hyper::body::Body as _;
use hyper::rt::Executor;
use std::fmt::Display;
use std::io;
use std::sync::Arc;
use tokio::time::Instant;

pub(super) struct Failure {
    /// What the visitor is told.
    pub(super) page: Box<Response>,
    /// What the VM's owner is told.
    pub(super) cause: String,
}

impl Failure {
    fn new(status: StatusCode, text: impl Display, cause: String) -> Failure {
        Failure { page: Box::new(page(status, text)), cause }
    }

    fn to_connect(obstacle: Obstacle, visit: &Visit) -> Failure {
        if let (Obstacle::NoAnswer, Some(target)) = (obstacle, visit.decision.target) {
            let cause = format!("the guest accepts no connection on port {}", target.port);
            return Failure::new(StatusCode::BAD_GATEWAY, obstacle, cause);
        }
        Failure::new(StatusCode::SERVICE_UNAVAILABLE, obstacle, obstacle.to_string())
    }

    fn to_answer(error: &io::Error) -> Failure {
        if is_clients_fault(error) {
            let cause = "the client's upload broke off".to_owned();
            return Failure::new(StatusCode::BAD_REQUEST, "The body of the request is incomplete.", cause);
        }
        Failure::new(StatusCode::BAD_GATEWAY, Obstacle::NoAnswer, format!("no valid response: {}", with_causes(error)))
    }
}

/// A request that is safe to repeat gets a second try, which carries it across a migration or a daemon's restart.
pub(super) async fn send(
    ingress: &Ingress,
    visit: &Arc<Visit>,
    client: &Scope,
    mut request: Request,
) -> Result<Response, Failure> {
    let scope = ingress.upstreams.scope();
    let mut spare = None;
    if request.method().is_safe() && request.body().is_end_stream() {
        let (head, body) = request.into_parts();
        spare = Some(Request::from_parts(head.clone(), Body::default()));
        request = Request::from_parts(head, body);
    }
    let mut idle = visit.pool.take().await;
    loop {
        let mut upstream = match idle.take() {
            Some(upstream) => upstream,
            None => {
                let connected = ingress.daemon.connect(&visit.visitor).await;
                let stream = connected.map_err(|obstacle| Failure::to_connect(obstacle, visit))?;
                start(&scope, visit.clone(), stream).await.map_err(|error| Failure::to_answer(&error))?
            }
        };
        let sent = Instant::now();
        match upstream.send(client.clone(), request).await {
            Ok(response) => {
                scope.execute(visit.pool.clone().keep(upstream));
                return Ok(response);
            }
            // The server may still be working on it, so it is not repeated.
            Err(error) if sent.elapsed() >= SILENCE_TIMEOUT && !is_clients_fault(&error) => {
                let cause = format!("no response in time: {}", with_causes(&error));
                return Err(Failure::new(StatusCode::GATEWAY_TIMEOUT, "The server in the VM takes too long.", cause));
            }
            Err(error) => request = spare.take().ok_or_else(|| Failure::to_answer(&error))?,
        }
    }
}

/// The connection ends with the visit. That cuts its request in both directions, and no other request of the client.
async fn start(scope: &Scope, visit: Arc<Visit>, guest: Box<dyn Stream>) -> io::Result<Upstream> {
    let (upstream, connection) = Upstream::http1(guest).await?;
    scope.execute(async move {
        tokio::select! {
            biased;
            () = visit.revoked() => {}
            () = connection => {}
        }
    });
    Ok(upstream)
}
