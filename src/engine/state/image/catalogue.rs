//! The entries that admins have added to the catalogue of downloadable images.

use super::import::{check_url_length, public_url};
use crate::transaction::Transaction;
use crate::{EventKind, Firmware, ObjectKind, Reply, Subject};
use blixard_text::attrs::quote;
use blixard_text::{Refusal, name};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Every node keeps them in memory.
const ENTRIES_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogueEntry {
    pub url: String,
    /// The URL of a checksum file that lists it.
    pub checksums: Option<String>,
    pub firmware: Firmware,
}

/// Adds or replaces an entry, or with None removes it.
pub(crate) fn set_entry(
    tx: &mut Transaction<'_>,
    name: &str,
    entry: Option<&CatalogueEntry>,
) -> Result<Reply, Refusal> {
    name::check(name)?;
    let entries = &mut tx.state.images.catalogue;
    match (entries.get(name), entry) {
        (None, None) => return Err(Refusal::not_found(format!("'{name}' was not found among the added entries"))),
        (old, new) if old == new => return Ok(Reply::Unchanged),
        (None, _) if entries.len() >= ENTRIES_MAX => {
            return Err(Refusal::no_space(format!("the catalogue takes {ENTRIES_MAX} entries; remove one")));
        }
        (_, None) => entries.remove(name),
        (_, Some(entry)) => {
            entry.checksums.iter().chain([&entry.url]).try_for_each(|url| check_url_length(url))?;
            entries.insert(name.to_owned(), entry.clone())
        }
    };
    tx.cx.touch(ObjectKind::Image);
    tx.cx.event(Subject::Cluster, EventKind::Set);
    Ok(Reply::Done)
}

impl fmt::Display for CatalogueEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "url={} firmware={}", quote(public_url(&self.url)), self.firmware)?;
        self.checksums.iter().try_for_each(|url| write!(f, " checksums={}", quote(public_url(url))))
    }
}
