//! `/events`: the tree's events, and changes of quorum and leader, as server-sent events.

use super::auth::Access;
use super::files;
use super::limits::Limits;
use super::response::HttpError;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use blixard_fs_tree::{Handle, OpenMode};
use blixard_text::{Refusal, kv};
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The loss of quorum is no event, because a node without one can commit nothing. So `/status` is polled.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// The keys of `/status` whose changes are sent.
const WATCHED_KEYS: [&str; 2] = ["quorum", "leader"];

pub(super) async fn serve(
    State(limits): State<Limits>,
    access: Access,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let after = requested_position(&uri, &headers)?;
    let feed = EventFeed {
        events: files::open(&access, "events", OpenMode { read: true, write: true, ..OpenMode::default() })?,
        status: files::read_status(&*access.tree, &access.caller).await?,
        access,
        status_due: Instant::now() + STATUS_INTERVAL,
        ping_due: Instant::now() + limits.ping_interval,
        ping_interval: limits.ping_interval,
    };
    let first = Bytes::from(feed.start(after).await?);
    let rest = stream::try_unfold(feed, |mut feed| async move {
        let text = feed.next().await?;
        feed.access.recheck()?;
        feed.access.session().record_sent(text.len());
        Ok::<_, Refusal>(Some((Bytes::from(text), feed)))
    });
    Ok(files::streamed(stream::iter([Ok(first)]).chain(rest).boxed(), "text/event-stream"))
}

/// The last entry that the client has seen. A browser reconnects with its first URL, so the header comes first.
fn requested_position(uri: &Uri, headers: &HeaderMap) -> Result<Option<u64>, Refusal> {
    let number = |text: Option<&str>, message: &str| {
        text.and_then(|text| text.parse::<u64>().ok()).ok_or_else(|| Refusal::invalid(message))
    };
    Ok(match (headers.get("last-event-id"), uri.query().unwrap_or_default()) {
        (Some(id), _) => Some(number(id.to_str().ok(), "invalid Last-Event-ID: it must be a sequence number")?),
        (None, "") => None,
        (None, query) => {
            Some(number(query.strip_prefix("from="), "invalid query: the only one is ?from=SEQ")?.saturating_sub(1))
        }
    })
}

struct EventFeed {
    access: Access,
    events: Arc<dyn Handle>,
    /// The text of `/status` that was sent last.
    status: String,
    status_due: Instant,
    ping_due: Instant,
    ping_interval: Duration,
}

impl EventFeed {
    /// The first messages. They have an id, so that a client can resume even if it has seen no event.
    async fn start(&self, after: Option<u64>) -> Result<String, Refusal> {
        let newest = seq_of(&self.status)?;
        let after = after.unwrap_or(newest);
        if after > newest {
            let reset = self.reset().await?;
            return Ok(message(Some("status"), None, self.status.lines()) + &reset);
        }
        self.seek(after).await?;
        Ok(message(Some("status"), Some(after), self.status.lines()))
    }

    /// Waits for the next messages.
    async fn next(&mut self) -> Result<String, Refusal> {
        loop {
            tokio::select! {
                // A read without a limit returns whole entries, and one that is cancelled loses nothing.
                read = self.access.until_ended(async { self.events.read(0, usize::MAX).resolve().await }) => {
                    let lines = read?;
                    if lines.is_empty() || lines.starts_with(b"# lost") {
                        return self.reset().await;
                    }
                    return Ok(entry_messages(&String::from_utf8_lossy(&lines)));
                }
                () = sleep_until(self.ping_due) => {
                    self.ping_due = Instant::now() + self.ping_interval;
                    return Ok(message(Some("ping"), None, ["ping"]));
                }
                () = sleep_until(self.status_due) => {
                    self.status_due = Instant::now() + STATUS_INTERVAL;
                    let status = files::read_status(&*self.access.tree, &self.access.caller).await?;
                    if WATCHED_KEYS.iter().any(|key| kv::value(&status, key) != kv::value(&self.status, key)) {
                        self.status = status;
                        return Ok(message(Some("status"), None, self.status.lines()));
                    }
                }
            }
        }
    }

    /// Continues at the present, and tells the client that it has missed events.
    async fn reset(&self) -> Result<String, Refusal> {
        let newest = seq_of(&files::read_status(&*self.access.tree, &self.access.caller).await?)?;
        self.seek(newest).await?;
        Ok(message(Some("reset"), Some(newest), ["this node does not have the requested events"]))
    }

    async fn seek(&self, after: u64) -> Result<(), Refusal> {
        self.events.write(0, format!("from={}\n", after + 1).into()).resolve().await.map(drop)
    }
}

fn seq_of(status: &str) -> Result<u64, Refusal> {
    kv::value(status, "seq").and_then(|seq| seq.parse().ok()).ok_or_else(|| Refusal::fault("/status has no seq"))
}

/// One message for each log entry, so that a client never resumes in the middle of one.
fn entry_messages(text: &str) -> String {
    let seq = |line: &str| line.split(' ').next().and_then(|word| word.parse::<u64>().ok());
    let lines: Vec<&str> = text.lines().collect();
    let entries = lines.chunk_by(|line, next| seq(line) == seq(next));
    entries.map(|lines| message(None, lines.first().copied().and_then(seq), lines.iter().copied())).collect()
}

fn message<'l>(event: Option<&str>, id: Option<u64>, lines: impl IntoIterator<Item = &'l str>) -> String {
    let mut text = String::new();
    text.extend(event.map(|event| format!("event: {event}\n")));
    text.extend(id.map(|id| format!("id: {id}\n")));
    // A carriage return would start a new field.
    text.extend(lines.into_iter().map(|line| format!("data: {}\n", line.replace('\r', " "))));
    text + "\n"
}
