//! The generic file commands: `new`, `ls`, `cat`, `write` and `status`.

use super::{spec_file, userdata};
use crate::job_link::{Link, await_end};
use crate::job_warnings::{read_ended, warn_of_end};
use blixard_api::behaviour::Behaviour;
use blixard_api::call::{Line, Outcome, asks_for_call_reply};
use blixard_api::document::CONFIRM_OFFSET;
use blixard_client::Cluster;
use blixard_command::failure::{Failure, at};
use blixard_command::output::{print, print_array, print_error};
use blixard_command::progress;
use blixard_command::text::{print_file, quote_attribute};
use blixard_command::write::{Prepared, Write, confirm_all};
use blixard_ninep::client::{ClientError, ClientFile, Follow, is_directory};
use blixard_ninep::linux::{Attributes, mode, open};
use blixard_ninep::{MSIZE_MAX, Qid};
use blixard_text::kv::KeyValues;
use blixard_text::{Code, Refusal, attrs, duration, lines, time, yes_no};
use futures::{StreamExt, TryStreamExt, stream};
use std::io::{self, IsTerminal, Read};
use std::time::Duration;

/// The number of concurrent stat requests in a long listing.
const CONCURRENT_STATS: usize = 64;
/// The limit on the write that saves an OpenTofu state, which sends up to 64 MiB through the log.
const STATE_SAVE_TIMEOUT: Duration = Duration::from_secs(300);

/// The timeout of `--wait`; `None` waits indefinitely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WaitTimeout(Option<Duration>);

impl std::str::FromStr for WaitTimeout {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<WaitTimeout, Refusal> {
        match text {
            "" => Ok(WaitTimeout(None)),
            text => Ok(WaitTimeout(Some(Duration::from_millis(duration::parse(text)?)))),
        }
    }
}

pub(super) async fn new(
    client: &Cluster,
    kind: &str,
    words: &[String],
    wait: Option<WaitTimeout>,
) -> Result<(), Failure> {
    let kind = blixard_command::kind::named(kind).map_or(kind, |kind| &kind.directory);
    let path = format!("{kind}/new");
    // Otherwise a job would wait for input, and no other client knows its number yet.
    let closes_input = kind == "jobs" && wait.is_some();
    let text = match spec_file::read_if_requested(words, closes_input)? {
        Some(text) => text,
        None => {
            let words = crate::local_files::in_words(client, words).await?;
            let line = words.iter().map(|word| quote_attribute(word)).collect::<Vec<_>>().join(" ");
            let has_input = words.iter().any(|word| word.starts_with("in="));
            line + if closes_input && !has_input { " in=none\n" } else { "\n" }
        }
    };
    let created = if asks_for_call_reply(text.as_bytes()) {
        if text.len() > attrs::TEXT_BYTES_MAX {
            return Err(Failure::TransactionTooLong(attrs::TEXT_BYTES_MAX));
        }
        // The reply has the warnings.
        confirm_all(client, Write::to_file(&path, text.as_bytes()), None).await?;
        create_as_call(client, kind, &text).await?
    } else {
        let first_transaction = lines::LineBuffer::default().push(text.as_bytes()).into_iter().next();
        let prepared = prepare(client, &path, &first_transaction.map(|batch| batch.text).unwrap_or_default()).await?;
        let numbers = create_all(client, &path, text.as_bytes()).await?;
        let numbers = String::from_utf8_lossy(&numbers);
        if let Some(prepared) = prepared {
            prepared.report();
        }
        numbers.split_whitespace().map(|number| format!("{kind}/{number}")).collect()
    };
    for object in created {
        if let Some(file) = WaitFile::open_if_requested(client, &object, wait).await? {
            file.print_state(&["cancelled", "deleted"]).await?;
        }
    }
    Ok(())
}

/// Prints and returns the numbers of the new objects. A long text takes several transactions, so it can fail after
/// some were created.
async fn create_all(client: &Cluster, path: &str, text: &[u8]) -> Result<Vec<u8>, Failure> {
    let file = client.ninep().open(path, open::READ_WRITE).await.map_err(at(path))?;
    if text.len() <= attrs::TEXT_BYTES_MAX {
        let numbers = file.write_and_read(text).await.map_err(at(path))?;
        print(&numbers)?;
        return Ok(numbers.into());
    }
    let written = write_in_pieces(&file, text).await.map_err(at(path));
    let numbers = file.read_all().await.map_err(at(path));
    if let Ok(numbers) = &numbers {
        print(numbers)?;
    }
    written.and(numbers)
}

/// The node joins the lines that this cuts.
async fn write_in_pieces(file: &ClientFile, text: &[u8]) -> Result<(), ClientError> {
    for piece in text.chunks(file.write_max()) {
        file.write(0, piece).await?;
    }
    Ok(())
}

/// None for a file whose writes have no warnings.
async fn prepare(client: &Cluster, path: &str, data: &[u8]) -> Result<Option<Prepared>, Failure> {
    let Some(write) = Write::to_file(path, data) else { return Ok(None) };
    write.prepare(client).await.map(Some)
}

/// Prints the reply, and returns the new paths if it ends with `done`.
async fn create_as_call(client: &Cluster, kind: &str, text: &str) -> Result<Vec<String>, Failure> {
    let reply = client.create(kind, text).await? + "\n";
    print(reply.as_bytes())?;
    let mut created = Vec::new();
    for line in reply.lines().filter_map(Line::parse) {
        match line {
            Line::Created(path) => created.push(path),
            Line::Outcome(Outcome::Failed { message, .. } | Outcome::Unknown { message }) => {
                return Err(Failure::Vm(message));
            }
            _ => {}
        }
    }
    Ok(created)
}

pub(super) async fn remove(client: &Cluster, path: &str) -> Result<(), Failure> {
    let prepared = Write::verb(path, "delete").prepare(client).await?;
    match client.ninep().remove(path).await {
        Ok(()) => {
            prepared.report();
            Ok(())
        }
        Err(error)
            if error.is_refused_with(Code::NotFound)
                && client.ninep().stat(&format!("vms/{path}/ctl"), Follow::Last).await.is_ok() =>
        {
            Err(Failure::Vm(format!(
                "'{path}' was not found: rm takes a path of the tree; to delete the VM, run 'blixard delete {path}'"
            )))
        }
        Err(error) => Err(at(path)(error)),
    }
}

/// An object's `wait` file, for `--wait`.
pub(super) struct WaitFile {
    source: WaitSource,
    path: String,
    limit: Option<Duration>,
}

enum WaitSource {
    File(ClientFile),
    /// A job's number never changes, so its file can be opened again on another connection.
    Job(Link, u64),
}

impl WaitFile {
    /// Call it before a write, which may rename or delete the object, and must not happen if there is no such file.
    pub(super) async fn open_if_requested(
        client: &Cluster,
        directory: &str,
        wait: Option<WaitTimeout>,
    ) -> Result<Option<WaitFile>, Failure> {
        let Some(WaitTimeout(limit)) = wait else { return Ok(None) };
        let path = format!("{directory}/wait");
        let source = match directory.trim_start_matches('/').strip_prefix("jobs/").map(str::parse) {
            Some(Ok(job)) => WaitSource::Job(Link::new(client), job),
            _ => WaitSource::File(client.ninep().open(&path, open::READ_ONLY).await.map_err(at(&path))?),
        };
        Ok(Some(WaitFile { source, path, limit }))
    }

    /// `fails` lists further states that count as a failure unless the user asked for them.
    pub(super) async fn print_state(&self, fails: &[&str]) -> Result<(), Failure> {
        let WaitFile { source, path, limit } = self;
        let label = format!("waiting for {path}");
        let reading = progress::with_spinner(&label, async {
            match source {
                WaitSource::File(file) => file.read(0).await.map(Vec::from).map_err(at(path)),
                WaitSource::Job(link, job) => {
                    let state = link.resuming(async |client| await_end(client, *job).await).await?;
                    warn_of_end(&read_ended(&link.client(), *job).await);
                    Ok(format!("{state}\n").into_bytes())
                }
            }
        });
        let line = match *limit {
            None => reading.await,
            Some(limit) => tokio::time::timeout(limit, reading).await.map_err(|_| Failure::WaitTimedOut {
                path: path.to_owned(),
                limit: duration::print(limit.as_millis().try_into().unwrap_or(u64::MAX)),
            })?,
        };
        let line = line?;
        print(&line)?;
        // The state of a VM or a job.
        let line = String::from_utf8_lossy(&line);
        let state = line.trim();
        if state == "failed" && path.trim_start_matches('/').starts_with("nodes/") {
            return Err(Failure::DrainUnfinished(path.to_owned()));
        }
        if ["failed", "dead", "timed-out"].contains(&state) || fails.contains(&state) {
            return Err(Failure::SettledAsFailed { path: path.to_owned(), state: state.to_owned() });
        }
        Ok(())
    }
}

pub(super) async fn write(
    client: &Cluster,
    path: &str,
    text: Option<&str>,
    append: bool,
    wait: Option<WaitTimeout>,
) -> Result<(), Failure> {
    let line = |text: &str| format!("{}\n", text.strip_suffix('\n').unwrap_or(text)).into_bytes();
    let given = text.filter(|text| *text != "-").map(line);
    // A state takes neither option, which the general case reports.
    if is_tofu_state(path) && !append && wait.is_none() {
        return match given {
            Some(state) => write_tofu_state(client, path, state.as_slice()).await,
            None => write_tofu_state(client, path, io::stdin()).await,
        };
    }
    let mut data = given.map_or_else(read_stdin, Ok)?;
    let writes = Behaviour::of_path(path).writes;
    if writes.takes_lines() {
        data = lines::terminated(data);
    }
    if path.ends_with("/userdata") && !append {
        userdata::check(path, &data)?;
    }
    let flags = open::WRITE_ONLY | if append { open::APPEND } else { open::TRUNCATE };
    // Check before the open, because closing a job's `in` file would end its input.
    let write_max = client.ninep().data_bytes_max() as usize;
    if data.len() > write_max {
        return Err(Failure::TooLong(write_max));
    }
    let prepared = prepare(client, path, &data).await?;
    let file = client.ninep().open(path, flags).await.map_err(at(path))?;
    let dir = path.trim_end_matches('/').rsplit_once('/').map_or("", |(dir, _)| dir);
    let wait_file = WaitFile::open_if_requested(client, dir, wait).await?;
    file.write(0, &data).await.map_err(at(path))?;
    if writes.takes_document() {
        file.write(CONFIRM_OFFSET, &[]).await.map_err(at(path))?;
    }
    if writes.acts_at_close() {
        file.close().await.map_err(at(path))?;
    } else {
        drop(file);
    }
    if let Some(prepared) = prepared {
        prepared.report();
    }
    match wait_file {
        Some(file) => file.print_state(&[]).await,
        None => Ok(()),
    }
}

fn is_tofu_state(path: &str) -> bool {
    let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    matches!(names.as_slice(), ["tofu", _, "state"])
}

/// Writes a state between two empty writes. The second saves exactly those bytes, or fails if they are incomplete.
async fn write_tofu_state(client: &Cluster, path: &str, mut state: impl Read) -> Result<(), Failure> {
    let file = client.ninep().open(path, open::WRITE_ONLY).await.map_err(at(path))?;
    file.write(0, &[]).await.map_err(at(path))?;
    let mut offset = 0;
    loop {
        let mut chunk = Vec::new();
        state.by_ref().take(file.write_max() as u64).read_to_end(&mut chunk).map_err(Failure::Input)?;
        if chunk.is_empty() {
            return file.write_with_timeout(Some(STATE_SAVE_TIMEOUT), offset, &[]).await.map_err(at(path));
        }
        file.write(offset, &chunk).await.map_err(at(path))?;
        offset += chunk.len() as u64;
    }
}

/// Reads standard input, up to one byte more than the largest 9P message. Longer input is refused anyway.
pub(super) fn read_stdin() -> Result<Vec<u8>, Failure> {
    let mut text = Vec::new();
    io::stdin().lock().take(u64::from(MSIZE_MAX) + 1).read_to_end(&mut text).map_err(Failure::Input)?;
    Ok(text)
}

pub(super) async fn status(client: &Cluster) -> Result<(), Failure> {
    let status = match client.read("status").await {
        // A confined user has no such file, and finds a few of its lines in `me`.
        Err(error) if error.code() == Some(Code::NotFound) => {
            let me = client.me().await?;
            let lines = KeyValues::new()
                .optional_line("cluster", me.cluster)
                .optional_line("node", me.node)
                .optional_line("seq", me.seq)
                .optional_line("quorum", me.quorum.map(yes_no::print));
            lines.print().into_bytes()
        }
        read => read?,
    };
    let list = client.read("vms/list").await?;
    print(&status)?;
    print(b"\n")?;
    print(&list)
}

pub(super) async fn status_as_json(client: &Cluster) -> Result<(), Failure> {
    let status = match client.read("json").await {
        Err(error) if error.code() == Some(Code::NotFound) => {
            let me = client.me().await?;
            let json = serde_json::json!({"cluster": me.cluster, "node": me.node, "seq": me.seq, "quorum": me.quorum});
            json.to_string().into_bytes()
        }
        read => read?,
    };
    let vms = client.ninep().open("vms/json", open::READ_ONLY).await.map_err(at("vms/json"))?;
    print(format!("{{\"status\":{},\n\"vms\":", String::from_utf8_lossy(&status).trim_end()).as_bytes())?;
    print_file(&vms, "vms/json").await?;
    print(b"}\n")
}

pub(super) async fn ls(client: &Cluster, path: &str, long: bool, as_json: bool) -> Result<(), Failure> {
    let attributes = client.ninep().stat(path, Follow::Last).await.map_err(at(path))?;
    let (dir, names) = if is_directory(&attributes) {
        let entries = client.ninep().list(path).await.map_err(at(path))?;
        (path.trim_end_matches('/'), entries.into_iter().map(|entry| (entry.name, entry.qid.kind)).collect())
    } else {
        ("", vec![(path.to_owned(), Qid::FILE)])
    };
    let line = |(name, kind): (String, u8)| async move {
        if !long && !as_json {
            return Ok(Some(format!("{name}\n")));
        }
        let path = if dir.is_empty() { name.clone() } else { format!("{dir}/{name}") };
        match long_line(client, &path, &name, kind, as_json).await {
            // The entry was removed after the directory was read.
            Err(Failure::At { error: ClientError::Refused { errno }, .. }) if errno == Code::NotFound.errno() => {
                Ok(None)
            }
            other => other.map(Some),
        }
    };
    let lines: Vec<Option<String>> = stream::iter(names).map(line).buffered(CONCURRENT_STATS).try_collect().await?;
    let lines: Vec<String> = lines.into_iter().flatten().collect();
    if as_json {
        return print_array(&lines);
    }
    print(lines.concat().as_bytes())?;
    // In other tools, a bare `ls` lists the VMs.
    if path == "/" && io::stdout().is_terminal() {
        print_error("these are the files of the tree; 'blixard list' lists the VMs");
    }
    Ok(())
}

async fn long_line(client: &Cluster, path: &str, name: &str, kind: u8, as_json: bool) -> Result<String, Failure> {
    let attributes = client.ninep().stat(path, Follow::NotLast).await.map_err(at(path))?;
    let Attributes { nlink, uid, gid, size, mtime_sec, mtime_nsec, .. } = attributes;
    let changed = time::rfc3339(mtime_sec.saturating_mul(1000).saturating_add(mtime_nsec / 1_000_000));
    let target = if kind == Qid::LINK { Some(client.ninep().readlink(path).await.map_err(at(path))?) } else { None };
    let mode = format_mode(attributes.mode);
    if as_json {
        let entry = serde_json::json!({
            "name": name, "mode": mode, "links": nlink, "uid": uid, "gid": gid, "size": size, "changed": changed,
            "target": target,
        });
        return Ok(entry.to_string());
    }
    let target = target.map(|target| format!(" -> {target}")).unwrap_or_default();
    Ok(format!("{mode} {nlink:>3} {uid:>5} {gid:>5} {size:>8} {changed} {name}{target}\n"))
}

/// Formats a mode as `ls -l` does.
fn format_mode(bits: u32) -> String {
    let kind = match bits & mode::TYPE {
        mode::DIRECTORY => 'd',
        mode::LINK => 'l',
        _ => '-',
    };
    let permissions =
        "rwxrwxrwx".chars().zip((0..9).rev()).map(|(letter, i)| if bits & (1 << i) == 0 { '-' } else { letter });
    std::iter::once(kind).chain(permissions).collect()
}

/// Writes a line to a `ctl` or `new` file.
pub(super) async fn write_line(client: &Cluster, path: &str, line: &str) -> Result<(), Failure> {
    let file = client.ninep().open(path, open::WRITE_ONLY).await.map_err(at(path))?;
    file.write(0, format!("{line}\n").as_bytes()).await.map_err(at(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_quoted_as_attributes() {
        let line = |words: &[&str]| words.iter().map(|w| quote_attribute(w)).collect::<Vec<_>>().join(" ");
        assert_eq!(line(&["name=web", "cpus=2"]), "name=web cpus=2");
        assert_eq!(line(&["cmd=it's a=b # no"]), "cmd='it''s a=b # no'");
        assert_eq!(line(&["text=two\nlines", "x="]), "text='two\\nlines' x=''");
        assert_eq!(line(&["!token=a b"]), "!token='a b'");
    }

    #[test]
    fn modes_as_ls_prints_them() {
        assert_eq!(format_mode(0o040_755), "drwxr-xr-x");
        assert_eq!(format_mode(0o100_620), "-rw--w----");
        assert_eq!(format_mode(0o120_777), "lrwxrwxrwx");
    }

    #[test]
    fn wait_timeouts_are_parsed() {
        assert_eq!("".parse(), Ok(WaitTimeout(None)));
        assert_eq!("30s".parse(), Ok(WaitTimeout(Some(Duration::from_secs(30)))));
        assert!("soon".parse::<WaitTimeout>().is_err());
    }
}
