//! Fetches the listings and the files of versions for the mount, and reads ahead for a program that searches.

use super::client::{DumpClient, LISTING_BYTES_MAX, malformed};
use blixard_api::dump::{DIRECTORY_ENTRIES_MAX, Entry};
use blixard_client::internal::attribute;
use blixard_command::failure::Failure;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A program searches a version if it has read this many small files, with no longer pause than that.
const SEARCH_FILES_MIN: u32 = 3;
const SEARCH_PAUSE_MAX: Duration = Duration::from_secs(5);
/// The entries of a directory that one request reads ahead.
const AHEAD_COUNT: u32 = 512;

/// An entry of a directory, with a small file's contents if they have come along.
pub(super) type Fetched = (Entry, Option<Bytes>);

pub(super) struct Contents {
    pub(super) client: DumpClient,
    /// By version.
    habits: Mutex<HashMap<Arc<str>, Habit>>,
}

#[derive(Clone, Copy)]
enum Habit {
    Reads {
        small_files: u32,
        last: Instant,
    },
    /// Reading ahead has met damage, which must not fail the files that do not need that part.
    OnlyOnDemand,
}

impl Contents {
    pub(super) fn new(client: DumpClient) -> Contents {
        Contents { client, habits: Mutex::default() }
    }

    /// `wanted` is the escaped name that a program has looked up, and will probably read next.
    pub(super) async fn list(
        &self,
        version: &Arc<str>,
        path: &str,
        wanted: Option<&str>,
    ) -> Result<Vec<Fetched>, Failure> {
        let has_met_damage = matches!(self.habits.lock().get(version), Some(Habit::OnlyOnDemand));
        let selection = match wanted {
            _ if has_met_damage => None,
            Some(name) => Some((name, 1)),
            None => self.is_searched(version).then_some(("", AHEAD_COUNT)),
        };
        if let Some((from, count)) = selection
            && let Ok(entries) = self.fetch("list", version, path, &options(from, count)).await
        {
            return Ok(entries);
        }
        let entries = self.fetch("list", version, path, "").await?;
        if selection.is_some() {
            self.habits.lock().insert(version.clone(), Habit::OnlyOnDemand);
        }
        Ok(entries)
    }

    /// The small files of a directory from this escaped name on, if a program is searching the version.
    pub(super) async fn read_ahead(&self, version: &Arc<str>, directory: &str, from: &str) -> Vec<Fetched> {
        if !self.is_searched(version) {
            return Vec::new();
        }
        let fetched = self.fetch("files", version, directory, &options(from, AHEAD_COUNT)).await;
        fetched.unwrap_or_else(|_the_read_reports_its_own| {
            self.habits.lock().insert(version.clone(), Habit::OnlyOnDemand);
            Vec::new()
        })
    }

    pub(super) async fn read(&self, version: &str, path: &str, offset: u64, length: u64) -> Result<Bytes, Failure> {
        let answer =
            self.client.ask_exactly("read", version, path, &format!("offset={offset} length={length}")).await?;
        let data = answer.all(length as usize).await?;
        if data.len() as u64 == length { Ok(data.into()) } else { Err(malformed()) }
    }

    pub(super) fn count_small_file(&self, version: &Arc<str>) {
        let mut habits = self.habits.lock();
        let small_files = match habits.get(version) {
            Some(Habit::OnlyOnDemand) => return,
            Some(Habit::Reads { small_files, last }) if last.elapsed() < SEARCH_PAUSE_MAX => {
                small_files.saturating_add(1)
            }
            _ => 1,
        };
        habits.insert(version.clone(), Habit::Reads { small_files, last: Instant::now() });
    }

    fn is_searched(&self, version: &str) -> bool {
        let Some(&Habit::Reads { small_files, last }) = self.habits.lock().get(version) else { return false };
        small_files >= SEARCH_FILES_MIN && last.elapsed() < SEARCH_PAUSE_MAX
    }

    async fn fetch(&self, kind: &str, version: &str, directory: &str, more: &str) -> Result<Vec<Fetched>, Failure> {
        let answer = self.client.ask_exactly(kind, version, &format!("{directory}/"), more).await?;
        parse(&answer.all(LISTING_BYTES_MAX).await?).ok_or_else(malformed)
    }
}

fn options(from: &str, count: u32) -> String {
    format!("{} count={count}", attribute("from", from))
}

fn parse(mut rest: &[u8]) -> Option<Vec<Fetched>> {
    let mut entries = Vec::new();
    while !rest.is_empty() && entries.len() < DIRECTORY_ENTRIES_MAX {
        let (line, after) = rest.split_at(rest.iter().position(|byte| *byte == b'\n')? + 1);
        let entry: Entry = serde_json::from_slice(line).ok()?;
        let length = if entry.has_contents { usize::try_from(entry.size).ok()? } else { 0 };
        let contents;
        (contents, rest) = after.split_at_checked(length)?;
        let contents = entry.has_contents.then(|| Bytes::copy_from_slice(contents));
        entries.push((entry, contents));
    }
    Some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contents_follow_their_line_and_must_be_whole() {
        let line = |size| serde_json::json!(Entry { size, has_contents: size < 9, ..Entry::default() }).to_string();
        let text = format!("{}\na\nb{}\n{}\n", line(3), line(9), line(0));
        let contents = Vec::from_iter(parse(text.as_bytes()).unwrap().into_iter().map(|(_, contents)| contents));
        assert_eq!(contents, [Some("a\nb".into()), None, Some("".into())]);
        assert!(parse(format!("{}\nab", line(3)).as_bytes()).is_none());
    }
}
