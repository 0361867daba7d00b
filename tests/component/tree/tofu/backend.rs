//! The HTTP backend over raw connections.

use super::{Fixture, state};
use crate::tree::http::{self, head, read_to_close, status, with_body};
use crate::tree::tokens::request;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard::fs::http::Limits;
use blixard::text::hex;
use md5::Md5;
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;

const LOCK_A: &str = "{\"ID\":\"a\", \"Who\":\"ann@laptop\",\n \"Future\": 1.0}";
const LOCK_B: &str = r#"{"ID":"b"}"#;

async fn serve() -> (Fixture, http::Fixture) {
    let tofu = Fixture::new().await;
    let http = http::Fixture::on(tofu.cluster.clone(), Limits::default()).await;
    (tofu, http)
}

/// The rest of a request, as the clients send it.
fn checked(body: &str) -> String {
    format!("Content-MD5: {}\r\n{}", STANDARD.encode(Md5::digest(body)), with_body(body))
}

fn body(response: &str) -> &str {
    response.split_once("\r\n\r\n").unwrap().1
}

/// Everything that a request could change.
async fn contents(tofu: &Fixture) -> [String; 3] {
    let read = |file: &'static str| tofu.cluster.read(file);
    [read("tofu/prod/state").await, read("tofu/prod/lock.json").await, read("tofu/prod/history/list").await]
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_gets_its_status_and_a_refused_one_changes_nothing() {
    let (tofu, http) = serve().await;
    let [one, two, three] = [1, 2, 3].map(|serial| state(serial, "x", ""));
    let (none, put, put_a) = (|| "\r\n".to_owned(), "POST /tofu/prod", "POST /tofu/prod?ID=a");
    let chunked =
        format!("Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{}\r\n2\r\n\n\n\r\n0\r\n\r\n", two.len() - 2, two.trim());
    let ctl = "POST /tree/tofu/prod/ctl";
    // The request, the rest of its headers with its body, the status, and a part of the response's body.
    let steps: &[(&str, String, &str, &str)] = &[
        ("GET /tofu/prod", none(), "204", ""),
        ("GET /tofu/typo", none(), "410", "blixard new tofu name=typo"),
        ("LOCK /tofu/typo", checked(LOCK_A), "410", "was not found"),
        ("POST /tofu/typo", checked(&one), "410", "was not found"),
        ("GET /tofu", none(), "400", "/tofu/NAME"),
        ("GET /tofu/", none(), "400", "/tofu/NAME"),
        ("GET /tofu/prod/state", none(), "400", "/tofu/NAME"),
        ("GET /tofu/list", none(), "400", "reserved"),
        ("GET /tofu/prod/lock", none(), "405", "LOCK"),
        ("PATCH /tofu/prod", none(), "405", "GET"),
        // Without a lock.
        (put, checked(&one), "200", ""),
        ("PUT /tofu/prod", with_body(&one), "200", ""),
        ("GET /tofu/prod/?other=1", none(), "200", &one),
        (put, checked(&two).replace("\"x\": [1", "\"x\": [2"), "400", "MD5"),
        (put, format!("Content-MD5: ?\r\n{}", with_body(&two)), "400", "MD5"),
        (put, checked(""), "400", "empty"),
        (put, checked("not JSON"), "400", "JSON"),
        (put, checked(&two[..30]), "400", "closing brace"),
        (put, checked(r#"{"version":4}"#), "400", "serial"),
        (put, checked(&format!("lock=\n{two}")), "400", "JSON"),
        (put, format!("Content-Length: {}\r\n\r\n", 10_u64 << 30), "413", "64M"),
        (put, checked(&state(0, "x", "")), "409", "accept change=serial"),
        (put, checked(&state(1, "x", "other")), "409", "accept change=serial"),
        (put, checked(&state(2, "y", "")), "409", "accept change=lineage"),
        (put_a, checked(&two), "409", "is not held"),
        ("POST /tofu/prod?ID=a%0Ab", checked(&two), "400", "control character"),
        // With one.
        ("LOCK /tofu/prod", checked(""), "400", "LockInfo"),
        ("LOCK /tofu/prod", checked(r#"{"ID":""}"#), "400", "empty"),
        ("LOCK /tofu/prod", "Content-Length: 65537\r\n\r\n".to_owned(), "413", "64K"),
        ("LOCK /tofu/prod", checked(LOCK_A), "200", ""),
        ("LOCK /tofu/prod", checked(LOCK_A), "200", ""),
        ("LOCK /tofu/prod", checked(LOCK_B), "423", LOCK_A),
        (put, checked(&two), "423", LOCK_A),
        ("POST /tofu/prod?ID=b", checked(&two), "409", LOCK_A),
        (put_a, checked(&state(2, "y", "")), "409", "accept change=lineage"),
        ("DELETE /tofu/prod", none(), "423", LOCK_A),
        ("UNLOCK /tofu/prod", checked(LOCK_B), "409", LOCK_A),
        ("UNLOCK /tofu/prod", checked("{}"), "400", "LockInfo"),
        ("POST /tofu/prod?other=1&ID=a", chunked, "200", ""),
        ("GET /tofu/prod", none(), "200", &two),
        ("UNLOCK /tofu/prod", checked(r#"{"ID":"a","Created":"0001-01-01T00:00:00Z"}"#), "200", ""),
        ("UNLOCK /tofu/prod", checked(LOCK_A), "200", ""),
        (put_a, checked(&two), "200", ""),
        // With the methods for proxies, and Terraform's force-unlock.
        ("POST /tofu/prod/lock", checked(LOCK_B), "200", ""),
        ("DELETE /tofu/prod/lock", checked(""), "200", ""),
        ("UNLOCK /tofu/prod", checked(""), "200", ""),
        ("POST /tofu/prod?ID=b", checked(&three), "409", "is not held"),
        // Settings, and a fresh start.
        (ctl, with_body("accept change=lineage"), "204", ""),
        (put, checked(&state(1, "y", "")), "200", ""),
        (put, checked(&three), "409", "accept change=lineage"),
        ("DELETE /tofu/prod", none(), "200", ""),
        ("GET /tofu/prod", none(), "204", ""),
        ("POST /tree/tofu/prod/state", with_body(&one), "204", ""),
        ("POST /tree/tofu/prod/state", with_body(&two[..30]), "400", "closing brace"),
        (ctl, with_body("set require-lock=yes"), "204", ""),
        (put, checked(&two), "423", "require-lock"),
        ("DELETE /tofu/prod", none(), "423", "require-lock"),
        ("DELETE /tofu/prod?ID=c", none(), "409", "is not held"),
        (ctl, with_body("lock lock=c"), "204", ""),
        ("DELETE /tofu/prod?ID=b", none(), "409", ""),
        ("DELETE /tofu/prod?ID=c%0Adelete", none(), "400", "control character"),
        (ctl, with_body("rollback serial=2 lock=c"), "204", ""),
        ("DELETE /tofu/prod?ID=c", none(), "200", ""),
        ("GET /tofu/prod", none(), "204", ""),
        ("POST /tofu/prod?ID=c", checked(&one), "200", ""),
    ];
    for (line, rest, expected, text) in steps {
        let (before, response) = (contents(&tofu).await, http.exchange(line, rest).await);
        assert!(status(&response) == *expected && body(&response).contains(text), "{line}\n{rest}\n{response}");
        assert!(!text.starts_with('{') || body(&response) == *text, "{line}\n{response}");
        assert!(expected.starts_with('2') || contents(&tofu).await == before, "{line}\n{rest}");
    }

    let response = http.exchange("GET /tofu/prod", "\r\n").await;
    let (md5, sha256) = (STANDARD.encode(Md5::digest(&one)), hex(Sha256::digest(&one)));
    for header in ["content-type: application/json", "x-serial: 1", &format!("content-md5: {md5}")] {
        assert!(response.contains(&format!("\r\n{header}\r\n")), "{response}");
    }
    assert!(response.contains(&format!("\r\netag: \"{sha256}\"\r\n")), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_breaks_off_saves_nothing_even_if_it_is_a_whole_state() {
    let (tofu, http) = serve().await;
    let text = state(1, "x", "");
    let request = format!("{}Content-Length: {}\r\n\r\n{text}", head("POST /tofu/prod", &http.token), text.len() + 1);
    let mut stream = http.send(&request).await;
    stream.shutdown().await.unwrap();
    let response = read_to_close(&mut stream).await;
    assert_eq!(status(&response), "400", "{response}");
    assert_eq!(tofu.cluster.read("tofu/prod/state").await, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_needed_and_its_user_must_have_access() {
    let (tofu, http) = serve().await;
    let ann = request(&tofu.cluster, "ann", "issue").await.unwrap();
    let bob = request(&tofu.cluster, "bob", "issue").await.unwrap();
    let text = state(1, "x", "");
    for (method, sent, allowed) in [
        ("GET", "", "204"),
        ("POST", &*text, "200"),
        ("LOCK", LOCK_A, "200"),
        ("UNLOCK", "", "200"),
        ("DELETE", "", "200"),
    ] {
        for (password, expected) in [("wrong", "401"), (&*bob, "403"), (&*ann, allowed)] {
            let (login, rest) = (STANDARD.encode(format!("any:{password}")), with_body(sent));
            let headers = format!("Host: node\r\nConnection: close\r\nAuthorization: Basic {login}\r\n");
            let mut stream = http.send(&format!("{method} /tofu/prod HTTP/1.1\r\n{headers}{rest}")).await;
            assert_eq!(status(&read_to_close(&mut stream).await), expected, "{method}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_never_looks_like_an_empty_state() {
    let (tofu, http) = serve().await;
    let is_unavailable = |response: String| status(&response) == "503" && response.contains("\r\nretry-after: 10\r\n");
    tofu.quorum.send_replace(false);
    for line in ["GET /tofu/prod", "GET /tofu/new-elsewhere"] {
        assert!(is_unavailable(http.exchange(line, "\r\n").await), "{line}");
    }
    tofu.quorum.send_replace(true);

    assert_eq!(status(&http.exchange("POST /tofu/prod", &checked(&state(1, "x", ""))).await), "200");
    tofu.damage().await;
    let response = http.exchange("GET /tofu/prod", "\r\n").await;
    assert!(status(&response) == "500" && response.contains("damaged"), "{response}");

    tofu.cluster.engine.close().await;
    for (line, text) in [("POST /tofu/prod", &*state(2, "x", "")), ("LOCK /tofu/prod", LOCK_A)] {
        assert!(is_unavailable(http.exchange(line, &checked(text)).await), "{line}");
    }
}
