//! `/select`: the objects that meet some conditions, as for `blixard list`.
//!
//! It reads a kind's `json` file as its caller, so a condition cannot reveal what that file hides.

mod filter;
mod values;

use crate::access::open_quota::QuotaGuard;
use crate::core::handles::OpenContext;
use crate::core::reply_buffer::ReplyBuffer;
use crate::core::table::RequestContext;
use crate::kind_doc::{self, KindDoc};
use blixard_engine_state::Guest;
use blixard_fs_tree::{Completion, Handle, OpenMode, QidPath, Tree};
use blixard_text::{Attr, Refusal, attrs, unknown};
use bytes::Bytes;
use filter::{Filter, IsMissing};
use serde_json::Value;
use std::sync::Arc;

pub(crate) const USAGE: &str = "\
# Write a directory and conditions on the keys of its `json`, such as: vms state=running tag=prod
# Then read the matching objects' numbers or names from the same open file, one per line.
";

/// Other tasks get a turn after this much JSON.
const READ_BYTES: usize = 64 << 10;
/// Every condition is evaluated for every object, of which there may be millions.
const LINE_BYTES_MAX: usize = 1024;

#[derive(Clone)]
struct SelectHandle {
    open: OpenContext,
    quota: Arc<QuotaGuard>,
    reply: ReplyBuffer,
}

pub(crate) fn open(request: &RequestContext<'_>, _mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let quota = Arc::new(request.server.open_quota().acquire(request.caller)?);
    Ok(Arc::new(SelectHandle { open: OpenContext::of(request), quota, reply: ReplyBuffer::default() }))
}

impl Handle for SelectHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        self.reply.read(count, || Bytes::from_static(USAGE.as_bytes()))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        let handle = self.clone();
        self.reply.compute(data.len(), async move { handle.open.record_error(handle.select(&data).await) })
    }
}

impl SelectHandle {
    async fn select(&self, request: &[u8]) -> Result<String, Refusal> {
        let mut kinds = kind_doc::all(self.open.server.layout());
        if Guest::named(&self.open.caller.user).is_some() {
            // A guest's tree has no other `json` file of a kind.
            kinds.retain(|kind| kind.directory == "vms");
        }
        let (kind, mut filter) = parse(kinds, request, &|directory, name| self.is_missing(directory, name))?;
        let json = self.open_json(&kind)?;
        let mut selected = String::new();
        let mut unparsed: Vec<u8> = Vec::new();
        let mut offset = 0;
        loop {
            let chunk = json.read(offset, READ_BYTES).resolve().await?;
            if chunk.is_empty() {
                return filter.finish().map(|()| selected);
            }
            offset += chunk.len() as u64;
            unparsed.extend_from_slice(&chunk);
            for object in take_objects(&mut unparsed)? {
                if filter.matches(&object) {
                    selected.push_str(&entry_line(&kind, &object));
                }
            }
            self.quota.charge(selected.len())?;
            tokio::task::yield_now().await;
        }
    }

    fn open_json(&self, kind: &KindDoc) -> Result<Arc<dyn Handle>, Refusal> {
        let (server, caller) = (&self.open.server, &self.open.caller);
        let file = server.walk(caller, self.find(&kind.directory)?, "json")?;
        Ok(server.open(caller, file, OpenMode { read: true, ..OpenMode::default() })?.handle)
    }

    /// False if the directory is hidden from the caller.
    fn is_missing(&self, directory: &str, name: &str) -> bool {
        self.find(directory).is_ok_and(|directory| self.open.server.walk(&self.open.caller, directory, name).is_err())
    }

    fn find(&self, path: &str) -> Result<QidPath, Refusal> {
        path.split('/').try_fold(QidPath::ROOT, |parent, name| self.open.server.walk(&self.open.caller, parent, name))
    }
}

fn parse(mut kinds: Vec<KindDoc>, request: &[u8], is_missing: IsMissing<'_>) -> Result<(KindDoc, Filter), Refusal> {
    if request.len() > LINE_BYTES_MAX {
        return Err(Refusal::invalid(format!("invalid line: the limit is {LINE_BYTES_MAX} bytes")));
    }
    let words = Vec::from_iter(attrs::parse_words(blixard_text::decode(request)?.trim())?.into_iter().map(unquoted));
    let Some((directory, conditions)) = words.split_first() else {
        return Err(Refusal::invalid("invalid line: write a directory and conditions, such as: vms state=running"));
    };
    let Some(index) = kinds.iter().position(|kind| kind.directory == *directory) else {
        return Err(unknown("directory", directory, &Vec::from_iter(kinds.iter().map(|kind| &*kind.directory))));
    };
    let kind = kinds.swap_remove(index);
    let filter = Filter::parse(&kind, conditions, is_missing)?;
    Ok((kind, filter))
}

/// The word as a shell would pass it to `blixard list`.
fn unquoted(word: Attr) -> String {
    match word.value {
        Some(value) => format!("{}={value}", word.key),
        None => word.key,
    }
}

/// Removes the complete lines from a part of a `json` file. No object in such a file spans two lines.
fn take_objects(unparsed: &mut Vec<u8>) -> Result<Vec<Value>, Refusal> {
    let Some(end) = unparsed.iter().rposition(|byte| *byte == b'\n') else { return Ok(Vec::new()) };
    let lines = Vec::from_iter(unparsed.drain(..=end));
    let text = blixard_text::decode(&lines)?;
    let objects = text.trim_matches(['[', ']', ',', '\n']);
    serde_json::from_str(&format!("[{objects}]")).map_err(|error| Refusal::fault(error.to_string()))
}

/// The name of the object's directory.
fn entry_line(kind: &KindDoc, object: &Value) -> String {
    match object.get(if kind.is_numbered { "id" } else { "name" }) {
        Some(Value::String(name)) => format!("{name}\n"),
        Some(number) => format!("{number}\n"),
        None => String::new(),
    }
}
