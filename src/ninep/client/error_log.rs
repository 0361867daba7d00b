//! Recovers the server's message for an errno from `/err`.

use super::{Client, ClientError};
use blixard_text::Code;

/// Reads `/err`, which has the user's own error messages, newest last. 9P2000.L itself carries only an errno.
pub async fn read_error_log(client: &Client) -> Vec<u8> {
    // A server without this file reports errnos only.
    client.read_all("err").await.unwrap_or_default()
}

/// Adds the message to the error if `/err` has gained one since `before`.
pub async fn explain(client: &Client, error: ClientError, before: Vec<u8>) -> ClientError {
    let ClientError::Refused { errno } = error else { return error };
    match find_error_message(
        errno,
        &String::from_utf8_lossy(&before),
        &String::from_utf8_lossy(&read_error_log(client).await),
    ) {
        Some(message) => ClientError::Explained { errno, message: message.to_owned() },
        None => error,
    }
}

/// The newest message that is not in `before` and fits the errno. The same user may have caused other errors meanwhile.
fn find_error_message<'t>(errno: i32, before: &str, now: &'t str) -> Option<&'t str> {
    // The server drops the oldest lines when there are too many.
    let known = before.lines().last().filter(|known| !known.is_empty());
    let after_known = || known.and_then(|known| now.rsplit_once(known)).map_or(now, |(_, new)| new);
    let new = now.strip_prefix(before).unwrap_or_else(after_known);
    let word = Code::from_errno(errno).map_or("", Code::keyword);
    // Each line is a timestamp and a message; a server may omit the timestamp.
    let message = |line: &'t str| match line.split_once(' ') {
        Some((time, message)) if time.ends_with('Z') => message,
        _ => line,
    };
    new.lines().rev().map(message).find(|message| !message.is_empty() && message.contains(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_message_matching_the_errno_is_chosen() {
        let before = "2026-01-01T00:00:00.000Z busy with something\n";
        let now = format!(
            "{before}2026-01-01T00:00:01.000Z vm 7 was not found\n2026-01-01T00:00:02.000Z invalid verb 'fly'\n"
        );
        let message = |errno| find_error_message(errno, before, &now);
        assert_eq!(message(Code::NotFound.errno()), Some("vm 7 was not found"));
        assert_eq!(message(Code::Invalid.errno()), Some("invalid verb 'fly'"));
        assert_eq!(message(Code::Busy.errno()), None, "that message predates the command");
        assert_eq!(find_error_message(Code::Busy.errno(), "", before), Some("busy with something"));
        assert_eq!(find_error_message(Code::Busy.errno(), before, before), None);
    }
}
