//! A list of interchangeable nodes, and connecting to the first one that answers.

use super::{Client, ClientError, ClientOptions, REQUEST_TIMEOUT};
use crate::linux::open;
use blixard_text::{Dial, Refusal};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::timeout;

/// The longest list. It bounds the time that connecting takes when no node answers.
const NODES_MAX: usize = 16;
/// How long a node may stay silent before the next one is tried as well. A host that is off drops packets silently.
const HEAD_START: Duration = Duration::from_secs(1);
/// How long to wait for a node to catch up with its cluster. Without a quorum it cannot, and still serves reads.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// One or more nodes of a cluster, written with commas between them. `HOST[!PORT]` is short for a `tls!` dial string.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeList(Vec<Dial>);

impl NodeList {
    pub fn dials(&self) -> &[Dial] {
        &self.0
    }

    /// Whether connecting may need an identity.
    pub fn uses_tls(&self) -> bool {
        self.0.iter().any(|dial| matches!(dial, Dial::Tls { .. }))
    }

    /// Connects and attaches to the first node that answers. One that is cut off from its cluster comes last.
    pub async fn connect(&self, options: &ClientOptions) -> Result<Client, ConnectError> {
        let cut_off = OnceLock::new();
        let connected = self.first_to_answer(None, |dial| self.connect_unless_stale(dial, options, &cut_off)).await;
        match connected {
            Ok((_dial, client)) => Ok(client),
            Err(error) => cut_off.into_inner().ok_or(error),
        }
    }

    /// The first node that is passed over goes into `cut_off`.
    async fn connect_unless_stale(
        &self,
        dial: &Dial,
        options: &ClientOptions,
        cut_off: &OnceLock<Client>,
    ) -> Result<Client, ClientError> {
        let client = Client::connect_with(dial, options).await?;
        let has_choice = self.0.len() > 1;
        if has_choice && matches!(client.stale_for().await, Ok(Some(_))) {
            cut_off.get_or_init(|| client);
            return Err(ClientError::Closed("the node has no quorum".to_owned()));
        }
        Ok(client)
    }

    /// Runs `attempt` on the nodes in order until one succeeds. The node `lost` comes last. Attempts may overlap, so
    /// they must change nothing.
    pub async fn first_to_answer<'a, T, F>(
        &'a self,
        lost: Option<&Dial>,
        attempt: impl Fn(&'a Dial) -> F,
    ) -> Result<(Dial, T), ConnectError>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let mut order: Vec<&Dial> = self.0.iter().collect();
        order.sort_by_key(|dial| Some(*dial) == lost);
        let (mut untried, mut running, mut failures) = (order.into_iter(), FuturesUnordered::new(), Vec::new());
        loop {
            if let Some(dial) = untried.next() {
                let result = attempt(dial);
                running.push(async move { (dial.clone(), result.await) });
            }
            let finished = match untried.len() {
                0 => Ok(running.next().await),
                _ => timeout(HEAD_START, running.next()).await,
            };
            match finished {
                Ok(Some((dial, Ok(value)))) => return Ok((dial, value)),
                Ok(Some((dial, Err(error)))) => failures.push((dial, error)),
                Ok(None) => return Err(ConnectError(failures)),
                Err(_silent) => {}
            }
        }
    }
}

impl Client {
    /// The age of the node's data, such as `16s`, if the node is cut off from its cluster.
    pub async fn stale_for(&self) -> Result<Option<String>, ClientError> {
        let me = self.open("me", open::READ_ONLY).await?.read_some(0, u32::MAX, Some(REQUEST_TIMEOUT)).await?;
        Ok(String::from_utf8_lossy(&me).lines().find_map(|line| Some(line.strip_prefix("stale ")?.trim().to_owned())))
    }

    /// Waits briefly until the node has applied everything that is committed, so that a client that comes from another
    /// node sees its own writes.
    pub async fn catch_up(&self) {
        let _best_effort = timeout(CATCH_UP_TIMEOUT, self.read_all("sync")).await;
    }
}

fn has_network(text: &str) -> bool {
    ["tcp!", "tls!", "unix!"].iter().any(|network| text.starts_with(network))
}

fn parse_node(text: &str) -> Result<Dial, Refusal> {
    let (host, port) = text.split_once('!').unwrap_or((text, "0"));
    let is_host = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:%".contains(c));
    let is_short = !has_network(text) && is_host && port.bytes().all(|byte| byte.is_ascii_digit());
    if is_short { format!("tls!{text}").parse() } else { text.parse() }
}

impl FromStr for NodeList {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<NodeList, Refusal> {
        let mut nodes: Vec<String> = Vec::new();
        for part in text.split(',') {
            match nodes.last_mut() {
                // The path of a socket may contain commas.
                Some(socket) if socket.starts_with("unix!") && !has_network(part) => socket.extend([",", part]),
                _ => nodes.push(part.trim_start().to_owned()),
            }
        }
        if nodes.len() > NODES_MAX {
            return Err(Refusal::invalid(format!("invalid list of {} nodes: the limit is {NODES_MAX}", nodes.len())));
        }
        nodes.iter().map(|node| parse_node(node)).collect::<Result<_, _>>().map(NodeList)
    }
}

impl fmt::Display for NodeList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(Dial::to_string).collect::<Vec<_>>().join(","))
    }
}

impl From<Dial> for NodeList {
    fn from(dial: Dial) -> NodeList {
        NodeList(vec![dial])
    }
}

impl TryFrom<String> for NodeList {
    type Error = Refusal;

    fn try_from(text: String) -> Result<NodeList, Refusal> {
        text.parse()
    }
}

impl From<NodeList> for String {
    fn from(nodes: NodeList) -> String {
        nodes.to_string()
    }
}

/// The failure of each node of a list. The message says what to do.
#[derive(Debug)]
pub struct ConnectError(Vec<(Dial, ClientError)>);

impl std::error::Error for ConnectError {}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts: Vec<String> = Vec::new();
        let reasons = self.0.iter().map(|(dial, error)| describe(dial, error));
        let remedies = self.0.iter().filter_map(|(dial, error)| remedy(dial, error)).map(str::to_owned);
        for part in reasons.chain(remedies) {
            if !parts.contains(&part) {
                parts.push(part);
            }
        }
        f.write_str(&parts.join("; "))
    }
}

fn describe(dial: &Dial, error: &ClientError) -> String {
    match error {
        ClientError::Unreachable { .. } | ClientError::TlsHandshake { .. } | ClientError::Identity(_) => {
            error.to_string()
        }
        ClientError::Closed(reason) | ClientError::Lost(reason) => format!("cannot connect to {dial}: {reason}"),
        _ => format!("cannot connect to {dial}: {error}"),
    }
}

fn remedy(dial: &Dial, error: &ClientError) -> Option<&'static str> {
    match (dial, error) {
        (Dial::Unix(_), ClientError::Unreachable { .. }) => {
            Some("is a node running? start one with 'blixard serve', or select another with --at or BLIXARD")
        }
        (Dial::Tcp { .. } | Dial::Tls { .. }, ClientError::Unreachable { .. } | ClientError::TimedOut(_)) => {
            Some("check the host name and the port, that the node is running, and that no firewall blocks the port")
        }
        (_, ClientError::TlsHandshake { .. }) => {
            Some("use an identity that this cluster issued, and the host name that the node advertises")
        }
        // The node checks the certificate after the client's side of the handshake has finished.
        (Dial::Tls { .. }, ClientError::Closed(_) | ClientError::Lost(_)) => Some(
            "if the identity was revoked or its user does not exist, ask an admin for a new one ('blixard ca issue', \
             or 'blixard user create --out'); a disabled user needs 'blixard user enable'",
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_parsed() {
        for (text, expected) in [
            ("alpha", "tls!alpha!5640"),
            ("alpha!1, 10.0.0.2,fd00::1", "tls!alpha!1,tls!10.0.0.2!5640,tls!fd00::1!5640"),
            ("unix!/a,b,tcp!h,unix!/c", "unix!/a,b,tcp!h!564,unix!/c"),
        ] {
            let nodes: NodeList = text.parse().unwrap();
            assert_eq!(nodes.to_string(), expected);
            assert_eq!(expected.parse(), Ok(nodes));
        }
        for invalid in ["", "alpha,", "/run/sock", "alpha:5640", "udp!h!1", "alpha!", &["a"; 17].join(",")] {
            assert!(invalid.parse::<NodeList>().is_err(), "{invalid}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_and_failing_nodes_are_passed_over_and_the_lost_one_comes_last() {
        async fn attempt(dial: &Dial) -> Result<(), ClientError> {
            match dial.to_string().as_str() {
                "unix!silent" => std::future::pending().await,
                "unix!failing" => Err(ClientError::Closed(String::new())),
                _ => Ok(()),
            }
        }
        let nodes: NodeList = "unix!silent,unix!failing,unix!a,unix!b".parse().unwrap();
        let (first, ()) = nodes.first_to_answer(None, attempt).await.unwrap();
        let (second, ()) = nodes.first_to_answer(Some(&first), attempt).await.unwrap();
        assert_eq!([first.to_string(), second.to_string()], ["unix!a", "unix!b"]);
    }
}
