//! Reads a TLS ClientHello without answering it.

use rustls::server::{Accepted, Acceptor};
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt};

const HELLO_BYTES_MAX: usize = 32 << 10;

/// Also returns all bytes that it has read.
pub(super) async fn read(client: &mut (impl AsyncRead + Unpin)) -> io::Result<(Accepted, Vec<u8>)> {
    let mut acceptor = Acceptor::default();
    let mut bytes = Vec::new();
    let mut buffer = [0; 4_096];
    while bytes.len() < HELLO_BYTES_MAX {
        let length = client.read(&mut buffer).await?;
        let mut chunk = buffer.get(..length).filter(|_| length > 0).ok_or(io::ErrorKind::UnexpectedEof)?;
        bytes.extend_from_slice(chunk);
        while !chunk.is_empty() && acceptor.read_tls(&mut chunk)? > 0 {}
        if let Some(accepted) = acceptor.accept().map_err(|_| io::ErrorKind::InvalidData)? {
            return Ok((accepted, bytes));
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use proptest::prelude::*;
    use proptest::sample::Index;
    use rustls::{ClientConfig, ClientConnection, RootCertStore};
    use std::sync::LazyLock;

    static HELLO: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let config = ClientConfig::builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        let mut bytes = Vec::new();
        ClientConnection::new(config.into(), "a.example".try_into().unwrap()).unwrap().write_tls(&mut bytes).unwrap();
        bytes
    });

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(20_000))]
        #[test]
        fn fuzzed_hellos_are_refused_or_kept_whole(edits in prop::collection::vec(any::<(Index, u8)>(), 0..4), split: Index) {
            let mut sent = HELLO.clone();
            edits.iter().for_each(|(at, byte)| *at.get_mut(&mut sent) = *byte);
            let (first, second) = sent.split_at(split.index(sent.len()));
            match read(&mut first.chain(second)).now_or_never().unwrap() {
                Ok((accepted, bytes)) => {
                    prop_assert!(sent.starts_with(&bytes));
                    prop_assert!(!edits.is_empty() || accepted.client_hello().server_name() == Some("a.example"));
                }
                Err(_) => prop_assert!(!edits.is_empty()),
            }
        }
    }
}
