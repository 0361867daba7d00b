//! The recent requests to each VM, for its owner, and their counts. A record has no query and no header.

use crate::proxy::{Request, Response};
use blixard_text::one_line;
use blixard_text::time::rfc3339;
use blixard_util::clock::system_millis;
use http_body_util::BodyExt;
use hyper::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::error::Error;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::time::Instant;

/// For each VM and each [`Outcome`], so that neither healthy traffic nor a stranger's attempts displace the failures.
const RECORDS_MAX: usize = 50;
/// Beyond this, the VM with the oldest last request makes room.
const VMS_MAX: usize = 256;
const TEXT_CHARS_MAX: usize = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Outcome {
    /// The guest has answered, with a status below 500.
    Served,
    /// The visitor was not admitted, or has left.
    Refused,
    Failed,
}

impl Outcome {
    pub const ALL: [Outcome; 3] = [Outcome::Served, Outcome::Refused, Outcome::Failed];

    pub fn name(self) -> &'static str {
        match self {
            Outcome::Served => "served",
            Outcome::Refused => "refused",
            Outcome::Failed => "failed",
        }
    }
}

pub type Counts = BTreeMap<Outcome, u64>;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    began_ms: u64,
    client: IpAddr,
    user: Option<String>,
    method: String,
    /// The host and the path.
    target: String,
    /// None if there was no response.
    status: Option<u16>,
    /// Until the head of the response.
    duration_ms: u64,
    cause: Option<String>,
}

impl Record {
    /// One line of the file `requests`. Lines sort by their time.
    pub fn print(&self, node: &str) -> String {
        let status = self.status.map_or("-".to_owned(), |status| status.to_string());
        let [user, method, target] = [self.user.as_deref().unwrap_or("-"), &self.method, &self.target].map(as_word);
        let (began, client, duration_ms) = (rfc3339(self.began_ms), self.client, self.duration_ms);
        let cause = self.cause.as_deref().map(|cause| format!(" {}", one_line(cause))).unwrap_or_default();
        format!("{began} {node} {client} {user} {method} {target} {status} {duration_ms}ms{cause}\n")
    }
}

fn as_word(text: &str) -> String {
    text.chars().map(|c| if c.is_ascii_graphic() { c } else { '?' }).collect()
}

#[derive(Default)]
pub(crate) struct RequestLog(Mutex<Contents>);

#[derive(Default)]
struct Contents {
    vms: HashMap<u64, Recent>,
    counts: Counts,
}

#[derive(Default)]
struct Recent {
    last_ms: u64,
    records: BTreeMap<Outcome, VecDeque<Arc<Record>>>,
}

impl RequestLog {
    pub(super) fn begin(self: &Arc<RequestLog>, vm: u64, client: IpAddr, host: &str, request: &Request) -> Entry {
        // Java's servers put a session's id after a semicolon.
        let path = request.uri().path().split(';').next().unwrap_or_default();
        let record = Record {
            began_ms: system_millis().unwrap_or_default(),
            client,
            user: None,
            method: shortened(request.method().as_str()),
            target: host.to_owned() + &shortened(path),
            status: None,
            duration_ms: 0,
            cause: None,
        };
        Entry { log: self.clone(), vm, began: Instant::now(), record: Some(record) }
    }

    pub(crate) fn recent(&self, vm: u64) -> Vec<Arc<Record>> {
        let contents = self.0.lock();
        let Some(recent) = contents.vms.get(&vm) else { return Vec::new() };
        recent.records.values().flatten().cloned().collect()
    }

    pub(crate) fn take_counts(&self) -> Counts {
        std::mem::take(&mut self.0.lock().counts)
    }

    fn add(&self, vm: u64, outcome: Outcome, record: Arc<Record>) {
        let Contents { vms, counts } = &mut *self.0.lock();
        *counts.entry(outcome).or_default() += 1;
        if vms.len() >= VMS_MAX
            && !vms.contains_key(&vm)
            && let Some((&oldest, _)) = vms.iter().min_by_key(|(_, recent)| recent.last_ms)
        {
            vms.remove(&oldest);
        }
        let recent = vms.entry(vm).or_default();
        recent.last_ms = record.began_ms;
        let records = recent.records.entry(outcome).or_default();
        if records.len() >= RECORDS_MAX {
            records.pop_front();
        }
        records.push_back(record);
    }
}

/// A request in progress. If it is dropped unfinished, the client has left.
pub(super) struct Entry {
    log: Arc<RequestLog>,
    vm: u64,
    began: Instant,
    record: Option<Record>,
}

impl Entry {
    pub(super) fn set_user(&mut self, user: Option<&str>) {
        if let Some(record) = &mut self.record {
            record.user = user.map(str::to_owned);
        }
    }

    pub(super) fn fail(&mut self, cause: impl AsRef<str>) {
        if let Some(record) = &mut self.record {
            record.cause = Some(shortened(cause.as_ref()));
        }
    }

    /// A response whose body is cut later gets a second record. For an upgrade, that is left to the caller.
    pub(super) fn finish(mut self, response: io::Result<Response>) -> io::Result<(Response, Option<Answered>)> {
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                self.fail(with_causes(&error));
                self.add(Outcome::Failed, None);
                return Err(error);
            }
        };
        let has_cause = self.record.as_ref().is_some_and(|record| record.cause.is_some());
        let outcome = match response.status() {
            status if status.is_server_error() => Outcome::Failed,
            _ if has_cause => Outcome::Refused,
            _ => Outcome::Served,
        };
        let record = self.add(outcome, Some(response.status().as_u16())).ok_or(io::ErrorKind::NotFound)?;
        let answered = Answered { log: self.log.clone(), vm: self.vm, record };
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return Ok((response, Some(answered)));
        }
        let record_cut = move |error: hyper::Error| {
            answered.cut(&with_causes(&error));
            error
        };
        Ok((response.map(|body| body.map_err(record_cut).boxed()), None))
    }

    fn add(&mut self, outcome: Outcome, status: Option<u16>) -> Option<Arc<Record>> {
        let duration_ms = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let record = Arc::new(Record { status, duration_ms, ..self.record.take()? });
        self.log.add(self.vm, outcome, record.clone());
        Some(record)
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.fail("the client's connection ended before the response");
        self.add(Outcome::Refused, None);
    }
}

/// A request whose response has begun.
pub(super) struct Answered {
    log: Arc<RequestLog>,
    vm: u64,
    record: Arc<Record>,
}

impl Answered {
    pub(super) fn cut(&self, cause: &str) {
        let cause = Some(shortened(&format!("the response was cut: {cause}")));
        self.log.add(self.vm, Outcome::Failed, Arc::new(Record { cause, ..Record::clone(&self.record) }));
    }
}

fn shortened(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

/// hyper's errors name only the step that has failed.
pub(super) fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy::page;

    fn begin(log: &Arc<RequestLog>, vm: u64, uri: &str) -> Entry {
        let request = hyper::Request::get(uri).body(Default::default()).unwrap();
        log.begin(vm, [192, 0, 2, 1].into(), "a.example", &request)
    }

    #[test]
    fn a_failure_outlasts_a_flood_and_has_no_query() {
        let log = Arc::<RequestLog>::default();
        let mut failing = begin(&log, 1, "/é;jsessionid=secret?key=secret");
        failing.fail("two\nlines");
        failing.finish(Ok(page(StatusCode::BAD_GATEWAY, ""))).unwrap();
        for _ in 0..1_000 {
            begin(&log, 1, "/").finish(Ok(page(StatusCode::OK, ""))).unwrap();
            drop(begin(&log, 1, "/"));
        }
        let text = String::from_iter(log.recent(1).iter().map(|record| record.print("alpha")));
        assert_eq!(text.lines().count(), 2 * RECORDS_MAX + 1);
        assert!(text.contains(" alpha 192.0.2.1 - GET a.example/? 502 ") && !text.contains("secret"), "{text}");
        assert_eq!(Vec::from_iter(log.take_counts().into_values()), [1_000, 1_000, 1]);
        assert!(log.take_counts().is_empty());
    }

    #[test]
    fn the_number_of_vms_is_bounded() {
        let log = Arc::<RequestLog>::default();
        (0..1_000).for_each(|vm| drop(begin(&log, vm, "/")));
        assert_eq!(log.0.lock().vms.len(), VMS_MAX);
        assert_eq!(log.recent(999).len(), 1);
    }
}
