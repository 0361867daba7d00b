//! The invariants of secrets.

use super::SealedValue;
use super::table::Secrets;
use crate::support::check::check_all;
use bytes::Bytes;

pub(crate) fn check_secrets(secrets: &Secrets) -> Result<(), String> {
    let values = || secrets.all.values().flat_map(|secret| secret.value.iter().chain(&secret.staged));
    let has_right_length = |value: &SealedValue| value.bytes == value.chunks.iter().map(Bytes::len).sum::<usize>();
    let is_indexed = secrets.all.iter().all(|(id, secret)| secrets.names.get(&secret.name) == Some(id));
    let invariants = [
        (is_indexed && secrets.names.len() == secrets.all.len(), "names index the secrets"),
        (secrets.all.keys().all(|id| id.0 <= secrets.last_id), "ids are not reused"),
        (values().all(has_right_length), "a value knows its length"),
        (values().all(|value| secrets.keys.contains(&value.data_key.key_id)), "a value's key is known"),
        (secrets.keys.current().is_none_or(|id| secrets.keys.contains(id)), "the current key is known"),
    ];
    check_all(&invariants, || "the secrets".to_owned())
}
