//! Recovers the server's message for a refused request. 9P2000.L itself carries only an errno.

use super::{Client, ClientError};
use blixard_text::Code;
use blixard_text::error_record::ErrorRecord;

/// The user's recent errors at one moment, a line each and newest last.
#[derive(Default)]
pub struct ErrorLog {
    text: String,
}

impl ErrorLog {
    pub async fn read(client: &Client) -> ErrorLog {
        // A server without the file, such as a guest's agent, reports errnos only.
        let bytes = client.read_all("errors").await.unwrap_or_default();
        ErrorLog { text: String::from_utf8_lossy(&bytes).into_owned() }
    }

    /// The record of an error at this path whose message is known already.
    pub fn record_of(&self, path: &str, message: &str) -> Option<ErrorRecord> {
        let mut records = self.text.lines().rev().filter_map(parse);
        records.find(|record| record.message == message && may_concern(record, path))
    }

    /// The lines that `before` lacks.
    fn since(&self, before: &ErrorLog) -> &str {
        if let Some(new) = self.text.strip_prefix(&before.text) {
            return new;
        }
        // The server drops the oldest lines when there are too many.
        let last_known = before.text.lines().last().filter(|line| !line.is_empty());
        match last_known.and_then(|line| self.text.rsplit_once(line)) {
            Some((_, new)) => new,
            None => &self.text,
        }
    }
}

/// Adds the message to an error at `path`, if the log has gained one since `before`.
pub async fn explain(client: &Client, path: &str, error: ClientError, before: &ErrorLog) -> ClientError {
    let ClientError::Refused { errno } = error else { return error };
    let now = ErrorLog::read(client).await;
    match find_record(errno, path, now.since(before)) {
        Some(record) => {
            ClientError::Explained { errno, message: record.message.clone(), record: Some(Box::new(record)) }
        }
        None => error,
    }
}

/// The user's other programs, and other requests on this connection, may have failed meanwhile.
fn find_record(errno: i32, path: &str, lines: &str) -> Option<ErrorRecord> {
    let errno_name = Code::from_errno(errno)?.errno_name();
    let mut records = Vec::from_iter(lines.lines().filter_map(parse));
    // Not every transport identifies its connection.
    if records.iter().any(|record| record.own) {
        records.retain(|record| record.own);
    }
    records.into_iter().rfind(|record| record.errno == errno_name && may_concern(record, path))
}

fn parse(line: &str) -> Option<ErrorRecord> {
    serde_json::from_str(line).ok()
}

fn may_concern(record: &ErrorRecord, path: &str) -> bool {
    record.subject.as_ref().is_none_or(|subject| subject.may_have(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(text: &str) -> ErrorLog {
        ErrorLog { text: text.to_owned() }
    }

    fn line(errno: &str, subject: &str, own: bool) -> String {
        let subject = serde_json::json!({ "path": subject, "name": null });
        let message = format!("{errno} of {}", subject["path"].as_str().unwrap());
        let record =
            serde_json::json!({ "time": "", "errno": errno, "message": message, "subject": subject, "own": own });
        format!("{record}\n")
    }

    #[test]
    fn concurrent_requests_get_their_own_messages() {
        let lines = [line("EBUSY", "vms/1", true), line("EIO", "vms/1", true), line("EBUSY", "vms/2", true)].concat();
        let message = |code: Code, path| find_record(code.errno(), path, &lines).map(|record| record.message);
        assert_eq!(message(Code::Busy, "vms/1/ctl").unwrap(), "EBUSY of vms/1");
        assert_eq!(message(Code::Fault, "vms/1/disk").unwrap(), "EIO of vms/1");
        assert_eq!(message(Code::Busy, "vms/2/ctl").unwrap(), "EBUSY of vms/2");
        assert_eq!((message(Code::Fault, "vms/2/disk"), message(Code::Busy, "vms/3/ctl")), (None, None));
    }

    #[test]
    fn another_connections_error_is_taken_only_if_this_one_has_none() {
        let foreign = line("EBUSY", "vms/1", false);
        assert!(find_record(Code::Busy.errno(), "vms/1/ctl", &foreign).is_some());
        let both = line("EIO", "vms/1", true) + &foreign;
        assert_eq!(find_record(Code::Busy.errno(), "vms/1/ctl", &both), None);
    }

    #[test]
    fn a_later_releases_parts_leave_the_plain_message() {
        let record = r#"{"time":"","errno":"EBUSY","message":"m","subject":null,"parts":[{"new":1}],"own":true}"#;
        let record = find_record(Code::Busy.errno(), "ctl", record).unwrap();
        assert_eq!((record.message.as_str(), record.parts), ("m", None));
    }

    #[test]
    fn only_the_lines_after_the_earlier_log_are_new() {
        let before = log("a\nb\n");
        assert_eq!(log("a\nb\nc\n").since(&before).trim(), "c");
        assert_eq!(log("b\nc\n").since(&before).trim(), "c", "the oldest line was dropped");
        assert_eq!(before.since(&before), "");
    }
}
