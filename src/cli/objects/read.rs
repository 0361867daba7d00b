//! Finds, lists and shows objects.

use crate::kind::Filter;
use crate::kind::Kind;
use crate::readable::{self, Rounder};
use blixard_client::failure::{Failure, at};
use blixard_client::json::{self, Object};
use blixard_client::text::cat;
use blixard_client::vm::parse_vm;
use blixard_ninep::client::Client;
use blixard_text::Refusal;
use clap::Args;
use std::collections::BTreeSet;

#[derive(Debug, Clone, Args)]
pub struct List {
    /// Conditions on the keys of --json, such as state=running or tag=prod
    #[arg(value_name = "KEY=VALUE")]
    conditions: Vec<String>,
    /// The same as tag=TAG
    #[arg(long)]
    tag: Vec<String>,
    /// Print a JSON array
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Clone, Args)]
pub struct Show {
    /// Its name or number
    #[arg(value_name = "NAME")]
    object: String,
    /// Print a JSON object
    #[arg(long)]
    json: bool,
}

pub(crate) struct Found {
    /// It has the object's number if that is possible, because a name could pass to another during a question.
    pub(crate) directory: String,
    pub(crate) object: Object,
}

/// All objects are found before any is changed.
pub(crate) async fn find_all(client: &Client, kind: &Kind, names: &[String]) -> Result<Vec<Found>, Failure> {
    let mut all = Vec::new();
    for name in names {
        all.push(find(client, kind, name).await?);
    }
    Ok(all)
}

pub(super) async fn find(client: &Client, kind: &Kind, name: &str) -> Result<Found, Failure> {
    let name = parse_vm(name).map_err(|refusal| Failure::Object(refusal.message))?;
    let noun = kind.facts.noun;
    let missing =
        || Failure::Object(format!("{} '{name}' was not found: see 'blixard {noun} list'", noun.replace("vm", "VM")));
    let object = Object::read_if_exists(client, &format!("{}/{name}", kind.directory)).await?.ok_or_else(missing)?;
    let entry = object.number("id").filter(|_| kind.is_numbered).map_or(name, |id| id.to_string());
    Ok(Found { directory: format!("{}/{entry}", kind.directory), object })
}

impl Show {
    pub(crate) async fn run(&self, client: &Client, kind: &Kind) -> Result<(), Failure> {
        let Found { directory, .. } = find(client, kind, &self.object).await?;
        if self.json {
            cat(client, &[format!("{directory}/json")]).await
        } else {
            readable::print_file(client, &format!("{directory}/status")).await
        }
    }
}

impl List {
    pub(crate) fn all(json: bool) -> List {
        List { conditions: Vec::new(), tag: Vec::new(), json }
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.conditions.is_empty() && self.tag.is_empty()
    }

    pub(crate) async fn run(&self, client: &Client, kind: &Kind) -> Result<(), Failure> {
        let path = format!("{}/list", kind.directory);
        match (self.json, self.is_whole()) {
            (true, true) => return cat(client, &[format!("{}/json", kind.directory)]).await,
            (true, false) => {
                return json::print_array(&self.select(client, kind, |object| object.0.to_string()).await?);
            }
            (false, true) => return readable::print_file(client, &path).await,
            (false, false) => {}
        }
        // The first column is the number or the name.
        let keys =
            BTreeSet::from_iter(self.select(client, kind, |object| [object.id(), object.label()]).await?.concat());
        let table = client.read_all(&path).await.map_err(at(&path))?;
        let table = String::from_utf8_lossy(&table);
        let mut lines = table.split_inclusive('\n');
        let is_selected = |line: &&str| line.split(' ').next().is_some_and(|key| keys.contains(key));
        Rounder::new(&path).print(&String::from_iter(lines.next().into_iter().chain(lines.filter(is_selected))))
    }

    /// Maps the objects that meet the conditions.
    pub(crate) async fn select<T>(
        &self,
        client: &Client,
        kind: &Kind,
        map: impl Fn(&Object) -> T,
    ) -> Result<Vec<T>, Failure> {
        let conditions = Vec::from_iter(self.tag.iter().map(|tag| format!("tag={tag}")).chain(self.conditions.clone()));
        let mut filter = Filter::parse(kind, &conditions).map_err(bad_condition)?;
        let selected =
            json::filter_map(client, &kind.directory, |object| filter.matches(&object.0).then(|| map(&object))).await?;
        filter.finish().map(|()| selected).map_err(bad_condition)
    }
}

pub(crate) fn bad_condition(refusal: Refusal) -> Failure {
    Failure::Object(refusal.message)
}
