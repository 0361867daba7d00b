//! Sends a request to a guest, over an idle connection if there is one.

use super::Ingress;
use super::daemon::Visit;
use super::protocol::Obstacle;
use crate::proxy::{Body, Request, Response, Scope, Upstream};
use hyper::body::Body as _;
use hyper::rt::Executor;

/// A request that is safe to repeat gets a second try, which carries it across a migration.
pub(super) async fn send(
    ingress: &Ingress,
    visit: &Visit,
    client: &Scope,
    mut request: Request,
) -> Result<Response, Obstacle> {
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
                let stream = ingress.daemon.connect(&visit.visitor).await?;
                Upstream::new(&scope, stream, false).await.map_err(|_| Obstacle::NoAnswer)?
            }
        };
        if let Ok(response) = upstream.send(client.clone(), request).await {
            scope.execute(visit.pool.clone().keep(upstream));
            return Ok(response);
        }
        request = spare.take().ok_or(Obstacle::NoAnswer)?;
    }
}
