//! `/catalogue`: the images that a node can download by name.

use crate::access::privacy::Readers;
use crate::core::qid::kind;
use crate::core::table::{CallFile, FileContent, FileDef, KindTable, RequestContext};
use crate::core::verbs::{Attributes, Verb, VerbAction};
use blixard_engine_services::images::{catalogue, parse_url};
use blixard_engine_state::image::{CatalogueEntry, public_url};
use blixard_engine_state::{Command, ObjectKind};
use blixard_fs_tree::Behaviour;
use blixard_text::{Refusal, columns::Table};

pub(crate) static KIND: KindTable = KindTable::without_objects(kind::CATALOGUE, "catalogue", FILES, ObjectKind::Image);

static FILES: &[FileDef] = &[
    FileDef {
        number: 1,
        name: "list",
        content: FileContent::Text(list),
        behaviour: Behaviour::PLAIN,
        readers: Readers::USERS,
        help: "one line per image that catalogue= can download",
    },
    FileDef {
        number: 2,
        name: "ctl",
        content: FileContent::Ctl(VERBS),
        behaviour: Behaviour::PLAIN,
        readers: Readers::ANYONE,
        help: "control verbs; read it to list them",
    },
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
