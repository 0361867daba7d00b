//! HTTP CONNECT (RFC 9110): asks an upstream proxy for a tunnel.

use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const HEAD_BYTES_MAX: usize = 8 << 10;

/// `target` is `HOST:PORT`. The caller sets the deadline.
pub(super) async fn open(proxy: &mut (impl AsyncRead + AsyncWrite + Unpin), target: &str) -> io::Result<()> {
    proxy.write_all(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n").as_bytes()).await?;
    let mut head = Vec::new();
    // A larger read could take the greeting of a server that speaks first.
    while !head.ends_with(b"\n\r\n") && !head.ends_with(b"\n\n") {
        if head.len() >= HEAD_BYTES_MAX {
            return Err(io::Error::other("the proxy's answer is too long"));
        }
        head.push(proxy.read_u8().await?);
    }
    let head = String::from_utf8_lossy(&head);
    let status_line = head.strip_prefix("HTTP/1.").unwrap_or_default();
    match status_line.split_whitespace().nth(1).and_then(|code| code.parse::<u16>().ok()) {
        Some(200..300) => Ok(()),
        Some(code) => Err(io::Error::other(format!("the proxy answered {code} to CONNECT {target}"))),
        None => Err(io::Error::other("the proxy's answer is not HTTP")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn rest_after(answer: &str) -> io::Result<String> {
        let mut proxy = tokio::io::join(answer.as_bytes(), Vec::new());
        open(&mut proxy, "a.example:22").await?;
        let (rest, sent) = proxy.into_inner();
        assert_eq!(sent, b"CONNECT a.example:22 HTTP/1.1\r\nHost: a.example:22\r\n\r\n");
        Ok(String::from_utf8_lossy(rest).into_owned())
    }

    #[tokio::test]
    async fn only_a_success_opens_the_tunnel_and_the_greeting_stays() {
        assert_eq!(rest_after("HTTP/1.0 200 OK\r\nVia: 1\r\n\r\nSSH-2.0\r\n").await.unwrap(), "SSH-2.0\r\n");
        let refused = rest_after("HTTP/1.1 407 No\r\n\r\n").await.unwrap_err();
        assert_eq!(refused.to_string(), "the proxy answered 407 to CONNECT a.example:22");
        for answer in ["", "HTTP/1.1 200 OK\r\n", "SSH 200\r\n\r\n", &"x".repeat(2 * HEAD_BYTES_MAX)] {
            assert!(rest_after(answer).await.is_err());
        }
    }
}
