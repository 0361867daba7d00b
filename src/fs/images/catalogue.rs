//! `/catalogue`: the images that a node can download by name.

use crate::core::qid::kind;
use crate::core::row;
use crate::core::table::FileContent::Text;
use crate::core::table::{CallFile, FileDef, KindTable, RequestContext};
use crate::core::verbs::{Attributes, Verb, VerbAction};
use blixard_engine_services::images::{catalogue, parse_url};
use blixard_engine_state::image::{CatalogueEntry, public_url};
use blixard_engine_state::{Command, ObjectKind};
use blixard_text::{Refusal, columns::Table};

pub(crate) static KIND: KindTable = KindTable::without_objects(kind::CATALOGUE, "catalogue", FILES, ObjectKind::Image);

#[rustfmt::skip]
static FILES: &[FileDef] = &[
    row::list(1, Text(list), "one line per image that catalogue= can download"),
    row::ctl(2, VERBS),
    CALL.numbered(3),
];

static CALL: CallFile = CallFile::immediate(VERBS);

static VERBS: &[Verb] = &[
    Verb {
        name: "add",
        attributes: &["name", "url", "checksums", "firmware"],
        help: "add or replace an entry; checksums= is the URL of a checksum file",
        action: VerbAction::Command(|_, attributes| command(attributes, Some(entry(attributes)?))),
    },
    Verb {
        name: "remove",
        attributes: &["name"],
        help: "remove an added entry",
        action: VerbAction::Command(|_, attributes| command(attributes, None)),
    },
];

fn entry(attributes: &Attributes<'_>) -> Result<CatalogueEntry, Refusal> {
    let url = |key| attributes.parsed(key, |text| parse_url(text).map(String::from));
    Ok(CatalogueEntry {
        url: url("url")?.ok_or_else(|| Refusal::invalid("invalid entry: url= is missing"))?,
        checksums: url("checksums")?,
        firmware: attributes.parsed("firmware", str::parse)?.unwrap_or_default(),
    })
}

fn command(attributes: &Attributes<'_>, entry: Option<CatalogueEntry>) -> Result<Command, Refusal> {
    let name = attributes.text("name").ok_or_else(|| Refusal::invalid("invalid entry: name= is missing"))?;
    Ok(Command::Catalogue { name: name.to_owned(), entry })
}

fn list(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let mut table = Table::new(&["name", "origin", "firmware", "url", "checksums"]);
    for (name, entry) in catalogue::entries(request.state) {
        let origin = if request.state.images.catalogue().contains_key(&name) { "added" } else { "built-in" };
        let urls = entry.checksums.iter().chain([&entry.url]).rev().map(|url| public_url(url).to_owned());
        table.row([name, origin.to_owned(), entry.firmware.to_string()].into_iter().chain(urls));
    }
    Ok(table.print())
}
