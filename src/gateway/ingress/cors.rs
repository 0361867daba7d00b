//! CORS for the origins in a VM's `cors=`. Pure.
//!
//! It admits nobody. The gateway answers a preflight itself, because that has no token and must not reach a private
//! guest. It never allows credentials, so a browser's cookies stay of no use to another origin.

use crate::proxy::{Request, Response};
use hyper::header::{self, HeaderValue};
use hyper::{Method, StatusCode};

/// How long a browser may skip the preflight.
const MAX_AGE_SECONDS: &str = "600";

/// The request's origin, if that is listed.
pub(super) fn listed_origin(listed: &[String], request: &Request) -> Option<HeaderValue> {
    let origin = request.headers().get(header::ORIGIN)?;
    listed.iter().any(|known| known == origin).then(|| origin.clone())
}

pub(super) fn is_preflight(request: &Request) -> bool {
    request.method() == Method::OPTIONS && request.headers().contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
}

/// Allows the method and the headers that it asks for.
pub(super) fn answer_preflight(request: &Request) -> Response {
    let mut response = Response::default();
    *response.status_mut() = StatusCode::NO_CONTENT;
    for (asked, allowed) in [
        (header::ACCESS_CONTROL_REQUEST_METHOD, header::ACCESS_CONTROL_ALLOW_METHODS),
        (header::ACCESS_CONTROL_REQUEST_HEADERS, header::ACCESS_CONTROL_ALLOW_HEADERS),
    ] {
        if let Some(value) = request.headers().get(asked) {
            response.headers_mut().insert(allowed, value.clone());
        }
    }
    response.headers_mut().insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static(MAX_AGE_SECONDS));
    response
}

/// Lets the page of a listed origin read a response, also one of the gateway's own errors.
pub(super) fn share(response: &mut Response, listed_origin: Option<HeaderValue>) {
    let headers = response.headers_mut();
    // A cache must not serve the response for one origin to another.
    headers.append(header::VARY, HeaderValue::from_static("Origin"));
    let Some(origin) = listed_origin else { return };
    if headers.contains_key(header::ACCESS_CONTROL_ALLOW_ORIGIN) {
        // The application has its own policy.
        return;
    }
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.entry(header::ACCESS_CONTROL_EXPOSE_HEADERS).or_insert(HeaderValue::from_static("*"));
}
