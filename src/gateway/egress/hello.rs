//! Finds the server's name in a TLS ClientHello (RFC 8446), without answering it.
//!
//! rustls would refuse hellos that their servers accept, such as that of busybox.

use blixard_text::host;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt};

const HELLO_BYTES_MAX: usize = 32 << 10;
const HANDSHAKE_RECORD: u8 = 22;
const CLIENT_HELLO: u8 = 1;
const SERVER_NAME_EXTENSION: [u8; 2] = [0, 0];
const VERSION_AND_RANDOM_BYTES: usize = 34;

pub(super) struct Hello {
    /// All that was read.
    pub(super) bytes: Vec<u8>,
    pub(super) name: Option<String>,
}

impl Hello {
    pub(super) fn is_tls(&self) -> bool {
        self.bytes.first() == Some(&HANDSHAKE_RECORD)
    }
}

pub(super) async fn read(client: &mut (impl AsyncRead + Unpin)) -> io::Result<Hello> {
    let mut bytes = Vec::new();
    let mut message = Vec::new();
    while bytes.len() < HELLO_BYTES_MAX {
        let mut header = [0; 5];
        client.read_exact(&mut header).await?;
        bytes.extend(header);
        let [HANDSHAKE_RECORD, _, _, high, low] = header else { break };
        let mut fragment = vec![0; u16::from_be_bytes([high, low]).into()];
        client.read_exact(&mut fragment).await?;
        bytes.extend(&fragment);
        message.extend(fragment);
        let Some(mut rest) = message.strip_prefix(&[CLIENT_HELLO]) else { break };
        if let Some(body) = take_vector(&mut rest, 3) {
            return Ok(Hello { bytes, name: server_name(body) });
        }
    }
    Ok(Hello { bytes, name: None })
}

/// None unless there is exactly one, because the server might choose another.
fn server_name(body: &[u8]) -> Option<String> {
    let mut rest = body.get(VERSION_AND_RANDOM_BYTES..)?;
    // The session, the cipher suites and the compression methods.
    for length_bytes in [1, 2, 1] {
        take_vector(&mut rest, length_bytes)?;
    }
    let mut extensions = take_vector(&mut rest, 2)?;
    let mut lists = Vec::new();
    while let Some(kind) = extensions.split_off(..2) {
        let mut data = take_vector(&mut extensions, 2)?;
        if kind == SERVER_NAME_EXTENSION {
            lists.push(take_vector(&mut data, 2)?);
        }
    }
    let [[0, high, low, name @ ..]] = *lists else { return None };
    host::normalize(str::from_utf8(name).ok()?).filter(|_| usize::from(u16::from_be_bytes([*high, *low])) == name.len())
}

/// Takes a length of so many bytes, and the contents that follow it.
fn take_vector<'b>(bytes: &mut &'b [u8], length_bytes: usize) -> Option<&'b [u8]> {
    let length = bytes.split_off(..length_bytes)?.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
    bytes.split_off(..length)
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
        let builder = ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let config = builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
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
                Ok(Hello { bytes, name }) => {
                    prop_assert!(sent.starts_with(&bytes));
                    prop_assert!(!edits.is_empty() || name.as_deref() == Some("a.example"));
                }
                Err(_) => prop_assert!(!edits.is_empty()),
            }
        }
    }
}
