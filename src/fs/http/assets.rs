//! The dashboard's page and its files, which build.rs embeds. They hold no data of the cluster, and need no login.

use super::response::HttpError;
use axum::extract::Path;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{Html, IntoResponse, Response};
use blixard_fs_tree::logins::random_secret;
use blixard_text::{Refusal, attrs::shown};
use xxhash_rust::xxh3::xxh3_64;

/// Each file's path below dashboard/public, and its contents.
static ASSETS: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/assets.rs"));

/// The nonce admits the style elements that xterm.js creates. It is new in each response, which is never cached.
/// noVNC draws the cursor and compressed rectangles from data URLs.
pub(super) async fn page() -> Result<Response, HttpError> {
    let nonce = random_secret()?;
    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self' 'nonce-{nonce}'; img-src 'self' data:; \
         font-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let page = String::from_utf8_lossy(find("index.html")?).replace("{{nonce}}", &nonce);
    Ok(([(CONTENT_SECURITY_POLICY, policy)], Html(page)).into_response())
}

/// A browser revalidates its copy at each use, so that no file outlives an upgrade.
pub(super) async fn asset(Path(path): Path<String>, headers: HeaderMap) -> Result<Response, HttpError> {
    let contents = find(&path)?;
    let tag = format!("\"{:016x}\"", xxh3_64(contents));
    let caching = [(ETAG, tag.as_str()), (CACHE_CONTROL, "no-cache")];
    if headers.get(IF_NONE_MATCH).and_then(|tags| tags.to_str().ok()).is_some_and(|tags| tags.contains(&tag)) {
        return Ok((StatusCode::NOT_MODIFIED, caching).into_response());
    }
    Ok((caching, [(CONTENT_TYPE, content_type(&path))], contents).into_response())
}

fn find(path: &str) -> Result<&'static [u8], Refusal> {
    let found = ASSETS.iter().find(|(name, _)| *name == path).map(|(_, contents)| *contents);
    found.ok_or_else(|| Refusal::not_found(format!("not found: the dashboard has no file '{}'", shown(path))))
}

fn content_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("js" | "mjs") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        Some("png") => "image/png",
        Some("woff2") => "font/woff2",
        _ => "text/plain; charset=utf-8",
    }
}
