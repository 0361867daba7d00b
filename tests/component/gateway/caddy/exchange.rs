//! Sends one case through a proxy, and records what the guest and the client receive.

use super::super::fixture::Cluster;
use super::super::wire::{self, Fields, Guest, Message, NAME, latin1, send};
use super::cases::{Case, Framing, TRAILER, bytes_of};
use http_body_util::BodyExt;
use hyper::HeaderMap;
use hyper::body::Frame;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, BufReader};
use tokio::net::TcpStream;
use xxhash_rust::xxh3::xxh3_64;

/// Such as `request header accept` or `reply body`, each with its value.
pub type Facts = BTreeMap<String, String>;

/// Without it, each proxy would add its own time.
const DATE: &str = "Date: Thu, 01 Jan 2026 00:00:00 GMT";
/// It would be changed if a proxy took it for HTTP.
const TUNNELED: &[u8] = b"GET /?\" HTTP/1.1\r\nA: 1\r\n 2\r\n\r\n";

pub async fn observe(case: &Case, cluster: &Cluster, proxy: SocketAddr, guest: &Guest) -> Facts {
    let (mut at_guest, mut at_client) = (Facts::new(), Facts::new());
    let serve = async {
        let _closed = serve(case, guest.accept().await, &mut at_guest).await;
        std::future::pending().await
    };
    let ask = async {
        if case.is_http2 {
            ask_http2(case, wire::connect_http2(cluster, proxy).await, &mut at_client).await.map_err(io::Error::other)
        } else {
            ask_http1(case, wire::connect_http1(cluster, proxy).await, &mut at_client).await
        }
    };
    let asked = tokio::select! {
        asked = ask => asked,
        never = serve => never,
    };
    if let Err(error) = asked {
        at_client.insert("reply error".into(), error.to_string());
    }
    at_guest.into_iter().chain(at_client).collect()
}

/// The connection ends after the reply, so the next case gets a new one.
async fn serve(case: &Case, mut proxy: BufReader<TcpStream>, facts: &mut Facts) -> io::Result<()> {
    let mut request = Message::read_head(&mut proxy).await?;
    if request.header("expect").is_some() {
        send(&mut proxy, "HTTP/1.1 100 Continue\r\n\r\n").await?;
    }
    request.read_body(&mut proxy).await?;
    facts.insert("request method".into(), request.first_line.split(' ').next().unwrap().into());
    facts.insert("request target".into(), request.second_word().into());
    record("request", &request, facts);
    if let Some(protocol) = request.header("upgrade") {
        let head = format!("HTTP/1.1 101 OK\r\n{DATE}\r\nConnection: Upgrade\r\nUpgrade: {protocol}\r\n\r\n");
        send(&mut proxy, head).await?;
        let (mut input, mut output) = tokio::io::split(proxy);
        return tokio::io::copy(&mut input, &mut output).await.map(drop);
    }
    if case.has_early_hints {
        send(&mut proxy, "HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\n\r\n").await?;
    }
    let first_lines = format!("{}\r\n{DATE}", case.status_line);
    let mut reply = case.reply.clone();
    reply.headers.push("Connection: close".to_owned());
    send(&mut proxy, reply.encode(&first_lines, case.has_reply_body())).await
}

async fn ask_http1(case: &Case, mut proxy: wire::Http1, facts: &mut Facts) -> io::Result<()> {
    let first_lines = format!("{} {} HTTP/1.1\r\nHost: {NAME}", case.method, case.target);
    // A refusal may come before the proxy has read everything.
    let _reset = send(&mut proxy, case.request.encode(&first_lines, case.request.framing != Framing::None)).await;
    let mut reply = Message::read_head(&mut proxy).await?;
    while ["100", "103"].contains(&reply.second_word()) {
        if reply.second_word() == "103" {
            facts.insert("reply early hints".into(), reply.header("link").unwrap_or_default().into());
        }
        reply = Message::read_head(&mut proxy).await?;
    }
    facts.insert("reply status".into(), reply.second_word().into());
    if reply.second_word() == "101" {
        send(&mut proxy, TUNNELED).await?;
        reply.body = vec![0; TUNNELED.len()];
        proxy.read_exact(&mut reply.body).await?;
    } else if case.method != "HEAD" && !["204", "304"].contains(&reply.second_word()) {
        reply.read_body(&mut proxy).await?;
    }
    record("reply", &reply, facts);
    Ok(())
}

async fn ask_http2(case: &Case, mut proxy: wire::Http2, facts: &mut Facts) -> hyper::Result<()> {
    let uri = bytes_of(&format!("https://{NAME}{}", case.target));
    let mut request = hyper::Request::builder().method(case.method).uri(uri);
    let lines = [case.request.headers.clone(), case.request.framing_headers()].concat().join("\r\n");
    for (name, value) in lines.lines().map(|line| line.split_once(':').unwrap()) {
        if name != "Transfer-Encoding" {
            request = request.header(name, bytes_of(value.trim_start()));
        }
    }
    let body = match case.request.framing {
        Framing::None => wire::Body::default(),
        Framing::Length => wire::whole_body(case.request.body()),
        Framing::Chunks | Framing::ChunksWithTrailer => {
            let (frames, body) = wire::open_body();
            frames.unbounded_send(Frame::data(case.request.body().into())).unwrap();
            if case.request.framing == Framing::ChunksWithTrailer {
                let trailers = HeaderMap::from_iter([(TRAILER.0.parse().unwrap(), TRAILER.1.parse().unwrap())]);
                frames.unbounded_send(Frame::trailers(trailers)).unwrap();
            }
            body
        }
    };
    let (head, body) = proxy.send_request(request.body(body).unwrap()).await?.into_parts();
    facts.insert("reply status".into(), head.status.as_str().into());
    let body = body.collect().await?;
    let (headers, trailers) = (fields_of(&head.headers), body.trailers().map(fields_of).unwrap_or_default());
    record("reply", &Message { first_line: String::new(), headers, body: body.to_bytes().into(), trailers }, facts);
    Ok(())
}

fn fields_of(headers: &HeaderMap) -> Fields {
    headers.iter().map(|(name, value)| (name.to_string(), latin1(value.as_bytes()))).collect()
}

fn record(side: &str, message: &Message, facts: &mut Facts) {
    for (kind, fields) in [("header", &message.headers), ("trailer", &message.trailers)] {
        for (name, value) in fields {
            let key = format!("{side} {kind} {name}");
            // Its items are names of headers.
            let value = if name == "trailer" { value.to_lowercase() } else { value.clone() };
            facts.entry(key).and_modify(|earlier| *earlier = format!("{earlier}\n{value}")).or_insert(value);
        }
    }
    facts.insert(format!("{side} body"), format!("{} bytes, hash {:x}", message.body.len(), xxh3_64(&message.body)));
}
