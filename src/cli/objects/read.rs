//! Finds, lists and shows objects.

use super::layout::Layout;
use crate::readable;
use blixard_client::{Cluster, Code, Error};
use blixard_command::failure::Failure;
use blixard_command::kind::{self, Kind};
use blixard_command::output::{print, print_array, print_error};
use blixard_command::text::{cat, parse_vm};
use blixard_text::attrs::{self, shown};
use blixard_text::{nearest, one_line};
use clap::Args;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeSet;

#[derive(Debug, Clone, Args)]
pub struct List {
    /// Conditions on the keys of --json, such as state=running, tag=prod or 'name=web*'
    #[arg(value_name = "KEY=VALUE")]
    conditions: Vec<String>,
    /// The same as tag=TAG
    #[arg(long)]
    tag: Vec<String>,
    /// Print a JSON array
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) layout: Layout,
    /// Docker needs it for what is stopped.
    #[arg(short = 'a', long = "all", hide = true)]
    _all: bool,
}

#[derive(Debug, Clone, Args)]
pub struct Show {
    /// Its name or number
    #[arg(value_name = "NAME")]
    object: String,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
    /// Print only the value of this key, such as ip; it fails if there is none
    #[arg(long, value_name = "KEY", conflicts_with = "json")]
    value: Option<String>,
}

pub(crate) struct Found {
    /// It has the object's number if that is possible, because a name could pass to another during a question.
    pub(crate) directory: String,
    pub(crate) label: String,
}

/// What the views of all kinds have in common.
#[derive(Default, Deserialize)]
pub(crate) struct Names {
    id: Option<u64>,
    name: Option<String>,
}

impl Names {
    fn number(&self) -> Option<String> {
        self.id.map(|id| id.to_string())
    }

    /// Its name, or its number if it has none.
    pub(crate) fn label(&self) -> String {
        self.name.clone().or(self.number()).unwrap_or_default()
    }
}

/// All objects are found before any is changed.
pub(crate) async fn find_all(client: &Cluster, kind: &Kind, names: &[String]) -> Result<Vec<Found>, Failure> {
    let mut all = Vec::new();
    for name in names {
        all.push(find(client, kind, name).await?);
    }
    Ok(all)
}

pub(super) async fn find(client: &Cluster, kind: &Kind, name: &str) -> Result<Found, Failure> {
    let names: Names = read_one(client, kind, name).await?;
    let entry = names.number().filter(|_| kind.is_numbered).unwrap_or_else(|| name.to_owned());
    Ok(Found { directory: format!("{}/{entry}", kind.directory), label: names.label() })
}

pub(crate) async fn read_one<T: DeserializeOwned>(client: &Cluster, kind: &Kind, name: &str) -> Result<T, Failure> {
    let name = parse_vm(name).map_err(|refusal| Failure::Object(refusal.message))?;
    let noun = &kind.noun;
    let missing =
        || Failure::Object(format!("{} '{name}' was not found: see 'blixard {noun} list'", noun.replace("vm", "VM")));
    client.find(&format!("{}/{name}", kind.directory)).await?.ok_or_else(missing)
}

impl Show {
    pub(crate) async fn run(&self, client: &Cluster, kind: &Kind) -> Result<(), Failure> {
        let Found { directory, label } = find(client, kind, &self.object).await?;
        if let Some(key) = &self.value {
            let mut status = String::from_utf8_lossy(&client.read(&format!("{directory}/status")).await?).into_owned();
            if kind.directory == "vms" {
                let spec = client.read(&format!("{directory}/spec")).await?;
                add_attributes(&mut status, &String::from_utf8_lossy(&spec));
            }
            return print_value(&status, key, &label);
        }
        if self.json {
            cat(client, &[format!("{directory}/json")]).await
        } else {
            readable::print_file(client, &format!("{directory}/status")).await
        }
    }
}

/// A VM's status leaves some of its attributes to its spec.
fn add_attributes(status: &mut String, spec: &str) {
    let known = Vec::from_iter(status.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned));
    for attribute in attrs::parse_words(spec).unwrap_or_default() {
        if !known.contains(&attribute.key) {
            status.push_str(&format!("{} {}\n", attribute.key, one_line(&attribute.value.unwrap_or_default())));
        }
    }
}

/// A key that is repeated gives several lines.
fn print_value(status: &str, key: &str, label: &str) -> Result<(), Failure> {
    let fields = Vec::from_iter(status.lines().map(|line| line.split_once(' ').unwrap_or((line, ""))));
    // `list` has this name for it.
    let key = if key == "address" && fields.iter().all(|(known, _)| *known != key) { "ip" } else { key };
    let values =
        String::from_iter(fields.iter().filter(|(known, _)| *known == key).map(|(_, value)| format!("{value}\n")));
    if !values.is_empty() {
        return print(values.as_bytes());
    }
    let keys = Vec::from_iter(fields.iter().map(|(known, _)| *known));
    let advice = nearest(key, &keys)
        .map_or("without --value, all are printed".to_owned(), |near| format!("did you mean '{near}'?"));
    Err(Failure::Object(format!("{label} has no value for '{}'; {advice}", shown(key))))
}

impl List {
    pub(crate) fn all(json: bool) -> List {
        List { conditions: Vec::new(), tag: Vec::new(), json, layout: Layout::default(), _all: false }
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.conditions.is_empty() && self.tag.is_empty()
    }

    pub(crate) async fn run(&self, client: &Cluster, kind: &Kind) -> Result<(), Failure> {
        let path = format!("{}/list", kind.directory);
        match (self.json, self.is_whole()) {
            (true, true) => return cat(client, &[format!("{}/json", kind.directory)]).await,
            (true, false) => {
                return print_array(&self.select(client, kind, Value::to_string).await?);
            }
            (false, true) if self.layout.is_given() => {
                return self.layout.print_file(&String::from_utf8_lossy(&client.read(&path).await?));
            }
            (false, true) if kind.directory == "operations" => {
                readable::print_file(client, &path).await?;
                return print_readers(client).await;
            }
            (false, true) => return readable::print_file(client, &path).await,
            (false, false) => {}
        }
        // The first column is the number or the name.
        let selected = self.select(client, kind, |object| Names::deserialize(object).unwrap_or_default()).await?;
        let keys = BTreeSet::from_iter(selected.into_iter().flat_map(|names| [names.number(), names.name]).flatten());
        let table = client.read(&path).await?;
        let table = String::from_utf8_lossy(&table);
        let mut lines = table.split_inclusive('\n');
        let is_selected = |line: &&str| line.split(' ').next().is_some_and(|key| keys.contains(key));
        self.layout.print_file(&String::from_iter(lines.next().into_iter().chain(lines.filter(is_selected))))
    }

    /// Maps the objects that meet the conditions.
    pub(crate) async fn select<T>(
        &self,
        client: &Cluster,
        kind: &Kind,
        map: impl Fn(&Value) -> T,
    ) -> Result<Vec<T>, Failure> {
        if let Some(other) = self.conditions.iter().find_map(|word| kind::named(word)) {
            let noun = &other.noun;
            return Err(Failure::Object(format!(
                "invalid condition: the kind comes first, as in 'blixard {noun} list'"
            )));
        }
        let conditions = Vec::from_iter(self.tag.iter().map(|tag| format!("tag={tag}")).chain(self.conditions.clone()));
        select(client, kind, &conditions, |object| Some(map(object))).await
    }
}

/// The readers of snapshots and backups have other columns, so they go to standard error, where no script parses them.
async fn print_readers(client: &Cluster) -> Result<(), Failure> {
    let table = match client.read("operations/readers").await {
        // The user is confined or anonymous.
        Err(error) if matches!(error.code(), Some(Code::NotFound | Code::Denied)) => return Ok(()),
        table => String::from_utf8_lossy(&table?).into_owned(),
    };
    if table.lines().count() > 1 {
        print_error(format_args!("readers of snapshots and backups:\n{}", table.trim_end()));
    }
    Ok(())
}

/// Maps the objects that meet the conditions. The node decides which do, because only it can parse every attribute.
pub(crate) async fn select<T>(
    client: &Cluster,
    kind: &Kind,
    conditions: &[String],
    map: impl Fn(&Value) -> Option<T>,
) -> Result<Vec<T>, Failure> {
    if conditions.is_empty() {
        return Ok(client.filter_map(&kind.directory, |object| map(&object)).await?);
    }
    let entries = match client.select(&kind.directory, conditions).await {
        Ok(entries) => BTreeSet::from_iter(entries),
        Err(Error::Refused { code: Code::Invalid, message: Some(message), .. }) => {
            return Err(Failure::Object(message));
        }
        Err(error) => return Err(error.into()),
    };
    let map_if_selected = |object: Value| {
        let names = Names::deserialize(&object).unwrap_or_default();
        let entry = if kind.is_numbered { names.number() } else { names.name };
        if entries.contains(&entry?) { map(&object) } else { None }
    };
    Ok(client.filter_map(&kind.directory, map_if_selected).await?)
}
