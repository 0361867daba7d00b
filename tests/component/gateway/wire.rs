//! Both ends of a proxy: clients of HTTP/1 and HTTP/2, and a guest whose answers the test writes byte by byte.

use super::fixture::Cluster;
use bytes::Bytes;
use futures::StreamExt;
use futures::channel::mpsc;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

/// The name in every TLS handshake.
pub const NAME: &str = "a.apps.example";

pub type Body = BoxBody<Bytes, Infallible>;
pub type Http1 = BufReader<TlsStream<TcpStream>>;
pub type Http2 = http2::SendRequest<Body>;

async fn connect(cluster: &Cluster, proxy: SocketAddr, protocol: &str) -> TlsStream<TcpStream> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(cluster.certificate.cert.der().clone()).unwrap();
    let builder = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![protocol.into()];
    let stream = TcpStream::connect(proxy).await.unwrap();
    stream.set_nodelay(true).unwrap();
    TlsConnector::from(Arc::new(config)).connect(NAME.try_into().unwrap(), stream).await.unwrap()
}

pub async fn connect_http1(cluster: &Cluster, proxy: SocketAddr) -> Http1 {
    BufReader::new(connect(cluster, proxy, "http/1.1").await)
}

pub async fn connect_http2(cluster: &Cluster, proxy: SocketAddr) -> Http2 {
    let stream = TokioIo::new(connect(cluster, proxy, "h2").await);
    let mut builder = http2::Builder::new(TokioExecutor::new());
    let (sender, connection) = builder.max_header_list_size(1 << 20).handshake(stream).await.unwrap();
    tokio::spawn(connection);
    sender
}

pub fn whole_body(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).boxed()
}

/// It ends when the sender is dropped.
pub fn open_body() -> (mpsc::UnboundedSender<Frame<Bytes>>, Body) {
    let (sender, frames) = mpsc::unbounded();
    (sender, BodyExt::boxed(StreamBody::new(frames.map(Ok))))
}

pub async fn send(stream: &mut (impl AsyncWrite + Unpin), bytes: impl AsRef<[u8]>) -> io::Result<()> {
    stream.write_all(bytes.as_ref()).await?;
    stream.flush().await
}

pub struct Guest {
    listener: TcpListener,
    pub address: SocketAddr,
}

impl Guest {
    pub async fn start() -> Guest {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Guest { address: listener.local_addr().unwrap(), listener }
    }

    pub async fn accept(&self) -> BufReader<TcpStream> {
        let (stream, _) = self.listener.accept().await.unwrap();
        stream.set_nodelay(true).unwrap();
        BufReader::new(stream)
    }

    /// Answers the head of a request on a new connection.
    pub async fn answer(&self, reply: &str) -> (Message, BufReader<TcpStream>) {
        let mut connection = self.accept().await;
        let request = Message::read_head(&mut connection).await.unwrap();
        send(&mut connection, reply).await.unwrap();
        (request, connection)
    }
}

/// Names are in lower case. Bytes outside ASCII are the characters of Latin-1.
pub type Fields = Vec<(String, String)>;

/// A request or a response of HTTP/1.
#[derive(Debug, Default)]
pub struct Message {
    pub first_line: String,
    pub headers: Fields,
    pub body: Vec<u8>,
    pub trailers: Fields,
}

impl Message {
    pub async fn read_head(input: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Message> {
        Ok(Message { first_line: read_line(input).await?, headers: read_fields(input).await?, ..Message::default() })
    }

    pub async fn read_body(&mut self, input: &mut (impl AsyncBufRead + Unpin)) -> io::Result<()> {
        if self.header("transfer-encoding").is_some() {
            while let length @ 1.. = usize::from_str_radix(&read_line(input).await?, 16).unwrap() {
                self.read_bytes(input, length).await?;
                assert_eq!(read_line(input).await?, "");
            }
            self.trailers = read_fields(input).await?;
        } else if let Some(length) = self.header("content-length") {
            self.read_bytes(input, length.parse().unwrap()).await?;
        } else if self.first_line.starts_with("HTTP/") {
            input.read_to_end(&mut self.body).await?;
        }
        Ok(())
    }

    async fn read_bytes(&mut self, input: &mut (impl AsyncBufRead + Unpin), count: usize) -> io::Result<()> {
        let start = self.body.len();
        self.body.resize(start + count, 0);
        input.read_exact(&mut self.body[start..]).await.map(drop)
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    /// The target of a request, or the status of a response.
    pub fn second_word(&self) -> &str {
        self.first_line.split(' ').nth(1).unwrap()
    }
}

pub fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

async fn read_line(input: &mut (impl AsyncBufRead + Unpin)) -> io::Result<String> {
    let mut line = Vec::new();
    input.read_until(b'\n', &mut line).await?;
    Ok(latin1(line.strip_suffix(b"\r\n").ok_or(io::ErrorKind::UnexpectedEof)?))
}

/// A proxy must send the standard form, whatever it has received.
async fn read_fields(input: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Fields> {
    let mut fields = Vec::new();
    loop {
        let line = read_line(input).await?;
        if line.is_empty() {
            return Ok(fields);
        }
        let (name, value) = line.split_once(':').expect(&line);
        assert!(!name.contains([' ', '\t']), "{line}");
        fields.push((name.to_lowercase(), value.trim_matches(' ').to_owned()));
    }
}
